package cmdutil

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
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

// A SavedLogin is the content of a CLI context's file, which only its owner can read. The token is
// only ever sent to URL, and to the replicas that the control plane at URL lists.
type SavedLogin struct {
	URL       string    `json:"url"`
	CA        string    `json:"ca,omitempty"` // PEM
	Token     string    `json:"token"`
	Device    string    `json:"device,omitempty"` // sent with the next login, as api.Login.Device
	Operator  string    `json:"operator"`
	Role      api.Role  `json:"role"`
	ExpiresAt time.Time `json:"expires_at"` // by this computer's clock
}

// A localLogin is the content of the first-login file, in which a control plane on this computer
// leaves its initial admin password.
type localLogin struct {
	File, URL, CA      string
	Operator, Password string
}

// LoadContext returns the login saved under name, or the zero SavedLogin if there is none.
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

// ResolveConnectionFor implements ResolveConnection. The argument login is true if the caller is
// about to log in. The selected CLI context then need not exist, and no credential is needed.
func (a *App) ResolveConnectionFor(login bool) (Connection, error) {
	name, explicit, err := a.SelectedContext()
	if err != nil {
		return Connection{}, err
	}
	saved, err := a.LoadContext(name)
	if err != nil {
		return Connection{}, err
	}

	// Refuse combinations of settings that could send a credential to the wrong control plane.
	getenv := a.Getenv
	isURLGiven := a.URLFlag != "" || getenv("MUSTER_URL") != ""
	needsContext := explicit || name != defaultContext && !isURLGiven
	switch {
	case saved.URL == "" && login:
		// The login creates the context.
	case saved.URL == "" && needsContext:
		return Connection{}, ContextNotFound(name)
	case a.ContextFlag != "":
		// With --context, ignore the environment, which may be meant for another control plane.
		getenv = func(string) string { return "" }
	case explicit && getenv("MUSTER_URL")+getenv("MUSTER_KEY") != "":
		return Connection{}, Usagef("MUSTER_CONTEXT cannot be combined with MUSTER_URL or MUSTER_KEY: unset one, or pass --context")
	case !login && getenv("MUSTER_KEY") != "" && !isURLGiven:
		all, err := a.ContextNames()
		if err != nil {
			return Connection{}, err
		}
		if len(all) > 1 {
			return Connection{}, Usagef("MUSTER_KEY is set, but it could belong to any of several contexts: " +
				"set MUSTER_URL too, or unset MUSTER_KEY")
		}
	}

	// Choose the address.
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
	// With --url, the saved addresses of other replicas are not used, so the given replica is asked first.
	if a.URLFlag == "" {
		c.AddressDir = a.AddressDir()
	}
	if local != nil && (c.URL == "" || c.URL == local.URL) {
		c.URL, c.CA = local.URL, []byte(local.CA)
		c.localLogin = local
	}
	if c.URL == "" {
		return c, Usagef("no control plane configured: set MUSTER_URL, pass --url https://HOST:PORT, or run muster auth login")
	}
	if !strings.HasPrefix(c.URL, "https://") {
		return c, Usagef("%q is not an https:// URL: muster requires TLS", c.URL)
	}
	if a.ConfigDir != "" {
		// This file, one per URL, keeps the new CA after the control plane has rotated its CA.
		c.CAFile = filepath.Join(a.ConfigDir, "ca", fmt.Sprintf("%.8x.json", sha256.Sum256([]byte(c.URL))))
	}

	// Choose the credential: from --key-file, from MUSTER_KEY, or else the saved token.
	if a.keyFile != "" {
		if c.Token, err = a.readKey(); err != nil {
			return c, Usagef("--key-file: %v", err)
		}
	}
	if !login && c.Token != "" {
		// MUSTER_KEY is often set from a file, so remove white space and any byte order mark.
		c.Token, _ = textfile.Value([]byte(c.Token), nil)
		if err := api.CheckKeyFormat(c.Token); err != nil {
			return c, Usagef("%s: %v", cmp.Or(a.keyFile, "MUSTER_KEY"), err)
		}
	}
	if !login && c.Token == "" && saved.URL == c.URL {
		c.Token = saved.Token
		if c.Token != "" && !saved.ExpiresAt.IsZero() && saved.ExpiresAt.Before(a.Now()) {
			c.Token = ""
			if c.localLogin != nil {
				return c, nil // ConnectTo logs in again with the first-login file.
			}
			return c, WithHint(
				api.Problemf(api.CodeUnauthenticated, "the session of %s at %s has expired", saved.Operator, saved.URL),
				"log in again: muster auth login "+loginArguments(saved.Operator)+contextArgument(name, explicit),
			)
		}
	}

	// Choose the CA certificate.
	switch path := cmp.Or(a.caFlag, getenv("MUSTER_CA")); {
	case path != "":
		if c.CA, err = textfile.From(os.ReadFile(a.Abs(path))); err != nil {
			return c, Usagef("cannot read the CA certificate: %v", err)
		}
		if len(c.CA) == 0 { // An empty CA would make the client trust the system's CAs.
			return c, Usagef("the CA certificate %s is empty", path)
		}
	case saved.URL == c.URL && saved.CA != "":
		c.CA = []byte(saved.CA)
	}
	usesEnvironmentKey := !login && a.keyFile == "" && getenv("MUSTER_KEY") != ""
	if usesEnvironmentKey {
		return c, a.checkKeyDestination(c, getenv("MUSTER_URL"))
	}
	return c, nil
}

