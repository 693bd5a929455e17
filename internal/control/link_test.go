package control_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
)

// A testAgent is a node's agent with its own key pair and certificate.
type testAgent struct {
	node, uuid, key string
	private         *ecdsa.PrivateKey
	pair            tls.Certificate
	c               *client.Client
}

// newAgent sets up machine n as a node and gets a certificate for it.
func (p *testServer) newAgent(n int) *testAgent {
	p.Helper()
	m := p.newBareMachine(n)
	b := m.openBundle(m.startSetup().Epoch)
	p.ok(m.complete(b))
	h := &testAgent{uuid: m.uuid, key: b.APIKey}
	var err error
	h.private, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	p.ok(err)
	cert := must(p, func(ctx context.Context) (api.Certificate, error) {
		return p.anonymous.WithToken(h.key).LinkCertificate(ctx, api.CertificateRequest{CSR: h.csr(p)})
	})
	h.node = cert.NodeID
	h.useCertificate(p, cert)
	return h
}

func (h *testAgent) csr(p *testServer) string {
	p.Helper()
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, h.private)
	p.ok(err)
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: der}))
}

// useCertificate switches the client to cert.
func (h *testAgent) useCertificate(p *testServer, cert api.Certificate) {
	p.Helper()
	block, _ := pem.Decode([]byte(cert.Certificate))
	h.pair = tls.Certificate{Certificate: [][]byte{block.Bytes}, PrivateKey: h.private}
	var err error
	h.c, err = client.New(p.c.URL(), "", client.Trust{CA: p.c.CA(), Pair: &h.pair})
	p.ok(err)
	p.Cleanup(h.c.Close)
}

const planted = "a planted secret of a file"

func motdDeclaration(p *testServer, motd string) resource.Declaration {
	p.Helper()
	d, err := resource.Parse("test", []byte(`{"resources":[{"file":{"path":"/etc/motd","content":"`+motd+`"}},{"file":{"path":"/etc/key","content":"`+planted+`","secret":true}}]}`))
	p.ok(err)
	return d
}

func (p *testServer) declare(node, motd string) api.NodeDeclaration {
	p.Helper()
	return must(p, func(ctx context.Context) (api.NodeDeclaration, error) {
		return p.full.Declare(ctx, node, motdDeclaration(p, motd))
	})
}

func (h *testAgent) pollLink(p *testServer, generation int64) (api.LinkResponse, error) {
	return h.c.LinkNext(p.Context(), api.LinkPoll{CurrentGeneration: generation, Version: "1", Capability: api.Capability, BootID: "b"})
}

