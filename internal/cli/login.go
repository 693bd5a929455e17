package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) loginCmd() *cobra.Command {
	var name, fingerprint string
	var print, sso bool
	c := &cobra.Command{
		Use:   "login",
		Short: "Log in to a control plane",
		Long: `Log in as an operator. The password is prompted for, or read from standard input if
that is not a terminal. The token is saved with the server's URL and CA certificate as
a context in a directory that only you can read: ~/.config/muster on Linux,
~/Library/Application Support/muster on macOS, and %AppData%\muster on Windows.
Use --context NAME to keep logins to several control planes, or --print to print the
token instead of saving it.

With --sso, log in through your site's identity provider instead: the command prints a
URL and a code, and waits until you approve the login in a browser on any device.

Specify the CA as a file (--ca or MUSTER_CA), or pass the fingerprint that "musterd
ca" prints to download and save the certificate.

On the musterd host you do not need to log in until the initial password is changed
with "muster operator password". That password is in the JSON file first-login in
musterd's directory. If musterd uses its default directory, other commands log in with
it automatically.`,
		Example: `  MUSTER_CA=ca.pem muster login --url https://10.77.0.2:8443 --name admin
  muster login --url https://10.77.0.2:8443 --fingerprint 3f1c…
  muster login --sso --url https://muster.example.com
  muster login --context staging --url https://10.88.0.2:8443 --ca staging.pem
  export MUSTER_KEY=$(muster login --name admin --print < password-file)`,
		RunE: func(c *cobra.Command, _ []string) error {
			if sso && c.Flags().Changed("name") {
				return usagef("--name cannot be combined with --sso: the identity provider determines the name")
			}
			conn, err := a.resolveConnectionFor(true)
			if err != nil {
				return err
			}
			if !print && conn.redirectsContext() {
				return withHint(
					usagef("context %s belongs to %s, not %s", conn.context, conn.savedURL, conn.url),
					"save this login under another name with --context NAME, or first run muster context rm "+conn.context,
				)
			}
			conn.token = ""
			if fingerprint != "" {
				conn.ca, conn.fingerprint = nil, fingerprint
			}
			f, err := a.dial(conn)
			if err != nil {
				return err
			}
			// Verify the server's identity before asking for a password.
			v, err := f.Version(c.Context())
			if err != nil {
				return err
			}
			skew := api.ClockSkew(valueOrZero(v.Time), a.now())
			var t api.Token
			if sso {
				t, err = a.loginWithSSO(c.Context(), f)
			} else {
				t, err = a.loginWithPassword(c.Context(), f, name, conn)
			}
			if err != nil {
				return err
			}
			if print {
				return a.printResult(t, func(w io.Writer) { fmt.Fprintln(w, t.Token) })
			}
			if fingerprint != "" { // The certificate came over the pinned connection, so it is trusted.
				conn.ca = []byte(v.CA)
				os.Remove(conn.caFile) // it may be from a rotation that a restore has undone
			}
			s := session{URL: conn.url, CA: string(conn.ca), Token: t.Token, Device: t.Device, Operator: t.Operator, Role: t.Role, ExpiresAt: t.ExpiresAt.Add(-skew)}
			if err := a.saveContext(conn.context, s); err != nil {
				return err
			}
			if err := a.activateFirstContext(conn.context); err != nil {
				return err
			}
			return a.printResult(map[string]any{"operator": t.Operator, "role": t.Role, "expires_at": t.ExpiresAt}, func(w io.Writer) {
				fmt.Fprintf(w, "logged in as %s (%s) at %s until %s\n", t.Operator, t.Role, conn.url, t.ExpiresAt.UTC().Format(time.RFC3339))
			})
		},
	}
	c.Flags().StringVar(&name, "name", "admin", "operator name")
	c.Flags().StringVar(&fingerprint, "fingerprint", "", "SHA-256 fingerprint of the control plane's CA, as 64 hex digits")
	c.Flags().BoolVar(&sso, "sso", false, "log in through the identity provider (single sign-on)")
	c.Flags().BoolVar(&print, "print", false, "print the token instead of saving it")
	return c
}

func (a *app) loginWithPassword(ctx context.Context, f api.OperatorService, name string, conn connection) (api.Token, error) {
	password, err := a.promptSecret(ctx, fmt.Sprintf("Password for %s at %s: ", name, conn.url))
	if err != nil {
		return api.Token{}, fmt.Errorf("cannot read password: %w", err)
	}
	login := api.Login{Name: name, Password: password}
	if saved, err := a.loadContext(conn.context); err == nil && saved.URL == conn.url {
		login.Device = saved.Device
	}
	t, err := f.Login(ctx, login)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = withHint(err, fmt.Sprintf("to reset a lost password, run on the control plane host: musterd reset-password %s", name))
	}
	return t, err
}

func (a *app) logoutCmd() *cobra.Command {
	return &cobra.Command{
		Use:   "logout",
		Short: "Revoke and delete the saved login token",
		Long: `Revoke and delete the token of the current context. If --url or MUSTER_URL names another
control plane, use the tokens saved for that address instead. If the control plane cannot
be reached, the token is still deleted, but stays valid until it expires. To end all of
your sessions, run "muster operator password".`,
		Example: `  muster logout`,
		RunE: func(c *cobra.Command, _ []string) error {
			names, url, err := a.contextsToLogOut()
			if err != nil {
				return err
			}
			if len(names) == 0 {
				fmt.Fprintf(a.stderr, "not logged in at %s\n", sanitize(url))
			}
			for _, name := range names {
				if err := a.revokeSavedToken(c.Context(), name); err != nil {
					fmt.Fprintf(a.stderr, "warning: cannot revoke the token of context %s, so it stays valid until it expires: %s\n", name, sanitize(err.Error()))
				}
				if err := a.deleteSavedToken(name); err != nil {
					return err
				}
				fmt.Fprintf(a.stderr, "logged out of context %s\n", name)
			}
			return nil
		},
	}
}

// revokeSavedToken revokes a context's token, if it has a valid one.
func (a *app) revokeSavedToken(ctx context.Context, name string) error {
	s, err := a.loadContext(name)
	if err != nil || s.Token == "" {
		return err
	}
	conn := connection{context: name, url: s.URL, token: s.Token, addressDir: a.addressDir()}
	if s.CA != "" {
		conn.ca = []byte(s.CA)
	}
	f, err := a.dial(conn)
	if err == nil {
		err = f.Logout(ctx)
	}
	if api.IsCode(err, api.CodeUnauthenticated) {
		return nil
	}
	return err
}

// contextsToLogOut returns the contexts that logout applies to, and the address given
// by --url or MUSTER_URL, if any.
func (a *app) contextsToLogOut() (names []string, url string, err error) {
	selected, explicit, err := a.selectedContext()
	if err != nil {
		return nil, "", err
	}
	if url = a.urlFlag; a.contextFlag == "" {
		url = cmp.Or(url, a.getenv("MUSTER_URL"))
	}
	if url = strings.TrimRight(url, "/"); url == "" {
		return []string{selected}, "", nil
	}
	all, err := a.contextNames()
	if err != nil {
		return nil, url, err
	}
	for _, name := range all {
		saved, err := a.loadContext(name)
		switch {
		case err != nil:
			return nil, url, err
		case saved.URL != url || saved.Token == "":
		case name == selected:
			return []string{name}, url, nil
		case !explicit:
			names = append(names, name)
		}
	}
	return names, url, nil
}
