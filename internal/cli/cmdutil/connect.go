package cmdutil

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/client"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
)

// SavedLogin is a saved login, stored in a CLI context's file that only its owner can
// read. The token is only ever sent to URL and to the replicas that it names.
type SavedLogin struct {
	URL       string    `json:"url"`
	CA        string    `json:"ca,omitempty"` // PEM
	Token     string    `json:"token"`
	Device    string    `json:"device,omitempty"` // see api.Login
	Operator  string    `json:"operator"`
	Role      api.Role  `json:"role"`
	ExpiresAt time.Time `json:"expires_at"` // by this computer's clock
}

// A localLogin is the content of a local control plane's first-login file.
type localLogin struct {
	File, URL, CA      string
	Operator, Password string
}

// LoadContext returns the login saved under name, or the zero session if there is none.
func (a *App) LoadContext(name string) (SavedLogin, error) {
	var s SavedLogin
	if a.ConfigDir == "" {
		return s, nil
	}
	b, err := textfile.From(os.ReadFile(a.ContextFile(name)))
	if errors.Is(err, fs.ErrNotExist) {
		return s, nil
	}
	if err != nil {
		return s, err
	}
	if err := strictjson.UnmarshalKnown(b, &s); err != nil {
		return SavedLogin{}, fmt.Errorf("%s is corrupt (%v): delete it and log in again", a.ContextFile(name), err)
	}
	return s, nil
}

// SaveContext writes a login to the file of a context, which only its owner can read.
func (a *App) SaveContext(name string, s SavedLogin) error {
	if a.ConfigDir == "" {
		return errors.New("cannot save the login: no home directory; use --print and MUSTER_KEY")
	}
	if err := os.MkdirAll(filepath.Dir(a.ContextFile(name)), 0o700); err != nil {
		return err
	}
	b, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		return err
	}
	return atomicfile.Replace(a.ContextFile(name), append(b, '\n'), 0o600)
}

// ResolveConnection determines the server and credentials. In order of precedence, it
// uses flags, the environment, the selected context and the local control plane.
func (a *App) ResolveConnection() (Connection, error) { return a.ResolveConnectionFor(false) }

// ResolveConnectionFor implements ResolveConnection. If login is set, the selected
// context need not exist and no credential is needed.
func (a *App) ResolveConnectionFor(login bool) (Connection, error) {
	name, explicit, err := a.SelectedContext()
	if err != nil {
		return Connection{}, err
	}
	saved, err := a.LoadContext(name)
	if err != nil {
		return Connection{}, err
	}
	getenv := a.Getenv
	switch {
	case saved.URL == "" && login:
	case saved.URL == "" && (explicit || name != defaultContext && a.URLFlag+getenv("MUSTER_URL") == ""):
		return Connection{}, ContextNotFound(name)
	case a.ContextFlag != "":
		getenv = func(string) string { return "" } // The variables may be meant for another control plane.
	case explicit && getenv("MUSTER_URL")+getenv("MUSTER_KEY") != "":
		return Connection{}, Usagef("MUSTER_CONTEXT cannot be combined with MUSTER_URL or MUSTER_KEY: unset one, or pass --context")
	case !login && getenv("MUSTER_KEY") != "" && a.URLFlag+getenv("MUSTER_URL") == "":
		if all, err := a.ContextNames(); err != nil || len(all) > 1 {
			return Connection{}, cmp.Or(err, Usagef("MUSTER_KEY is set, but it could belong to any of several contexts: set MUSTER_URL too, or unset MUSTER_KEY"))
		}
	}
	local, err := a.firstLogin()
	if err != nil {
		return Connection{}, err
	}
	c := Connection{
		URL:      strings.TrimRight(strings.TrimSpace(cmp.Or(a.URLFlag, getenv("MUSTER_URL"), saved.URL)), "/"),
		Token:    getenv("MUSTER_KEY"),
		Context:  name,
		SavedURL: saved.URL,

		onFailover: func(f client.Failover) { a.Warn(a.Stderr, "%s", f.String()) },
	}
	if a.URLFlag == "" { // --url always asks the given replica first
		c.AddressDir = a.AddressDir()
	}
	if local != nil && (c.URL == "" || c.URL == local.URL) {
		c.URL, c.CA, c.first = local.URL, []byte(local.CA), local
	}
	if c.URL == "" {
		return c, Usagef("no control plane configured: set MUSTER_URL, pass --url https://HOST:PORT, or run muster auth login")
	}
	if !strings.HasPrefix(c.URL, "https://") {
		return c, Usagef("%q is not an https:// URL: muster requires TLS", c.URL)
	}
	if a.ConfigDir != "" {
		c.CAFile = filepath.Join(a.ConfigDir, "ca", fmt.Sprintf("%.8x.json", sha256.Sum256([]byte(c.URL))))
	}
	if a.keyFile != "" {
		if c.Token, err = a.readKey(); err != nil {
			return c, Usagef("--key-file: %v", err)
		}
	}
	if !login && c.Token != "" {
		c.Token, _ = textfile.Value([]byte(c.Token), nil) // MUSTER_KEY often comes from a file too
		if err := api.CheckKeyFormat(c.Token); err != nil {
			return c, Usagef("%s: %v", cmp.Or(a.keyFile, "MUSTER_KEY"), err)
		}
	}
	if !login && c.Token == "" && saved.URL == c.URL {
		if c.Token = saved.Token; c.Token != "" && !saved.ExpiresAt.IsZero() && saved.ExpiresAt.Before(a.Now()) {
			c.Token = ""
			if c.first != nil {
				return c, nil
			}
			return c, WithHint(
				api.Problemf(api.CodeUnauthenticated, "the session of %s at %s has expired", saved.Operator, saved.URL),
				"log in again: muster auth login "+loginArguments(saved.Operator)+contextArgument(name, explicit),
			)
		}
	}
	switch path := cmp.Or(a.caFlag, getenv("MUSTER_CA")); {
	case path != "":
		if c.CA, err = textfile.From(os.ReadFile(a.Abs(path))); err != nil {
			return c, Usagef("cannot read the CA certificate: %v", err)
		}
		if len(c.CA) == 0 { // it would select the system's CAs
			return c, Usagef("the CA certificate %s is empty", path)
		}
	case saved.URL == c.URL && saved.CA != "":
		c.CA = []byte(saved.CA)
	}
	return c, nil
}