// TestLink exercises the link over mutual TLS, from the first key to revocation.
func TestLink(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		p.addSecrets(planted)
		a, b, c := p.newAgent(1), p.newAgent(2), p.newAgent(3)
		for i := range 3 { // while the agent is disconnected
			p.declare(a.node, string(rune('a'+i)))
		}
		n, err := a.pollLink(p, 0)
		p.ok(err)
		if n.Generation != 3 || n.Declaration == nil || n.Declaration.Resources[0].File.Content != "c" || n.Declaration.Resources[1].File.Content != planted {
			p.Fatalf("want the newest declaration, got %+v", n)
		}
		// A waiting poll receives its own node's declaration immediately, and no other
		// node's.
		got := make(chan api.LinkResponse, 1)
		go func() {
			n, err := a.pollLink(p, 3)
			if err != nil {
				p.Error(err)
			}
			got <- n
		}()
		p.auditHead()
		p.declare(b.node, "not for a")
		p.declare(a.node, "d")
		if n := <-got; n.Generation != 4 || n.Declaration == nil || n.Declaration.Resources[0].File.Content != "d" {
			p.Fatalf("waiting poll returned %+v", n)
		}
		nodes := must(p, func(ctx context.Context) ([]api.Node, error) { return api.All(ctx, p.admin.Nodes, api.NodeFilter{}) })
		for _, n := range nodes {
			if linked := n.Link != nil && n.Link.Linked; linked != (n.ID == a.node) {
				p.Errorf("node %s is linked: %v", n.ID, linked)
			}
			if n.Link != nil && (n.LastSeen == nil || n.LastSeen.Before(n.Link.LastLinked)) {
				p.Errorf("node %s was linked at %v and seen at %v", n.ID, n.Link.LastLinked, n.LastSeen)
			}
		}
		p.ok(b.c.SetLinkOwned(p.Context(), []resource.Owned{{Ref: "file:/etc/b", Origin: resource.OriginCreated, Since: p.clock()}}))
		if o, err := a.c.LinkOwned(p.Context()); err != nil || len(o) != 0 {
			p.Errorf("a's owned resources = %+v, %v", o, err)
		}
		p.declareChecks(b.node, "p1")
		p.ok(b.c.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Healthy: true, Since: p.clock()}}))
		for node, want := range map[string]string{a.node: "", b.node: "the agent has never connected"} {
			h := must(p, func(ctx context.Context) (api.NodeHealth, error) { return p.admin.NodeHealth(ctx, node) })
			if h.UnavailableReason != want || len(h.Placements) != map[bool]int{true: 1}[node == b.node] {
				p.Errorf("health of %s: %+v", node, h)
			}
		}
		// The link needs a certificate, and a certificate is valid only for the link.
		p.wantProblem(p.anonymous.WithToken(a.key).LinkReport(p.Context(), resource.Report{}), api.CodeForbidden)
		_, err = api.All(p.Context(), a.c.Nodes, api.NodeFilter{})
		p.wantProblem(err, api.CodeForbidden)
		p.checkForgedCertificate(a)
		// A revocation ends a waiting poll.
		ended := make(chan error, 1)
		go func() { _, err := a.pollLink(p, 4); ended <- err }()
		p.auditHead()
		began := time.Now()
		must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.TransitionRegistration(ctx, a.uuid, "disable")
		})
		p.wantProblem(<-ended, api.CodeUnauthenticated)
		p.Logf("poll ended after %v", time.Since(began).Round(time.Millisecond))
		must(p, func(ctx context.Context) (api.NodeDetail, error) {
			return p.admin.ExpungeNode(ctx, b.node, api.ExpungeRequest{Confirm: "SN-0002", Reason: "stolen"})
		})
		_, err = b.pollLink(p, 0)
		p.wantProblem(err, api.CodeGone)
		es := must(p, func(ctx context.Context) ([]api.AuditEntry, error) {
			return api.All(ctx, p.admin.Audit, api.AuditFilter{})
		})
		for _, e := range es {
			p.checkNoSecrets("the audit log", string(e.Detail))
		}
		p.checkNoSecrets("the log", p.log.String())
		p.checkExpiredCertificate(c)
	})
}

// checkForgedCertificate checks that a certificate with the same names from another CA
// is rejected.
func (p *testServer) checkForgedCertificate(a *testAgent) {
	p.Helper()
	ours, _ := pem.Decode(p.c.CA())
	like, err := x509.ParseCertificate(ours.Bytes)
	p.ok(err)
	like.PublicKey = nil // same name, different key
	real, err := x509.ParseCertificate(a.pair.Certificate[0])
	p.ok(err)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	p.ok(err)
	der, err := x509.CreateCertificate(rand.Reader, real, like, &a.private.PublicKey, key)
	p.ok(err)
	c, err := client.New(p.c.URL(), "", client.Trust{CA: p.c.CA(), Pair: &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: a.private}})
	p.ok(err)
	defer c.Close()
	_, err = c.LinkOwned(p.Context())
	p.wantProblem(err, api.CodeUnauthenticated)
}

// A waiting poll receives a command immediately. A delivered command is repeated only
// when the poll times out or has another update.
func TestLinkCommands(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		p.ok(h.c.SetLinkOwned(p.Context(), []resource.Owned{}))
		p.declare(h.node, "one")
		got := make(chan api.LinkResponse, 1)
		ask := func() {
			go func() {
				n, err := h.pollLink(p, 1)
				if err != nil {
					p.Error(err)
				}
				got <- n
			}()
		}
		ask()
		p.auditHead()
		must(p, func(ctx context.Context) (api.NodeCommand, error) {
			return p.full.SendCommand(ctx, h.node, api.CommandRekey)
		})
		if n := <-got; len(n.Commands) != 1 || n.Commands[0] != api.CommandRekey {
			p.Fatalf("waiting poll returned %+v", n)
		}
		ask()
		select {
		case n := <-got:
			p.Fatalf("a delivered command was repeated immediately: %+v", n)
		case <-time.After(100 * time.Millisecond):
		}
		p.declare(h.node, "two")
		if n := <-got; n.Declaration == nil || len(n.Commands) != 1 {
			p.Fatalf("with a declaration: %+v", n)
		}
		_, err := p.anonymous.SendCommand(p.Context(), h.node, api.CommandRetire)
		p.wantProblem(err, api.CodeUnauthenticated)
		_, err = h.c.SendCommand(p.Context(), h.node, api.CommandRetire)
		p.wantProblem(err, api.CodeForbidden)
		// A pending key may only request a certificate, which activates it.
		k, err := h.c.LinkKey(p.Context())
		p.ok(err)
		p.addSecrets(k.APIKey)
		next := p.anonymous.WithToken(k.APIKey)
		_, err = next.Heartbeat(p.Context(), api.Heartbeat{})
		p.wantProblem(err, api.CodeForbidden)
		_, err = h.c.LinkOwned(p.Context())
		p.ok(err)
		cert, err := next.LinkCertificate(p.Context(), api.CertificateRequest{CSR: h.csr(p)})
		p.ok(err)
		_, err = h.c.LinkOwned(p.Context())
		p.wantProblem(err, api.CodeUnauthenticated)
		_, err = p.anonymous.WithToken(h.key).LinkCertificate(p.Context(), api.CertificateRequest{CSR: h.csr(p)})
		p.wantProblem(err, api.CodeUnauthenticated)
		h.useCertificate(p, cert)
		_, err = h.c.LinkOwned(p.Context())
		p.ok(err)
		_, err = next.Heartbeat(p.Context(), api.Heartbeat{}) // the key is now active
		p.ok(err)
		p.checkNoSecrets("the log", p.log.String())
	})
}

