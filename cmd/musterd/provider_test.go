package main

import (
	"encoding/json"
	"fmt"
	"html"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/testbed"
)

const providerSource = "testdata/oidc-provider"

// An account holds the claims that the provider puts in the ID token and in UserInfo.
type account struct {
	IDToken  map[string]any `json:"id_token"`
	UserInfo map[string]any `json:"userinfo"`
}

// member returns an account whose claims are only in UserInfo.
func member(username string, groups ...string) account {
	return account{UserInfo: map[string]any{"preferred_username": username, "groups": groups}}
}

// An identityProvider runs the npm package oidc-provider. Its exported fields configure
// provider.js.
type identityProvider struct {
	Port        int                `json:"port"`
	Cert        string             `json:"cert"`
	Key         string             `json:"key"`
	Secret      string             `json:"secret"`
	RedirectURI string             `json:"redirect_uri"`
	Accounts    map[string]account `json:"accounts"`

	dir  string
	stop func()
}

// newIdentityProvider prepares a provider, without starting it, and configures d for it.
func newIdentityProvider(t *testing.T, d *daemon) *identityProvider {
	p := &identityProvider{Port: testbed.Port(), Cert: d.site.cert, Key: d.site.key, Secret: "a secret+with/reserved%characters",
		RedirectURI: "https://" + d.siteListen + api.SSOCallbackPath, Accounts: map[string]account{}, dir: t.TempDir()}
	check(t, os.Symlink(testbed.NodeModules(t, providerSource), filepath.Join(p.dir, "node_modules")))
	check(t, os.CopyFS(p.dir, os.DirFS(providerSource)))
	secretFile := filepath.Join(p.dir, "secret")
	check(t, os.WriteFile(secretFile, []byte(p.Secret+"\n"), 0o600))
	d.flags = append(d.flags, "--oidc-issuer", p.issuer(), "--oidc-client-id", "muster", "--oidc-client-secret-file", secretFile,
		"--oidc-ca", p.Cert, "--oidc-admin-group", "ops", "--oidc-viewer-group", "staff")
	return p
}

func (p *identityProvider) address() string { return fmt.Sprintf("127.0.0.1:%d", p.Port) }
func (p *identityProvider) issuer() string  { return "https://" + p.address() }

func (p *identityProvider) saveConfig(t *testing.T) {
	config, err := json.Marshal(p)
	check(t, err)
	check(t, atomicfile.Replace(filepath.Join(p.dir, "config.json"), config, 0o600))
}

func (p *identityProvider) setAccount(t *testing.T, subject string, a account) {
	p.Accounts[subject] = a
	p.saveConfig(t)
}

func (p *identityProvider) start(t *testing.T) {
	p.saveConfig(t)
	log := new(testbed.Buffer)
	node := exec.Command("node", "provider.js", "config.json")
	node.Dir, node.Stdout, node.Stderr = p.dir, log, log
	stdin, err := node.StdinPipe()
	check(t, err)
	check(t, node.Start())
	exited := make(chan error, 1)
	go func() { exited <- node.Wait() }()
	p.stop = sync.OnceFunc(func() { stdin.Close(); <-exited })
	t.Cleanup(func() {
		if p.stop(); t.Failed() {
			t.Logf("oidc-provider:\n%s", log)
		}
	})
	testbed.WaitFor(t, "the provider listens", func() bool {
		if len(exited) > 0 {
			t.Fatal("the provider exited")
		}
		conn, err := net.Dial("tcp", p.address())
		return err == nil && conn.Close() == nil
	})
}

// A browser is an HTTP client with cookies. It follows redirects, except that to musterd's
// callback, so that a test can inspect or alter it.
type browser struct {
	t *testing.T
	*http.Client
}

func newBrowser(t *testing.T, d *daemon) browser {
	jar, err := cookiejar.New(nil)
	check(t, err)
	b := browser{t, &http.Client{Jar: jar, Transport: &http.Transport{TLSClientConfig: d.site.trust()},
		CheckRedirect: func(r *http.Request, _ []*http.Request) error {
			if r.URL.Path == api.SSOCallbackPath {
				return http.ErrUseLastResponse
			}
			return nil
		}}}
	t.Cleanup(b.CloseIdleConnections)
	return b
}

type page struct {
	*http.Response
	text string
}

func (b browser) read(resp *http.Response, err error) page {
	b.t.Helper()
	check(b.t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	check(b.t, err)
	return page{resp, string(text)}
}

func (b browser) open(url string) page { b.t.Helper(); return b.read(b.Get(url)) }

var (
	formAction  = regexp.MustCompile(`<form[^>]* action="([^"]+)"`)
	hiddenInput = regexp.MustCompile(`<input type="hidden" name="([^"]+)" value="([^"]*)"`)
)

// approve submits the provider's forms as subject, starting at start. It returns the
// callback URL, or nil at the end of a device login.
func (b browser) approve(start, subject string) *url.URL {
	b.t.Helper()
	p := b.open(start)
	for range 8 {
		if callback, err := p.Location(); err == nil {
			return callback
		}
		if strings.Contains(p.text, "Sign-in Success") {
			return nil
		}
		action := formAction.FindStringSubmatch(p.text)
		if action == nil {
			break
		}
		target, err := p.Request.URL.Parse(html.UnescapeString(action[1]))
		check(b.t, err)
		values := url.Values{"login": {subject}, "password": {"any"}}
		for _, m := range hiddenInput.FindAllStringSubmatch(p.text, -1) {
			values.Set(m[1], html.UnescapeString(m[2]))
		}
		p = b.read(b.PostForm(target.String(), values))
	}
	b.t.Fatalf("stuck at %s: %s\n%s", p.Request.URL, p.Status, p.text)
	return nil
}
