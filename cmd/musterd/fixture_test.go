package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/host"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
)

// These variables make the test binary act as another program, which saves building it.
const (
	runAsCLI    = "MUSTER_TEST_RUN_AS_CLI"
	runAsDaemon = "MUSTER_TEST_RUN_AS_MUSTERD"
	runAsAgent  = "MUSTER_TEST_RUN_AS_AGENT"
)

func TestMain(m *testing.M) {
	switch name := filepath.Base(os.Args[0]); { // see linkPrograms
	case name == "muster", os.Getenv(runAsCLI) != "":
		cli.Main()
	case name == "musterd", os.Getenv(runAsDaemon) != "":
		main()
	case os.Getenv(runAsAgent) != "":
		host.Main()
		return
	}
	switch filepath.Base(os.Args[0]) { // see newInstallation
	case "muster":
		cli.Main()
	case "muster-host":
		host.Main()
	case "musterd":
		main()
	}
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	os.Exit(m.Run())
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// A keyPair is a self-signed certificate and its key, in files.
type keyPair struct {
	cert, key string
	leaf      *x509.Certificate
}

func newKeyPair(t testing.TB, expires time.Time, names ...string) keyPair {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "site"}, NotBefore: expires.Add(-48 * time.Hour), NotAfter: expires}
	for _, name := range names {
		if ip := net.ParseIP(name); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, name)
		}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	check(t, err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	check(t, err)
	dir := t.TempDir()
	p := keyPair{cert: filepath.Join(dir, "site.pem"), key: filepath.Join(dir, "site.key")}
	p.leaf, err = x509.ParseCertificate(der)
	check(t, err)
	check(t, os.WriteFile(p.cert, pki.EncodeCertificate(der), 0o600))
	check(t, os.WriteFile(p.key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), 0o600))
	return p
}

func tomorrow() time.Time { return time.Now().Add(24 * time.Hour) }

// trust returns a TLS configuration that accepts only p's certificate.
func (p keyPair) trust() *tls.Config {
	roots := x509.NewCertPool()
	roots.AddCert(p.leaf)
	return &tls.Config{RootCAs: roots}
}

// A daemon is a musterd with a site certificate, run from its command line.
type daemon struct {
	dir, listen, siteListen string
	site                    keyPair
	flags                   []string
	log                     *testbed.Buffer
	stop                    func()
	anonymous               *client.Client // pins muster's CA
	first                   statedir.FirstLogin
}

func newDaemon(t *testing.T, site keyPair) *daemon {
	d := &daemon{dir: t.TempDir(), listen: testbed.Address(), siteListen: testbed.Address(), site: site}
	d.flags = []string{"--dir", d.dir, "--listen", d.listen, "--tls-listen", d.siteListen, "--tls-cert", site.cert, "--tls-key", site.key}
	check(t, dbtest.CreateFile(t.Context(), filepath.Join(d.dir, "muster.db")))
	t.Cleanup(func() {
		if d.stop != nil {
			d.stop()
		}
		if t.Failed() {
			t.Logf("musterd:\n%s", d.log)
		}
	})
	return d
}

// waitUntilClosed waits until nothing listens at address. A child that another test has forked holds
// a closed listener until it calls exec.
func waitUntilClosed(t *testing.T, address string) {
	t.Helper()
	testbed.WaitFor(t, address+" to be free", func() bool {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			return true
		}
		conn.Close()
		return false
	})
}

func (d *daemon) start(t *testing.T) {
	t.Helper()
	waitUntilClosed(t, d.listen)
	waitUntilClosed(t, d.siteListen)
	ctx, cancel := context.WithCancel(context.Background())
	exited := make(chan int, 1)
	d.log = new(testbed.Buffer)
	go func() { exited <- run(ctx, d.flags, d.log, d.log) }()
	d.stop = sync.OnceFunc(func() { cancel(); <-exited })
	testbed.WaitFor(t, "musterd serves", func() bool { return len(exited) > 0 || strings.Contains(d.log.String(), "msg=serving ") })
	if len(exited) > 0 {
		t.Fatal("musterd exited")
	}
	var err error
	d.first, err = statedir.ReadFirstLogin(d.dir)
	check(t, err)
	d.anonymous, err = client.New("https://"+d.listen, "", client.Trust{CA: []byte(d.first.CA)})
	check(t, err)
	anonymous, stop := d.anonymous, d.stop
	d.stop = func() { anonymous.Close(); stop() }
}

func (d *daemon) waitForLog(t *testing.T, text string) {
	t.Helper()
	testbed.WaitFor(t, "musterd logs "+text, func() bool { return strings.Contains(d.log.String(), text) })
}

// admin logs in with the first operator's password.
func (d *daemon) admin(t *testing.T) *client.Client {
	t.Helper()
	token, err := d.anonymous.Login(t.Context(), api.Login{Name: d.first.Operator, Password: d.first.Password})
	check(t, err)
	return d.anonymous.WithToken(token.Token)
}

// muster returns a muster command that uses the site certificate's listener, as a user
// whose system trusts the site's CA.
func (d *daemon) muster(t *testing.T, home string, args ...string) *exec.Cmd {
	self, err := os.Executable()
	check(t, err)
	cmd := exec.CommandContext(t.Context(), self, args...)
	cmd.Env = []string{runAsCLI + "=1", "HOME=" + home, "SSL_CERT_FILE=" + d.site.cert, "MUSTER_URL=https://" + d.siteListen}
	return cmd
}
