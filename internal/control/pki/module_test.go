package pki

import (
	"crypto/x509"
	"encoding/pem"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/credential"
)

func issueForModule(t *testing.T, a *Authority, module string, s ModuleSubject) api.ModuleCertificate {
	t.Helper()
	id, _ := credential.NewIdentity()
	csr, _ := id.Request()
	ca, err := a.ForModule(module)
	if err != nil {
		t.Fatal(err)
	}
	out, err := ca.Issue(csr, s)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func TestModuleCertificatesAreTrustedOnlyByTheirModule(t *testing.T) {
	now := time.Now()
	first, second := newCA(t, 1, now), newCA(t, 2, now)
	open := func(cas ...CA) *Authority {
		a, err := OpenAuthority(t.TempDir(), nil, cas, time.Now, time.Now)
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	server := ModuleSubject{Holder: Holder{NodeID: "n"}, Module: "db", Address: "192.0.2.1", Serves: true}
	a := open(first)
	old := issueForModule(t, a, "db", server)
	if replica := issueForModule(t, open(first), "db", server); replica.CA != old.CA {
		t.Error("two replicas derive different CA certificates")
	}
	client := issueForModule(t, a, "db", ModuleSubject{Holder: Holder{NodeID: "n"}, Module: "app", Address: "192.0.2.1"})
	rotating := issueForModule(t, open(first, second), "db", server)
	first.Retired = true
	rotated := issueForModule(t, open(first, second), "db", server)
	const asServer, asClient = x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth
	for _, c := range []struct {
		name, chain, trusted string
		usage                x509.ExtKeyUsage
		want                 bool
	}{
		{"server", old.Chain, old.CA, asServer, true},
		{"client", client.Chain, old.CA, asClient, true},
		{"client as a server", client.Chain, old.CA, asServer, false},
		{"another module", old.Chain, issueForModule(t, a, "queue", server).CA, asClient, false},
		{"to the control plane", old.Chain, string(a.PEM()), asClient, false},
		{"as the control plane", old.Chain, string(a.PEM()), asServer, false},
		{"new certificate, old CA", rotated.Chain, old.CA, asServer, true},
		{"old certificate during a rotation", old.Chain, rotating.CA, asServer, true},
		{"old certificate after a rotation", old.Chain, rotated.CA, asServer, false},
	} {
		block, rest := pem.Decode([]byte(c.chain))
		leaf, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			t.Fatal(err)
		}
		o := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{c.usage}}
		o.Roots.AppendCertsFromPEM([]byte(c.trusted))
		o.Intermediates.AppendCertsFromPEM(rest)
		if _, err := leaf.Verify(o); (err == nil) != c.want {
			t.Errorf("%s: got %v, want success to be %v", c.name, err, c.want)
		}
	}
}

func TestEarlierRevocationsNeedTheSignatureAndExpire(t *testing.T) {
	now := time.Now()
	a := openAuthority(t, t.TempDir(), now)
	db, _ := a.ForModule("db")
	other, _ := a.ForModule("queue")
	list, err := db.RevocationList([]Revocation{
		{Holder{"gone", 0}, now, false}, {Holder{"disabled", 0}, now, true}, {Holder{"long gone", 0}, now.Add(-RevocationTTL - time.Hour), false},
	}, "")
	if err != nil {
		t.Fatal(err)
	}
	if kept := db.lastingEntries(list); len(kept) != 1 || kept[0].SerialNumber.Cmp(Holder{"gone", 0}.serial()) != 0 {
		t.Errorf("kept %+v, want only the node that has recently gone", kept)
	}
	if kept := other.lastingEntries(list); len(kept) > 0 {
		t.Errorf("another module kept %+v", kept)
	}
}