// readKey reads the credential from --key-file. Errors never include the file's
// content.
func (a *App) readKey() (string, error) {
	if a.keyFile == "-" {
		return ReadLine(a.Stdin)
	}
	f, err := os.Open(a.Abs(a.keyFile))
	if err != nil {
		return "", err
	}
	defer f.Close()
	line, err := ReadLine(f)
	if err != nil {
		return "", fmt.Errorf("no key found in %s: the key must be on the first line", a.keyFile)
	}
	if line == "" {
		return "", fmt.Errorf("the first line of %s is empty: it must contain the key", a.keyFile)
	}
	return line, nil
}

// Connect returns a client that uses the configured credential. Without one, it logs in
// to the local control plane as the first operator, which works until that password is
// changed.
func (a *App) Connect(ctx context.Context) (Fleet, error) {
	if a.Client != nil { // --selector and --watch connect repeatedly, and --key-file - can be read only once.
		return a.Client, nil
	}
	c, err := a.ResolveConnection()
	if err != nil {
		return nil, err
	}
	return a.ConnectTo(ctx, c)
}

// ConnectTo is Connect for settings that are already resolved.
func (a *App) ConnectTo(ctx context.Context, c Connection) (_ Fleet, err error) {
	if c.Token == "" && c.first != nil {
		if c.Token, err = a.loginLocal(ctx, c); err != nil {
			return nil, err
		}
	}
	if c.Token == "" {
		return nil, WithHint(
			api.Problemf(api.CodeUnauthenticated, "no credentials for %s", c.URL),
			"set MUSTER_KEY, or log in: muster auth login",
		)
	}
	f, err := a.Dial(c)
	if err == nil {
		a.Client, a.isOperator = f, !strings.HasPrefix(c.Token, api.KeyPrefix)
	}
	return f, err
}

// IsLimited reports whether the connected caller is known to be an operator with a selector. Asking
// first keeps a refusal that the operator did not cause out of the audit log.
func (a *App) IsLimited(ctx context.Context) bool {
	if !a.isOperator {
		return false
	}
	me, err := a.Client.CurrentOperator(ctx)
	return err == nil && me.Selector != ""
}

type appKey struct{}

// IsLimited is App.IsLimited, for the command that ctx belongs to.
func IsLimited(ctx context.Context) bool {
	a, isCommand := ctx.Value(appKey{}).(*App)
	return isCommand && a.IsLimited(ctx)
}

