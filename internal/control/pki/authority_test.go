package pki

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/client"
)

func newCA(t *testing.T, version int64, now time.Time) CA {
	t.Helper()
	ca, err := NewCA(version, now)
	if err != nil {
		t.Fatal(err)
	}
	return ca
}

// storedCAs stands in for the database. It maps a directory to its CA.
var storedCAs = map[string]CA{}

func openAuthority(t *testing.T, dir string, now time.Time, names ...string) *Authority {
	t.Helper()
	clock := func() time.Time { return now }
	if storedCAs[dir].Key == nil {
		storedCAs[dir] = newCA(t, 1, now)
	}
	a, err := OpenAuthority(dir, names, []CA{storedCAs[dir]}, clock, clock)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func TestAuthorityPersistsAndRenews(t *testing.T) {
	dir, now := t.TempDir(), time.Now()
	first := openAuthority(t, dir, now, "Muster.example", "192.0.2.7", "[2001:db8::1]")
	leaf := first.server.Leaf
	for _, host := range []string{"muster.example", "192.0.2.7", "2001:db8::1", "127.0.0.1", "localhost", "::1"} {
		if err := leaf.VerifyHostname(host); err != nil {
			t.Error(err)
		}
	}
	again := openAuthority(t, dir, now.Add(200*24*time.Hour), "muster.example", "192.0.2.7", "2001:db8::1")
	if again.Fingerprint() != first.Fingerprint() || again.server.Leaf.SerialNumber.Cmp(leaf.SerialNumber) != 0 {
		t.Error("a restart created new certificates")
	}
	old := openAuthority(t, dir, now.Add(300*24*time.Hour), "muster.example", "192.0.2.7", "2001:db8::1")
	if old.Fingerprint() != first.Fingerprint() || old.server.Leaf.SerialNumber.Cmp(leaf.SerialNumber) == 0 {
		t.Error("near expiry, want a new server certificate and the same CA")
	}
	renamed := openAuthority(t, dir, now, "other.example")
	if renamed.server.Leaf.VerifyHostname("other.example") != nil || renamed.server.Leaf.VerifyHostname("muster.example") == nil {
		t.Error("changing the names did not issue a matching certificate")
	}
	for name, want := range map[string]os.FileMode{"server.key": 0o600, "ca.pem": 0o644, "server.pem": 0o644} {
		st, err := os.Stat(filepath.Join(dir, name))
		if err != nil || st.Mode().Perm() != want {
			t.Errorf("%s: %v %v", name, st.Mode(), err)
		}
	}
}

// The server certificate is renewed without a restart.
func TestRenewsWhileRunning(t *testing.T) {
	now := time.Now()
	clock := func() time.Time { return now }
	a, err := OpenAuthority(t.TempDir(), nil, []CA{newCA(t, 1, now)}, clock, clock)
	if err != nil {
		t.Fatal(err)
	}
	before, _ := a.Config().GetCertificate(nil)
	now = now.Add(300 * 24 * time.Hour)
	after, err := a.Config().GetCertificate(nil)
	if err != nil || before.Leaf.SerialNumber.Cmp(after.Leaf.SerialNumber) == 0 {
		t.Errorf("not renewed: %v", err)
	}
	now = now.Add(-300 * 24 * time.Hour) // the clock is corrected
	if again, err := a.Config().GetCertificate(nil); err != nil || now.Before(again.Leaf.NotBefore) {
		t.Errorf("certificate is valid from %v, but the time is %v (%v)", again.Leaf.NotBefore, now, err)
	}
}

func TestServerCertificateSurvivesWrongClocks(t *testing.T) {
	const day, year = 24 * time.Hour, 365 * 24 * time.Hour
	now := time.Now()
	for name, starts := range map[string][]time.Duration{ // the error of the clock at each start
		"right":                   {0},
		"ahead at first start":    {5 * year},
		"in 1970, then corrected": {time.Unix(0, 0).Sub(now), 0},
		"set back":                {0, -2 * year},
		"set ahead":               {0, 2 * year},
	} {
		var a *Authority
		dir := t.TempDir()
		for i, wrong := range starts {
			a = openAuthority(t, dir, now.Add(wrong), strings.Repeat("a", i+1)) // a new name forces a new certificate
		}
		for _, skew := range []time.Duration{-day, 0, day} {
			if _, err := a.server.Leaf.Verify(x509.VerifyOptions{Roots: a.certPool(), CurrentTime: now.Add(skew)}); err != nil {
				t.Errorf("%s, client skew %s: %v", name, skew, err)
			}
		}
	}
}

// A client can pin the CA by PEM or by fingerprint alone.
func TestClientPinsAuthority(t *testing.T) {
	a := openAuthority(t, t.TempDir(), time.Now())
	other := openAuthority(t, t.TempDir(), time.Now())
	srv := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write([]byte("{}")) }))
	srv.TLS = a.Config()
	srv.Config.ErrorLog = log.New(io.Discard, "", 0)
	srv.StartTLS()
	defer srv.Close()
	// httptest adds its own certificate; remove it so that ours is served.
	srv.TLS.Certificates = []tls.Certificate{}
	for name, c := range map[string]struct {
		trust client.Trust
		ok    bool
	}{
		"PEM":               {client.Trust{CA: a.PEM()}, true},
		"fingerprint":       {client.Trust{Fingerprint: a.Fingerprint()}, true},
		"other PEM":         {client.Trust{CA: other.PEM()}, false},
		"other fingerprint": {client.Trust{Fingerprint: other.Fingerprint()}, false},
	} {
		cl, err := client.New(srv.URL, "", c.trust)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := cl.Version(t.Context()); (err == nil) != c.ok {
			t.Errorf("%s: %v", name, err)
		}
		cl.Close()
	}
}

func TestNodeCertificateMayOutlastTheCA(t *testing.T) {
	ca := newCA(t, 1, time.Now())
	lastDay := func() time.Time { return ca.Certificate.NotAfter.Add(-24 * time.Hour) }
	a, err := OpenAuthority(t.TempDir(), nil, []CA{ca}, lastDay, lastDay)
	if err != nil {
		t.Fatal(err)
	}
	request, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, ca.Key)
	if err != nil {
		t.Fatal(err)
	}
	c, err := a.Sign(ca, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: request})), "node", "key")
	if err != nil {
		t.Fatal(err)
	}
	if expired, err := a.Verify(c); expired || err != nil {
		t.Errorf("expired: %v, error: %v", expired, err)
	}
}
