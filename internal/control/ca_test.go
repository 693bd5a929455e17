package control_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/control"
	"muster.internal/internal/proto/enrolltoken"
)

// verifies reports whether a TLS client that knows nothing of muster accepts the server.
func (p *testServer) verifies(ca []byte) bool {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	conn, err := tls.Dial("tcp", p.c.Addr().String(), &tls.Config{RootCAs: roots})
	if err == nil {
		conn.Close()
	}
	return err == nil
}

func (p *testServer) newClient(token string, t client.Trust) *client.Client {
	p.Helper()
	c, err := client.New(p.c.URL(), token, t)
	p.ok(err)
	p.Cleanup(c.Close)
	return c
}

func (p *testServer) wantCADependents(want map[string]int) {
	p.Helper()
	if got := must(p, p.admin.CAStatus); !maps.Equal(got.DependentCounts, want) {
		p.Errorf("dependents: %+v, want %v", got.Dependents, want)
	}
}

func TestCARotation(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		agent, oldCA, oldFingerprint := p.newAgent(1), p.c.CA(), p.c.Fingerprint()
		oldClient := agent.c
		issue := func(ctx context.Context) (api.IssuedEnrollmentToken, error) {
			return p.admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
		}
		token := must(p, issue)
		p.ok(p.booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", Staged: []string{}}))
		other := p // where the old certificate is cached
		if p.store != "" {
			other = p.replica()
			oldClient = other.newClient("", client.Trust{CA: oldCA, Pair: new(agent.pair)})
		}

		_, err := p.admin.RetireCA(ctx, api.RetireCARequest{Force: true})
		p.wantProblem(err, api.CodeConflict)
		_, err = p.full.RotateCA(ctx)
		p.wantProblem(err, api.CodeForbidden)
		newest := must(p, p.admin.RotateCA).Generations[1]
		_, err = p.admin.RotateCA(ctx)
		p.wantProblem(err, api.CodeConflict)
		p.wantCADependents(map[string]int{"node": 1, "booter": 1, "token": 1})
		_, err = p.admin.RetireCA(ctx, api.RetireCARequest{})
		p.wantProblem(err, api.CodeConflict)
		if !p.verifies(oldCA) {
			p.Error("a client with only the old CA is cut off during the rotation")
		}

		p.advance(time.Second)
		decoded, err := enrolltoken.Decode(must(p, issue).Token)
		p.ok(err)
		if got := hex.EncodeToString(decoded.Fingerprint); got != newest.Fingerprint {
			p.Errorf("a new token names %s, want %s", got, newest.Fingerprint)
		}
		must(p, p.newClient("", client.Trust{Fingerprint: newest.Fingerprint}).Version)
		p.ok(p.admin.RevokeEnrollmentToken(ctx, token.ID))

		// A booter that pins the old fingerprint learns both CAs, and has them after a restart.
		path := filepath.Join(p.TempDir(), "ca.json")
		open := func() *clientfile.CA {
			return clientfile.OpenCA(path, client.Trust{Fingerprint: oldFingerprint}, func(err error) { p.Error(err) })
		}
		must(p, p.newClient("", open().Trust).Version)
		p.ok(p.booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", Staged: []string{}, CA: open().Confirmation()}))

		// An agent renews its certificate without saving the new CA.
		renew := func(confirmation string) api.Certificate {
			return must(p, func(ctx context.Context) (api.Certificate, error) {
				return oldClient.LinkCertificate(ctx, api.CertificateRequest{CSR: agent.csr(p), CA: confirmation})
			})
		}
		renew("")
		p.wantCADependents(map[string]int{"node": 1})
		renewed := renew(api.CAConfirmation(p.c.CA()))
		p.wantCADependents(nil)

		_, err = p.admin.RetireCA(ctx, api.RetireCARequest{})
		p.ok(err)
		p.ok(other.c.Keys.RefreshKeys(ctx))
		_, err = oldClient.LinkCertificate(ctx, api.CertificateRequest{CSR: agent.csr(p)})
		p.wantProblem(err, api.CodeUnauthenticated)
		agent.useCertificate(p, renewed)
		p.ok(agent.c.SetLinkOwned(ctx, nil))
		if other.verifies(oldCA) || !other.verifies(p.c.CA()) {
			p.Error("the server still uses the retired CA")
		}
		must(p, p.newClient("", open().Trust).Version)
		if got := open().Trust.Learned; string(got) != string(p.c.CA()) || strings.Count(string(got), "BEGIN") != 1 {
			p.Errorf("the booter trusts:\n%s", got)
		}

		// A client can miss two whole rotations.
		must(p, p.admin.RotateCA)
		_, err = p.admin.RetireCA(ctx, api.RetireCARequest{Force: true})
		p.ok(err)
		var learned []byte
		late := p.newClient("", client.Trust{CA: oldCA, OnChange: func(ca []byte) { learned = ca }})
		for range 2 {
			if v := must(p, late.Version); v.CA != string(learned) {
				p.Errorf("learned:\n%s", learned)
			}
		}
	})
}

// The tls directory lets machines learn the CA that replaces one whose key is lost.
func TestLostCAIsRetiredLikeAnyOther(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	old := p.c.CA()
	cfg := p.stopped()
	p.ok(os.Remove(filepath.Join(p.dir, "master.key")))
	_, err := control.AdoptMasterKey(p.Context(), cfg)
	p.ok(err)
	p.start()
	p.login()
	var learned []byte
	must(p, p.newClient("", client.Trust{CA: old, OnChange: func(ca []byte) { learned = ca }}).Version)
	_, err = p.admin.RetireCA(p.Context(), api.RetireCARequest{})
	p.ok(err)
	if !p.verifies(learned) || p.verifies(old) {
		t.Error("want a server certificate from the new CA, which the client has learned")
	}
}
