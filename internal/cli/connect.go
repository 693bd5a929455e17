package cli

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
	"muster.internal/client"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
)

// session is a saved login, stored in a CLI context's file that only its owner can
// read. The token is only ever sent to URL and to the replicas that it names.
type session struct {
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

// loadContext returns the login saved under name, or the zero session if there is none.
func (a *app) loadContext(name string) (session, error) {
	var s session
	if a.configDir == "" {
		return s, nil
	}
	b, err := textfile.From(os.ReadFile(a.contextFile(name)))
	if errors.Is(err, fs.ErrNotExist) {
		return s, nil
	}
	if err != nil {
		return s, err
	}
	if err := json.Unmarshal(b, &s); err != nil {
		return session{}, fmt.Errorf("%s is corrupt (%v): delete it and log in again", a.contextFile(name), err)
	}
	return s, nil
}

func (a *app) saveContext(name string, s session) error {
	if a.configDir == "" {
		return errors.New("cannot save the login: no home directory; use --print and MUSTER_KEY")
	}
	if err := os.MkdirAll(filepath.Dir(a.contextFile(name)), 0o700); err != nil {
		return err
	}
	b, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		return err
	}
	return atomicfile.Replace(a.contextFile(name), append(b, '\n'), 0o600)
}

// resolveConnection determines the server and credentials. In order of precedence, it
// uses flags, the environment, the selected context and the local control plane.
func (a *app) resolveConnection() (connection, error) { return a.resolveConnectionFor(false) }

// resolveConnectionFor implements resolveConnection. If login is set, the selected
// context need not exist and no credential is needed.
func (a *app) resolveConnectionFor(login bool) (connection, error) {
	name, explicit, err := a.selectedContext()
	if err != nil {
		return connection{}, err
	}
	saved, err := a.loadContext(name)
	if err != nil {
		return connection{}, err
	}
	getenv := a.getenv
	switch {
	case saved.URL == "" && login:
	case saved.URL == "" && (explicit || name != defaultContext && a.urlFlag+getenv("MUSTER_URL") == ""):
		return connection{}, contextNotFound(name)
	case a.contextFlag != "":
		getenv = func(string) string { return "" } // The variables may be meant for another control plane.
	case explicit && getenv("MUSTER_URL")+getenv("MUSTER_KEY") != "":
		return connection{}, usagef("MUSTER_CONTEXT cannot be combined with MUSTER_URL or MUSTER_KEY: unset one, or pass --context")
	case !login && getenv("MUSTER_KEY") != "" && a.urlFlag+getenv("MUSTER_URL") == "":
		if all, err := a.contextNames(); err != nil || len(all) > 1 {
			return connection{}, cmp.Or(err, usagef("MUSTER_KEY is set, but it could belong to any of several contexts: set MUSTER_URL too, or unset MUSTER_KEY"))
		}
	}
	local, err := a.firstLogin()
	if err != nil {
		return connection{}, err
	}
	c := connection{
		url:      strings.TrimRight(strings.TrimSpace(cmp.Or(a.urlFlag, getenv("MUSTER_URL"), saved.URL)), "/"),
		token:    getenv("MUSTER_KEY"),
		context:  name,
		savedURL: saved.URL,

		onFailover: func(f client.Failover) { a.warn(a.stderr, "%s", sanitize(f.String())) },
	}
	if a.urlFlag == "" { // --url always asks the given replica first
		c.addressDir = a.addressDir()
	}
	if local != nil && (c.url == "" || c.url == local.URL) {
		c.url, c.ca, c.first = local.URL, []byte(local.CA), local
	}
	if c.url == "" {
		return c, usagef("no control plane configured: set MUSTER_URL, pass --url https://HOST:PORT, or run muster login")
	}
	if !strings.HasPrefix(c.url, "https://") {
		return c, usagef("%q is not an https:// URL: muster requires TLS", c.url)
	}
	if a.configDir != "" {
		c.caFile = filepath.Join(a.configDir, "ca", fmt.Sprintf("%.8x.json", sha256.Sum256([]byte(c.url))))
	}
	if a.keyFile != "" {
		if c.token, err = a.readKey(); err != nil {
			return c, usagef("--key-file: %v", err)
		}
	}
	if !login && c.token != "" {
		c.token, _ = textfile.Value([]byte(c.token), nil) // MUSTER_KEY often comes from a file too
		if err := api.CheckKeyFormat(c.token); err != nil {
			return c, usagef("%s: %v", cmp.Or(a.keyFile, "MUSTER_KEY"), err)
		}
	}
	if !login && c.token == "" && saved.URL == c.url {
		if c.token = saved.Token; c.token != "" && !saved.ExpiresAt.IsZero() && saved.ExpiresAt.Before(a.now()) {
			c.token = ""
			if c.first != nil {
				return c, nil
			}
			return c, withHint(
				api.Problemf(api.CodeUnauthenticated, "the session of %s at %s has expired", saved.Operator, saved.URL),
				"log in again: muster login "+loginArguments(saved.Operator)+contextArgument(name, explicit),
			)
		}
	}
	switch path := cmp.Or(a.caFlag, getenv("MUSTER_CA")); {
	case path != "":
		if c.ca, err = textfile.From(os.ReadFile(a.abs(path))); err != nil {
			return c, usagef("cannot read the CA certificate: %v", err)
		}
		if len(c.ca) == 0 { // it would select the system's CAs
			return c, usagef("the CA certificate %s is empty", path)
		}
	case saved.URL == c.url && saved.CA != "":
		c.ca = []byte(saved.CA)
	}
	return c, nil
}