// loginLocal logs in with the first-login file, which only its owner can read, and
// saves the token if there is a configuration directory.
func (a *App) loginLocal(ctx context.Context, c Connection) (string, error) {
	f, err := a.Dial(c)
	if err != nil {
		return "", err
	}
	t, err := f.Login(ctx, api.Login{Name: c.first.Operator, Password: c.first.Password})
	if api.IsCode(err, api.CodeUnauthenticated) {
		return "", WithHint(err, fmt.Sprintf("the password in %s is no longer valid; log in with a name and password: muster auth login --name NAME", c.first.File))
	}
	if err != nil {
		return "", err
	}
	fmt.Fprintf(a.Stderr, "logged in as %s at %s using %s\n", t.Operator, c.URL, c.first.File)
	if a.ConfigDir == "" || c.Context != defaultContext && c.SavedURL != c.URL {
		return t.Token, nil
	}
	return t.Token, a.SaveContext(c.Context, SavedLogin{URL: c.URL, CA: string(c.CA), Token: t.Token, Device: t.Device, Operator: t.Operator, Role: t.Role, ExpiresAt: t.ExpiresAt})
}

// WithClient adapts do to a cobra RunE function that first connects to the control
// plane.
func (a *App) WithClient(do func(c *cobra.Command, f Fleet, args []string) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		f, err := a.Connect(c.Context())
		if err != nil {
			return err
		}
		return do(c, f, args)
	}
}

// WithResolved is like WithClient, but also resolves the command's one argument with find.
func WithResolved[T any](a *App, find func(context.Context, api.Fleet, string) (T, error),
	do func(c *cobra.Command, f Fleet, found T) error) func(*cobra.Command, []string) error {
	return WithResolvedFirst(a, find, func(c *cobra.Command, f Fleet, found T, _ []string) error { return do(c, f, found) })
}

// WithResolvedFirst is WithResolved for a command with further arguments. args includes the first.
func WithResolvedFirst[T any](a *App, find func(context.Context, api.Fleet, string) (T, error),
	do func(c *cobra.Command, f Fleet, found T, args []string) error) func(*cobra.Command, []string) error {
	return a.WithClient(func(c *cobra.Command, f Fleet, args []string) error {
		found, err := find(c.Context(), f, args[0])
		if err != nil {
			return err
		}
		return do(c, f, found, args)
	})
}

// Dial creates a control plane client. It sends no request.
func Dial(c Connection) (Fleet, error) {
	addresses, err := c.Addresses()
	if err != nil {
		return nil, Usagef("%v", err)
	}
	addresses.OnFailover = c.onFailover
	f, err := client.NewWithAddresses(addresses, c.Token, c.Trust())
	if err != nil {
		return nil, Usagef("%v", err)
	}
	return f, nil
}

// AddressDir returns the directory for learned addresses, or "" if there is none.
func (a *App) AddressDir() string {
	if a.ConfigDir == "" {
		return ""
	}
	return filepath.Join(a.ConfigDir, "addresses")
}

// Addresses returns c.URL and the addresses that were learned from it under the same CA.
func (c Connection) Addresses() (*client.Addresses, error) {
	if c.AddressDir == "" || len(c.CA) == 0 {
		return client.NewAddresses(c.URL, nil, nil)
	}
	// A read-only home directory is no reason to disturb every command.
	return clientfile.OpenAddresses(c.AddressFile(), c.URL, func(error) {})
}

// AddressFile returns the path of the file with the addresses that were learned for c.
func (c Connection) AddressFile() string {
	sum := sha256.Sum256(append([]byte(c.URL+"\n"), c.CA...))
	return filepath.Join(c.AddressDir, hex.EncodeToString(sum[:8])+".json")
}

// Trust returns the configured CA, or the one that has replaced it.
func (c Connection) Trust() client.Trust {
	t := client.Trust{CA: c.CA, Fingerprint: c.Fingerprint}
	if c.CAFile == "" || len(c.CA) == 0 {
		return t
	}
	return clientfile.OpenCA(c.CAFile, t, func(error) {}).Trust // the configured CA keeps working
}

// RedirectsContext reports whether saving c would change the address of a named
// context. That is refused, so that a name keeps meaning one control plane. The default
// context simply holds the latest login.
func (c Connection) RedirectsContext() bool {
	return c.Context != defaultContext && c.SavedURL != "" && c.SavedURL != c.URL
}

// ReadOfflineCA returns the CA's certificate without requiring a URL or a valid session.
func (a *App) ReadOfflineCA() ([]byte, error) {
	if path := cmp.Or(a.caFlag, a.Getenv("MUSTER_CA")); path != "" {
		ca, err := textfile.From(os.ReadFile(a.Abs(path)))
		if err != nil {
			return nil, Usagef("cannot read the CA certificate: %v", err)
		}
		return ca, nil
	}
	name, _, err := a.SelectedContext()
	if err != nil {
		return nil, err
	}
	saved, err := a.LoadContext(name)
	if err == nil && saved.CA == "" {
		err = Usagef("--ca is required: the certificate of the CA that signed the certificate of erasure")
	}
	return []byte(saved.CA), err
}