// checkKeyDestination returns an error if c could send MUSTER_KEY to another control plane than the one
// at keyURL, which is the value of MUSTER_URL.
func (a *App) checkKeyDestination(c Connection, keyURL string) error {
	keyURL = strings.TrimRight(strings.TrimSpace(keyURL), "/")
	isListed := c.URL == keyURL || slices.Contains(strings.Split(keyURL, ","), c.URL)
	if keyURL == "" || isListed {
		return nil
	}
	// With a control plane's own CA in MUSTER_CA, TLS admits only the replicas of that control plane.
	usesEnvironmentCA := a.caFlag == "" && a.Getenv("MUSTER_CA") != ""
	if usesEnvironmentCA && isControlPlaneCA(c.CA) {
		return nil
	}
	return Usagef("MUSTER_KEY is set for %s, so it is not sent to %s: pass --key-file, unset MUSTER_KEY, or change MUSTER_URL", keyURL, c.URL)
}

// isControlPlaneCA reports whether PEM certificates begin with a CA that musterd created. Any other CA
// may have signed the certificates of several control planes.
func isControlPlaneCA(certificates []byte) bool {
	block, _ := pem.Decode(certificates)
	if block == nil {
		return false
	}
	ca, err := x509.ParseCertificate(block.Bytes)
	return err == nil && strings.HasPrefix(ca.Subject.CommonName, api.CANamePrefix)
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

// Connect returns a client that uses the configured credential. Without a credential, it logs in to
// the local control plane with the initial admin password, which works until that password is changed.
func (a *App) Connect(ctx context.Context) (Fleet, error) {
	// Reuse the client, because --selector and --watch connect repeatedly, and a key on standard input
	// can be read only once.
	if a.Client != nil {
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
	if c.Token == "" && c.localLogin != nil {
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
	if err != nil {
		return nil, err
	}
	a.Client = f
	a.isOperator = !strings.HasPrefix(c.Token, api.KeyPrefix)
	return f, nil
}

// IsLimited reports whether the user is known to be an operator whose access is limited to the
// nodes that match a selector. Commands check this before they make an optional request that is
// forbidden to such an operator, so that the audit log gets no refusal that the operator did not cause.
func (a *App) IsLimited(ctx context.Context) bool {
	if !a.isOperator {
		return false
	}
	me, err := a.Client.CurrentOperator(ctx)
	return err == nil && me.Selector != ""
}

// appKey is the context key of the App that runs the command.
type appKey struct{}

// IsLimited calls App.IsLimited on the App that runs ctx's command. It returns false if ctx does not
// belong to a command.
func IsLimited(ctx context.Context) bool {
	a, isCommand := ctx.Value(appKey{}).(*App)
	return isCommand && a.IsLimited(ctx)
}

// loginLocal logs in with the initial admin password, which a control plane on this computer has
// left in its first-login file. It returns the token, and saves it if there is a configuration
// directory.
func (a *App) loginLocal(ctx context.Context, c Connection) (string, error) {
	f, err := a.Dial(c)
	if err != nil {
		return "", err
	}
	t, err := f.Login(ctx, api.Login{Name: c.localLogin.Operator, Password: c.localLogin.Password})
	if api.IsCode(err, api.CodeUnauthenticated) {
		return "", WithHint(err, fmt.Sprintf("the password in %s is no longer valid; "+
			"log in with a name and password: muster auth login --name NAME", c.localLogin.File))
	}
	if err != nil {
		return "", err
	}
	fmt.Fprintf(a.Stderr, "logged in as %s at %s using %s\n", t.Operator, c.URL, c.localLogin.File)
	// Do not overwrite a named context that is not for this control plane.
	isOtherContext := c.Context != defaultContext && c.SavedURL != c.URL
	if a.ConfigDir == "" || isOtherContext {
		return t.Token, nil
	}
	return t.Token, a.SaveContext(c.Context, SavedLogin{
		URL:       c.URL,
		CA:        string(c.CA),
		Token:     t.Token,
		Device:    t.Device,
		Operator:  t.Operator,
		Role:      t.Role,
		ExpiresAt: t.ExpiresAt,
	})
}

// WithClient returns a cobra RunE function that connects to the control plane, and then calls the
// function do with the client.
func (a *App) WithClient(do func(c *cobra.Command, f Fleet, args []string) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		f, err := a.Connect(c.Context())
		if err != nil {
			return err
		}
		return do(c, f, args)
	}
}

// WithResolved is like WithClient, but first calls the function find to look up the object that the
// command's only argument names, and passes that object to the function do.
func WithResolved[T any](a *App, find func(context.Context, api.Fleet, string) (T, error),
	do func(c *cobra.Command, f Fleet, found T) error) func(*cobra.Command, []string) error {
	return WithResolvedFirst(a, find, func(c *cobra.Command, f Fleet, found T, _ []string) error { return do(c, f, found) })
}

// WithResolvedFirst is like WithResolved, for a command with several arguments. The function
// find looks up the first argument. The function do also gets all arguments, including the first.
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

// AddressDir returns the directory in which the CLI saves the addresses of a control plane's
// replicas, or "" if there is no configuration directory.
func (a *App) AddressDir() string {
	if a.ConfigDir == "" {
		return ""
	}
	return filepath.Join(a.ConfigDir, "addresses")
}

// Addresses returns c.URL, and the addresses of other replicas that earlier commands saved for the
// same URL and CA.
func (c Connection) Addresses() (*client.Addresses, error) {
	if c.AddressDir == "" || len(c.CA) == 0 {
		return client.NewAddresses(c.URL, nil, nil)
	}
	// Ignore failures to save the addresses. With a read-only home directory, every command would warn.
	return clientfile.OpenAddresses(c.AddressFile(), c.URL, func(error) {})
}

// AddressFile returns the path of the file in which the replicas' addresses are saved for c's URL
// and CA.
func (c Connection) AddressFile() string {
	sum := sha256.Sum256(append([]byte(c.URL+"\n"), c.CA...))
	return filepath.Join(c.AddressDir, hex.EncodeToString(sum[:8])+".json")
}

// Trust returns the configured CA or, after a rotation, the saved CA that has replaced it.
func (c Connection) Trust() client.Trust {
	t := client.Trust{CA: c.CA, Fingerprint: c.Fingerprint}
	if c.CAFile == "" || len(c.CA) == 0 {
		return t
	}
	// Ignore failures to save a new CA, because the configured CA keeps working.
	return clientfile.OpenCA(c.CAFile, t, func(error) {}).Trust
}

// RedirectsContext reports whether saving a login for c would change the URL of a named CLI context.
// Callers refuse such a login, so that a context's name keeps meaning one control plane. The default
// context is exempt: it simply holds the latest login.
func (c Connection) RedirectsContext() bool {
	return c.Context != defaultContext && c.SavedURL != "" && c.SavedURL != c.URL
}

// ReadOfflineCA returns the certificate of the control plane's CA, from --ca, MUSTER_CA or the
// selected context. It needs neither a URL nor a valid session.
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
	if err != nil {
		return nil, err
	}
	if saved.CA == "" {
		return nil, Usagef("--ca is required: the certificate of the CA that signed the certificate of erasure")
	}
	return []byte(saved.CA), nil
}