// readKey reads the credential from --key-file. Errors never include the file's
// content.
func (a *app) readKey() (string, error) {
	if a.keyFile == "-" {
		return readLine(a.stdin)
	}
	f, err := os.Open(a.abs(a.keyFile))
	if err != nil {
		return "", err
	}
	defer f.Close()
	line, err := readLine(f)
	if err != nil {
		return "", fmt.Errorf("no key found in %s: the key must be on the first line", a.keyFile)
	}
	if line == "" {
		return "", fmt.Errorf("the first line of %s is empty: it must contain the key", a.keyFile)
	}
	return line, nil
}

// connect returns a client that uses the configured credential. Without one, it logs in
// to the local control plane as the first operator, which works until that password is
// changed.
func (a *app) connect(ctx context.Context) (fleet, error) {
	if a.client != nil { // --selector and --watch connect repeatedly, and --key-file - can be read only once.
		return a.client, nil
	}
	c, err := a.resolveConnection()
	if err != nil {
		return nil, err
	}
	return a.connectTo(ctx, c)
}

// connectTo is connect for settings that are already resolved.
func (a *app) connectTo(ctx context.Context, c connection) (_ fleet, err error) {
	if c.token == "" && c.first != nil {
		if c.token, err = a.loginLocal(ctx, c); err != nil {
			return nil, err
		}
	}
	if c.token == "" {
		return nil, withHint(
			api.Problemf(api.CodeUnauthenticated, "no credentials for %s", c.url),
			"set MUSTER_KEY, or log in: muster login",
		)
	}
	f, err := a.dial(c)
	if err == nil {
		a.client = f
	}
	return f, err
}

// loginLocal logs in with the first-login file, which only its owner can read, and
// saves the token if there is a configuration directory.
func (a *app) loginLocal(ctx context.Context, c connection) (string, error) {
	f, err := a.dial(c)
	if err != nil {
		return "", err
	}
	t, err := f.Login(ctx, api.Login{Name: c.first.Operator, Password: c.first.Password})
	if api.IsCode(err, api.CodeUnauthenticated) {
		return "", withHint(err, fmt.Sprintf("the password in %s is no longer valid; log in with a name and password: muster login --name NAME", c.first.File))
	}
	if err != nil {
		return "", err
	}
	fmt.Fprintf(a.stderr, "logged in as %s at %s using %s\n", t.Operator, c.url, c.first.File)
	if a.configDir == "" || c.context != defaultContext && c.savedURL != c.url {
		return t.Token, nil
	}
	return t.Token, a.saveContext(c.context, session{URL: c.url, CA: string(c.ca), Token: t.Token, Device: t.Device, Operator: t.Operator, Role: t.Role, ExpiresAt: t.ExpiresAt})
}

// withClient adapts do to a cobra RunE function that first connects to the control
// plane.
func (a *app) withClient(do func(c *cobra.Command, f fleet, args []string) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		f, err := a.connect(c.Context())
		if err != nil {
			return err
		}
		return do(c, f, args)
	}
}

// withResolved is like withClient, but also resolves the first argument with find.
func withResolved[T any](a *app, find func(context.Context, api.Fleet, string) (T, error), do func(c *cobra.Command, f fleet, found T) error) func(*cobra.Command, []string) error {
	return a.withClient(func(c *cobra.Command, f fleet, args []string) error {
		found, err := find(c.Context(), f, args[0])
		if err != nil {
			return err
		}
		return do(c, f, found)
	})
}

// dial creates a control plane client. It sends no request.
func dial(c connection) (fleet, error) {
	addresses, err := c.addresses()
	if err != nil {
		return nil, usagef("%v", err)
	}
	addresses.OnFailover = c.onFailover
	f, err := client.NewWithAddresses(addresses, c.token, c.trust())
	if err != nil {
		return nil, usagef("%v", err)
	}
	return f, nil
}

// addressDir returns the directory for learned addresses, or "" if there is none.
func (a *app) addressDir() string {
	if a.configDir == "" {
		return ""
	}
	return filepath.Join(a.configDir, "addresses")
}

// addresses returns c.url and the addresses that were learned from it under the same CA.
func (c connection) addresses() (*client.Addresses, error) {
	if c.addressDir == "" || len(c.ca) == 0 {
		return client.NewAddresses(c.url, nil, nil)
	}
	// A read-only home directory is no reason to disturb every command.
	return clientfile.OpenAddresses(c.addressFile(), c.url, func(error) {})
}

func (c connection) addressFile() string {
	sum := sha256.Sum256(append([]byte(c.url+"\n"), c.ca...))
	return filepath.Join(c.addressDir, hex.EncodeToString(sum[:8])+".json")
}

// trust returns the configured CA, or the one that has replaced it.
func (c connection) trust() client.Trust {
	t := client.Trust{CA: c.ca, Fingerprint: c.fingerprint}
	if c.caFile == "" || len(c.ca) == 0 {
		return t
	}
	return clientfile.OpenCA(c.caFile, t, func(error) {}).Trust // the configured CA keeps working
}

// redirectsContext reports whether saving c would change the address of a named
// context. That is refused, so that a name keeps meaning one control plane. The default
// context simply holds the latest login.
func (c connection) redirectsContext() bool {
	return c.context != defaultContext && c.savedURL != "" && c.savedURL != c.url
}