// linkEvents returns the node's disconnected and reconnected audit actions.
func (p *testServer) linkEvents(node string) string {
	p.Helper()
	var all []string
	for _, e := range must(p, func(ctx context.Context) ([]api.AuditEntry, error) {
		return api.All(ctx, p.admin.Audit, api.AuditFilter{Subject: "node/" + node})
	}) {
		if e.Action == "disconnected" || e.Action == "reconnected" {
			all = append(all, e.Action)
		}
	}
	return strings.Join(all, " ")
}

// A silent node is reported as disconnected, and a busy one is not. After a control
// plane restart, agents get time to reconnect.
func TestLinkDisconnectEvents(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		poll := func() {
			t.Helper()
			a, err := h.c.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Busy: true})
			if err != nil || a.Generation != 0 || a.Declaration != nil {
				p.Fatalf("%+v, %v", a, err)
			}
			p.ok(p.c.Delivery.SaveLinks(p.Context()))
		}
		at := func(when string, linked bool, events string) {
			t.Helper()
			p.ok(p.c.Delivery.SaveLinks(p.Context()))
			d := must(p, func(ctx context.Context) (api.NodeDetail, error) { return p.admin.Node(ctx, h.node) })
			if got := p.linkEvents(h.node); d.Link == nil || d.Link.Linked != linked || got != events {
				p.Errorf("%s: %+v, events %q, want linked %v and %q", when, d.Link, got, linked, events)
			}
		}
		p.declare(h.node, "not for a busy agent")
		poll()
		for range 20 { // a twenty-minute apply
			p.advance(time.Minute)
			poll()
		}
		at("busy", true, "")
		p.advance(time.Minute)
		at("between two polls", true, "")
		p.advance(2 * time.Minute)
		at("silent", false, "")
		p.advance(3 * time.Minute)
		at("silent for six minutes", false, "disconnected")
		p.advance(20 * time.Second)
		poll()
		at("polling again", true, "disconnected reconnected")
		// The control plane is down for an hour, so no agent can connect.
		p.ok(p.c.Close())
		p.advance(time.Hour)
		p.start()
		p.login()
		at("after a restart", false, "disconnected reconnected")
		p.advance(time.Minute)
		at("within the grace period", false, "disconnected reconnected")
		h.redial(p)
		poll()
		p.advance(90 * time.Second)
		at("reconnected in time", true, "disconnected reconnected")
	})
}

// redial connects to a restarted control plane.
func (h *testAgent) redial(p *testServer) {
	p.Helper()
	var err error
	h.c, err = client.New(p.c.URL(), "", client.Trust{CA: p.c.CA(), Pair: &h.pair})
	p.ok(err)
	p.Cleanup(h.c.Close)
}

