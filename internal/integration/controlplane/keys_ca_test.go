package controlplane_test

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
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/proto/enrolltoken"
)

// verifies reports whether a TLS client that knows nothing of muster accepts the server.
func verifies(p *Server, ca []byte) bool {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	conn, err := tls.Dial("tcp", p.Control.Addr().String(), &tls.Config{RootCAs: roots})
	if err == nil {
		conn.Close()
	}
	return err == nil
}

func newClient(p *Server, token string, t client.Trust) *client.Client {
	p.Helper()
	c, err := client.New(p.Control.URL(), token, t)
	p.OK(err)
	p.Cleanup(c.Close)
	return c
}

func wantCADependents(p *Server, want map[string]int) {
	p.Helper()
	if got := MustCall(p, p.Admin.CAStatus); !maps.Equal(got.DependentCounts, want) {
		p.Errorf("dependents: %+v, want %v", got.Dependents, want)
	}
}

func TestCARotation(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		agent, oldCA, oldFingerprint := p.NewAgent(1), p.Control.CA(), p.Control.Fingerprint()
		oldClient := agent.Client
		issue := func(ctx context.Context) (api.IssuedEnrollmentToken, error) {
			return p.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
		}
		token := MustCall(p, issue)
		p.OK(p.Booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", Staged: []string{}}))
		other := p // where the old certificate is cached
		if p.StoreURL != "" {
			other = p.Replica()
			oldClient = newClient(other, "", client.Trust{CA: oldCA, Pair: new(agent.Pair)})
		}

		_, err := p.Admin.RetireCA(ctx, api.RetireCARequest{Force: true})
		p.WantProblem(err, api.CodeConflict)
		_, err = p.Full.RotateCA(ctx)
		p.WantProblem(err, api.CodeForbidden)
		newest := MustCall(p, p.Admin.RotateCA).Versions[1]
		_, err = p.Admin.RotateCA(ctx)
		p.WantProblem(err, api.CodeConflict)
		wantCADependents(p, map[string]int{"node": 1, "booter": 1, "token": 1})
		_, err = p.Admin.RetireCA(ctx, api.RetireCARequest{})
		p.WantProblem(err, api.CodeConflict)
		if !verifies(p, oldCA) {
			p.Error("a client with only the old CA is cut off during the rotation")
		}

		p.Advance(time.Second)
		decoded, err := enrolltoken.Decode(MustCall(p, issue).Token)
		p.OK(err)
		if got := hex.EncodeToString(decoded.Fingerprint); got != newest.Fingerprint {
			p.Errorf("a new token names %s, want %s", got, newest.Fingerprint)
		}
		MustCall(p, newClient(p, "", client.Trust{Fingerprint: newest.Fingerprint}).Version)
		p.OK(p.Admin.RevokeEnrollmentToken(ctx, token.ID))

		// A booter that pins the old fingerprint learns both CAs, and has them after a restart.
		path := filepath.Join(p.TempDir(), "ca.json")
		open := func() *clientfile.CA {
			return clientfile.OpenCA(path, client.Trust{Fingerprint: oldFingerprint}, func(err error) { p.Error(err) })
		}
		MustCall(p, newClient(p, "", open().Trust).Version)
		p.OK(p.Booter.ReportBooter(ctx, api.BooterStatus{Booter: "b1", Staged: []string{}, CA: open().Confirmation()}))

		// An agent renews its certificate without saving the new CA.
		renew := func(confirmation string) api.Certificate {
			return MustCall(p, func(ctx context.Context) (api.Certificate, error) {
				return oldClient.LinkCertificate(ctx, api.CertificateRequest{CSR: agent.CSR(p), CA: confirmation})
			})
		}
		renew("")
		wantCADependents(p, map[string]int{"node": 1})
		renewed := renew(api.CAConfirmation(p.Control.CA()))
		wantCADependents(p, nil)

		_, err = p.Admin.RetireCA(ctx, api.RetireCARequest{})
		p.OK(err)
		p.OK(other.Control.Keys.RefreshKeys(ctx))
		_, err = oldClient.LinkCertificate(ctx, api.CertificateRequest{CSR: agent.CSR(p)})
		p.WantProblem(err, api.CodeUnauthenticated)
		agent.UseCertificate(p, renewed)
		p.OK(agent.Client.SetLinkOwned(ctx, nil))
		if verifies(other, oldCA) || !verifies(other, p.Control.CA()) {
			p.Error("the server still uses the retired CA")
		}
		MustCall(p, newClient(p, "", open().Trust).Version)
		if got := open().Trust.Learned; string(got) != string(p.Control.CA()) || strings.Count(string(got), "BEGIN") != 1 {
			p.Errorf("the booter trusts:\n%s", got)
		}

		// A client can miss two whole rotations.
		MustCall(p, p.Admin.RotateCA)
		_, err = p.Admin.RetireCA(ctx, api.RetireCARequest{Force: true})
		p.OK(err)
		var learned []byte
		late := newClient(p, "", client.Trust{CA: oldCA, OnChange: func(ca []byte) { learned = ca }})
		for range 2 {
			if v := MustCall(p, late.Version); v.CA != string(learned) {
				p.Errorf("learned:\n%s", learned)
			}
		}
	})
}

// The tls directory lets machines learn the CA that replaces one whose key is lost.
func TestLostCAIsRetiredLikeAnyOther(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	old := p.Control.CA()
	cfg := p.Stopped()
	p.OK(os.Remove(filepath.Join(p.Dir, "master.key")))
	_, err := control.AdoptMasterKey(p.Context(), cfg)
	p.OK(err)
	p.Start()
	p.Login()
	var learned []byte
	MustCall(p, newClient(p, "", client.Trust{CA: old, OnChange: func(ca []byte) { learned = ca }}).Version)
	_, err = p.Admin.RetireCA(p.Context(), api.RetireCARequest{})
	p.OK(err)
	if !verifies(p, learned) || verifies(p, old) {
		t.Error("want a server certificate from the new CA, which the client has learned")
	}
}
