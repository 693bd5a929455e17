// Package devtest starts a control plane, a booter and simulated machines, as "muster dev" does, for
// the tests of the web console.
package devtest

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// An Installation is a running control plane with a booter and simulated machines.
type Installation struct {
	Dev       *dev.Dev
	Dir       string
	Password  string          // the password of the operator named admin
	Transport *http.Transport // trusts the installation's CA
	Admin     *client.Client
}

// Start runs an installation until the test ends. Its machines get addresses in 127.N.0.0/16, where
// N is the argument network.
func Start(t testing.TB, network byte, cfg dev.Config) Installation {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg.Dir = t.TempDir()
	cfg.API = testbed.Address()
	cfg.Linked = true
	cfg.Net = netip.PrefixFrom(netip.AddrFrom4([4]byte{127, network, 0, 0}), 16)
	cfg.Speed = 20
	cfg.Budget = &api.Budget{}
	check(dbtest.CreateFile(t.Context(), filepath.Join(cfg.Dir, "control", "muster.db")))
	d, err := dev.Open(t.Context(), cfg)
	check(err)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- d.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("the installation failed: %v", err)
		}
	})

	read := func(name string) []byte {
		content, err := os.ReadFile(filepath.Join(cfg.Dir, name))
		check(err)
		return content
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(read("ca.pem"))
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	t.Cleanup(transport.CloseIdleConnections)
	password := strings.TrimSpace(string(read("admin.password")))
	anonymous := client.NewWithTransport(d.URL(), "", transport)
	token, err := anonymous.Login(t.Context(), api.Login{Name: "admin", Password: password})
	check(err)
	return Installation{Dev: d, Dir: cfg.Dir, Password: password, Transport: transport, Admin: anonymous.WithToken(token.Token)}
}