// TestLinkEdgeCases covers duplicate and reordered reports, mismatched credentials and
// expired certificates.
func TestLinkEdgeCases(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		a, b := p.newAgent(1), p.newAgent(2)
		report := func(generation int64, after time.Duration, o resource.Outcome) resource.Report {
			at := p.clock().Add(after)
			return resource.Report{Generation: generation, Trigger: "timer", Started: at, Finished: at, Version: "1", Outcome: o}
		}
		newest := func() resource.Report {
			return must(p, func(ctx context.Context) (api.NodeReport, error) { return p.admin.NodeReport(ctx, a.node) }).Report
		}
		p.declare(a.node, "one")
		p.declare(a.node, "two")
		one, two := report(1, 0, resource.OutcomeFailed), report(2, time.Minute, resource.OutcomeOK)
		for _, r := range []resource.Report{one, one, two, one, two} { // duplicated and reordered
			p.ok(a.c.LinkReport(p.Context(), r))
		}
		if r := newest(); r.Generation != 2 || r.Outcome != resource.OutcomeOK {
			p.Errorf("stored report = %+v", r)
		}
		// Action resources may not be sent over the link.
		action, err := resource.Parse("test", []byte(`{"resources":[{"action":{"name":"x","command":["/bin/true"]}}]}`))
		p.ok(err)
		_, err = p.full.Declare(p.Context(), a.node, action)
		p.wantProblem(err, api.CodeInvalid)
		// A certificate request for a key that the sender does not hold.
		block, _ := pem.Decode([]byte(a.csr(p)))
		other, _ := pem.Decode([]byte(b.csr(p)))
		mixed := append([]byte(nil), block.Bytes...)
		copy(mixed[len(mixed)-20:], other.Bytes[len(other.Bytes)-20:])
		_, err = a.c.LinkCertificate(p.Context(), api.CertificateRequest{CSR: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: mixed}))})
		p.wantProblem(err, api.CodeInvalid)
		// Agent a's certificate with agent b's private key fails the handshake.
		stolen, err := client.New(p.c.URL(), "", client.Trust{CA: p.c.CA(), Pair: &tls.Certificate{Certificate: a.pair.Certificate, PrivateKey: b.private}})
		p.ok(err)
		defer stolen.Close()
		if _, err := stolen.LinkOwned(p.Context()); err == nil {
			p.Error("a's certificate was accepted with b's key")
		}
		// With both a's certificate and b's API key, a call that accepts the key acts
		// as b.
		mixedUp := a.c.WithToken(b.key)
		_, err = mixedUp.LinkOwned(p.Context())
		p.ok(err) // this call uses only the certificate
		cert, err := mixedUp.LinkCertificate(p.Context(), api.CertificateRequest{CSR: b.csr(p)})
		p.ok(err)
		if cert.NodeID != b.node {
			p.Errorf("b's key got a certificate for %s", cert.NodeID)
		}
		// A machine that was off for three months.
		p.advance(90 * 24 * time.Hour)
		_, err = a.c.LinkOwned(p.Context())
		p.wantProblem(err, api.CodeForbidden)
		cert, err = a.c.LinkCertificate(p.Context(), api.CertificateRequest{CSR: a.csr(p)})
		p.ok(err)
		a.useCertificate(p, cert)
		_, err = a.c.LinkOwned(p.Context())
		p.ok(err)
	})
}

// checkExpiredCertificate checks that an expired certificate can only request a new
// one.
func (p *testServer) checkExpiredCertificate(h *testAgent) {
	p.Helper()
	p.advance(api.CertificateTTL + time.Hour)
	_, err := h.c.LinkOwned(p.Context())
	p.wantProblem(err, api.CodeForbidden)
	cert := must(p, func(ctx context.Context) (api.Certificate, error) {
		return h.c.LinkCertificate(ctx, api.CertificateRequest{CSR: h.csr(p)})
	})
	h.useCertificate(p, cert)
	_, err = h.c.LinkOwned(p.Context())
	p.ok(err)
}

// An agent below the minimum capability gets nothing, and does not count as connected.
func TestPollRefusesAgentBelowMinimumCapability(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		p.declare(h.node, "one")
		for _, busy := range []bool{false, true} {
			_, err := h.c.LinkNext(p.Context(), api.LinkPoll{Version: "0.9", Capability: api.MinCapability - 1, BootID: "b", Busy: busy})
			want := fmt.Sprintf("needs at least %d; install a newer muster-host", api.MinCapability)
			if got := p.wantProblem(err, api.CodeConflict); !strings.Contains(got.Error(), want) {
				p.Errorf("got %q, want %q", got, want)
			}
		}
		if n := must(p, func(ctx context.Context) (api.NodeDetail, error) { return p.admin.Node(ctx, h.node) }); n.Link != nil {
			p.Errorf("the refused agent has the link %+v", n.Link)
		}
		if a, err := h.pollLink(p, 0); err != nil || a.Declaration == nil {
			p.Errorf("after the update: %+v, %v", a, err)
		}
	})
}

// An agent needs no second connection for its inventory.
func TestRefreshWithCertificate(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		a := p.newAgent(1)
		r, err := a.c.Refresh(p.Context(), api.RefreshRequest{Hostname: "renamed"})
		if p.ok(err); r.NodeID != a.node || r.Pending(api.SourceHostname) != "renamed" {
			p.Errorf("refreshed node %s with the warnings %v; want %s and a new hostname", r.NodeID, r.Warnings, a.node)
		}
	})
}
