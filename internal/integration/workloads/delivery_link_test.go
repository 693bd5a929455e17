package workloads_test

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
	. "muster.internal/internal/control/controltest"
)

// TestLink exercises the link over mutual TLS, from the first key to revocation.
func TestLink(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		p.AddSecrets(PlantedSecret)
		a, b, c := p.NewAgent(1), p.NewAgent(2), p.NewAgent(3)
		for i := range 3 { // while the agent is disconnected
			p.Declare(a.Node, string(rune('a'+i)))
		}
		n, err := a.PollLink(p, 0)
		p.OK(err)
		if n.Generation != 3 || n.Declaration == nil || n.Declaration.Resources[0].File.Content != "c" || n.Declaration.Resources[1].File.Content != PlantedSecret {
			p.Fatalf("want the newest declaration, got %+v", n)
		}
		// A waiting poll receives its own node's declaration immediately, and no other
		// node's.
		got := make(chan api.LinkResponse, 1)
		go func() {
			n, err := a.PollLink(p, 3)
			if err != nil {
				p.Error(err)
			}
			got <- n
		}()
		p.AuditHead()
		p.Declare(b.Node, "not for a")
		p.Declare(a.Node, "d")
		if n := <-got; n.Generation != 4 || n.Declaration == nil || n.Declaration.Resources[0].File.Content != "d" {
			p.Fatalf("waiting poll returned %+v", n)
		}
		nodes := MustCall(p, func(ctx context.Context) ([]api.Node, error) { return api.All(ctx, p.Admin.Nodes, api.NodeFilter{}) })
		for _, n := range nodes {
			if linked := n.Link != nil && n.Link.Linked; linked != (n.ID == a.Node) {
				p.Errorf("node %s is linked: %v", n.ID, linked)
			}
			if n.Link != nil && (n.LastSeen == nil || n.LastSeen.Before(n.Link.LastLinked)) {
				p.Errorf("node %s was linked at %v and seen at %v", n.ID, n.Link.LastLinked, n.LastSeen)
			}
		}
		p.OK(b.Client.SetLinkOwned(p.Context(), []resource.Owned{{Ref: "file:/etc/b", Origin: resource.OriginCreated, Since: p.Clock()}}))
		if o, err := a.Client.LinkOwned(p.Context()); err != nil || len(o) != 0 {
			p.Errorf("a's owned resources = %+v, %v", o, err)
		}
		declareChecks(p, b.Node, "p1")
		p.OK(b.Client.SetLinkHealth(p.Context(), []api.PlacementHealth{{ID: "p1", Healthy: true, Since: p.Clock()}}))
		for node, want := range map[string]string{a.Node: "", b.Node: "the agent has never connected"} {
			h := MustCall(p, func(ctx context.Context) (api.NodeHealth, error) { return p.Admin.NodeHealth(ctx, node) })
			if h.UnavailableReason != want || len(h.Placements) != map[bool]int{true: 1}[node == b.Node] {
				p.Errorf("health of %s: %+v", node, h)
			}
		}
		// The link needs a certificate, and a certificate is valid only for the link.
		p.WantProblem(p.Anonymous.WithToken(a.Key).LinkReport(p.Context(), resource.Report{}), api.CodeForbidden)
		_, err = api.All(p.Context(), a.Client.Nodes, api.NodeFilter{})
		p.WantProblem(err, api.CodeForbidden)
		checkForgedCertificate(p, a)
		// A revocation ends a waiting poll.
		ended := make(chan error, 1)
		go func() { _, err := a.PollLink(p, 4); ended <- err }()
		p.AuditHead()
		began := time.Now()
		MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.TransitionRegistration(ctx, a.UUID, "disable")
		})
		p.WantProblem(<-ended, api.CodeUnauthenticated)
		p.Logf("poll ended after %v", time.Since(began).Round(time.Millisecond))
		MustCall(p, func(ctx context.Context) (api.NodeDetail, error) {
			return p.Admin.ExpungeNode(ctx, b.Node, api.ExpungeRequest{Confirm: "SN-0002", Reason: "stolen"})
		})
		_, err = b.PollLink(p, 0)
		p.WantProblem(err, api.CodeGone)
		es := MustCall(p, func(ctx context.Context) ([]api.AuditEntry, error) {
			return api.All(ctx, p.Admin.Audit, api.AuditFilter{})
		})
		for _, e := range es {
			p.CheckNoSecrets("the audit log", string(e.Detail))
		}
		p.CheckNoSecrets("the log", p.Logged.String())
		checkExpiredCertificate(p, c)
	})
}

// checkForgedCertificate checks that a certificate with the same names from another CA
// is rejected.
func checkForgedCertificate(p *Server, a *Agent) {
	p.Helper()
	ours, _ := pem.Decode(p.Control.CA())
	like, err := x509.ParseCertificate(ours.Bytes)
	p.OK(err)
	like.PublicKey = nil // same name, different key
	real, err := x509.ParseCertificate(a.Pair.Certificate[0])
	p.OK(err)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	p.OK(err)
	der, err := x509.CreateCertificate(rand.Reader, real, like, &a.Private.PublicKey, key)
	p.OK(err)
	c, err := client.New(p.Control.URL(), "", client.Trust{CA: p.Control.CA(), Pair: &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: a.Private}})
	p.OK(err)
	defer c.Close()
	_, err = c.LinkOwned(p.Context())
	p.WantProblem(err, api.CodeUnauthenticated)
}

// A waiting poll receives a command immediately. A delivered command is repeated only
// when the poll times out or has another update.
func TestLinkCommands(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		p.OK(h.Client.SetLinkOwned(p.Context(), []resource.Owned{}))
		p.Declare(h.Node, "one")
		got := make(chan api.LinkResponse, 1)
		ask := func() {
			go func() {
				n, err := h.PollLink(p, 1)
				if err != nil {
					p.Error(err)
				}
				got <- n
			}()
		}
		ask()
		p.AuditHead()
		MustCall(p, func(ctx context.Context) (api.NodeCommand, error) {
			return p.Full.SendCommand(ctx, h.Node, api.CommandRekey)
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
		p.Declare(h.Node, "two")
		if n := <-got; n.Declaration == nil || len(n.Commands) != 1 {
			p.Fatalf("with a declaration: %+v", n)
		}
		_, err := p.Anonymous.SendCommand(p.Context(), h.Node, api.CommandRetire)
		p.WantProblem(err, api.CodeUnauthenticated)
		_, err = h.Client.SendCommand(p.Context(), h.Node, api.CommandRetire)
		p.WantProblem(err, api.CodeForbidden)
		// A pending key may only request a certificate, which activates it.
		k, err := h.Client.LinkKey(p.Context())
		p.OK(err)
		p.AddSecrets(k.APIKey)
		next := p.Anonymous.WithToken(k.APIKey)
		_, err = next.Heartbeat(p.Context(), api.Heartbeat{})
		p.WantProblem(err, api.CodeForbidden)
		_, err = h.Client.LinkOwned(p.Context())
		p.OK(err)
		cert, err := next.LinkCertificate(p.Context(), api.CertificateRequest{CSR: h.CSR(p)})
		p.OK(err)
		_, err = h.Client.LinkOwned(p.Context())
		p.WantProblem(err, api.CodeUnauthenticated)
		_, err = p.Anonymous.WithToken(h.Key).LinkCertificate(p.Context(), api.CertificateRequest{CSR: h.CSR(p)})
		p.WantProblem(err, api.CodeUnauthenticated)
		h.UseCertificate(p, cert)
		_, err = h.Client.LinkOwned(p.Context())
		p.OK(err)
		_, err = next.Heartbeat(p.Context(), api.Heartbeat{}) // the key is now active
		p.OK(err)
		p.CheckNoSecrets("the log", p.Logged.String())
	})
}

// linkEvents returns the node's disconnected and reconnected audit actions.
func linkEvents(p *Server, node string) string {
	p.Helper()
	var all []string
	for _, e := range MustCall(p, func(ctx context.Context) ([]api.AuditEntry, error) {
		return api.All(ctx, p.Admin.Audit, api.AuditFilter{Subject: "node/" + node})
	}) {
		if e.Action == "outage_began" || e.Action == "outage_ended" {
			all = append(all, e.Action)
		}
	}
	return strings.Join(all, " ")
}

// A silent node is reported as disconnected, and a busy one is not. After a control
// plane restart, agents get time to reconnect.
func TestLinkDisconnectEvents(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		poll := func() {
			t.Helper()
			a, err := h.Client.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Busy: true})
			if err != nil || a.Generation != 0 || a.Declaration != nil {
				p.Fatalf("%+v, %v", a, err)
			}
			p.OK(p.Control.Delivery.SaveLinks(p.Context()))
		}
		at := func(when string, linked bool, events string) {
			t.Helper()
			p.OK(p.Control.Delivery.SaveLinks(p.Context()))
			d := MustCall(p, func(ctx context.Context) (api.NodeDetail, error) { return p.Admin.Node(ctx, h.Node) })
			if got := linkEvents(p, h.Node); d.Link == nil || d.Link.Linked != linked || got != events {
				p.Errorf("%s: %+v, events %q, want linked %v and %q", when, d.Link, got, linked, events)
			}
		}
		p.Declare(h.Node, "not for a busy agent")
		poll()
		for range 20 { // a twenty-minute apply
			p.Advance(time.Minute)
			poll()
		}
		at("busy", true, "")
		p.Advance(time.Minute)
		at("between two polls", true, "")
		p.Advance(2 * time.Minute)
		at("silent", false, "")
		p.Advance(3 * time.Minute)
		at("silent for six minutes", false, "outage_began")
		p.Advance(20 * time.Second)
		poll()
		at("polling again", true, "outage_began outage_ended")
		// The control plane is down for an hour, so no agent can connect.
		p.OK(p.Control.Close())
		p.Advance(time.Hour)
		p.Start()
		p.Login()
		at("after a restart", false, "outage_began outage_ended")
		p.Advance(time.Minute)
		at("within the grace period", false, "outage_began outage_ended")
		redial(h, p)
		poll()
		p.Advance(90 * time.Second)
		at("reconnected in time", true, "outage_began outage_ended")
	})
}

// redial connects to a restarted control plane.
func redial(h *Agent, p *Server) {
	p.Helper()
	var err error
	h.Client, err = client.New(p.Control.URL(), "", client.Trust{CA: p.Control.CA(), Pair: &h.Pair})
	p.OK(err)
	p.Cleanup(h.Client.Close)
}

// TestLinkEdgeCases covers duplicate and reordered reports, mismatched credentials and
// expired certificates.
func TestLinkEdgeCases(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		a, b := p.NewAgent(1), p.NewAgent(2)
		report := func(generation int64, after time.Duration, o resource.Outcome) resource.Report {
			at := p.Clock().Add(after)
			return resource.Report{Generation: generation, Trigger: "timer", Started: at, Finished: at, Version: "1", Outcome: o}
		}
		newest := func() resource.Report {
			return MustCall(p, func(ctx context.Context) (api.NodeReport, error) { return p.Admin.NodeReport(ctx, a.Node) }).Report
		}
		p.Declare(a.Node, "one")
		p.Declare(a.Node, "two")
		one, two := report(1, 0, resource.OutcomeFailed), report(2, time.Minute, resource.OutcomeOK)
		for _, r := range []resource.Report{one, one, two, one, two} { // duplicated and reordered
			p.OK(a.Client.LinkReport(p.Context(), r))
		}
		if r := newest(); r.Generation != 2 || r.Outcome != resource.OutcomeOK {
			p.Errorf("stored report = %+v", r)
		}
		// Action resources may not be sent over the link.
		action, err := resource.Parse("test", []byte(`{"resources":[{"action":{"name":"x","command":["/bin/true"]}}]}`))
		p.OK(err)
		_, err = p.Full.Declare(p.Context(), a.Node, action)
		p.WantProblem(err, api.CodeInvalid)
		// A certificate request for a key that the sender does not hold.
		block, _ := pem.Decode([]byte(a.CSR(p)))
		other, _ := pem.Decode([]byte(b.CSR(p)))
		mixed := append([]byte(nil), block.Bytes...)
		copy(mixed[len(mixed)-20:], other.Bytes[len(other.Bytes)-20:])
		_, err = a.Client.LinkCertificate(p.Context(), api.CertificateRequest{CSR: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: mixed}))})
		p.WantProblem(err, api.CodeInvalid)
		// Agent a's certificate with agent b's private key fails the handshake.
		stolen, err := client.New(p.Control.URL(), "", client.Trust{CA: p.Control.CA(), Pair: &tls.Certificate{Certificate: a.Pair.Certificate, PrivateKey: b.Private}})
		p.OK(err)
		defer stolen.Close()
		if _, err := stolen.LinkOwned(p.Context()); err == nil {
			p.Error("a's certificate was accepted with b's key")
		}
		// With both a's certificate and b's API key, a call that accepts the key acts
		// as b.
		mixedUp := a.Client.WithToken(b.Key)
		_, err = mixedUp.LinkOwned(p.Context())
		p.OK(err) // this call uses only the certificate
		cert, err := mixedUp.LinkCertificate(p.Context(), api.CertificateRequest{CSR: b.CSR(p)})
		p.OK(err)
		if cert.NodeID != b.Node {
			p.Errorf("b's key got a certificate for %s", cert.NodeID)
		}
		// A machine that was off for three months.
		p.Advance(90 * 24 * time.Hour)
		_, err = a.Client.LinkOwned(p.Context())
		p.WantProblem(err, api.CodeForbidden)
		cert, err = a.Client.LinkCertificate(p.Context(), api.CertificateRequest{CSR: a.CSR(p)})
		p.OK(err)
		a.UseCertificate(p, cert)
		_, err = a.Client.LinkOwned(p.Context())
		p.OK(err)
	})
}

// checkExpiredCertificate checks that an expired certificate can only request a new
// one.
func checkExpiredCertificate(p *Server, h *Agent) {
	p.Helper()
	p.Advance(api.CertificateTTL + time.Hour)
	_, err := h.Client.LinkOwned(p.Context())
	p.WantProblem(err, api.CodeForbidden)
	cert := MustCall(p, func(ctx context.Context) (api.Certificate, error) {
		return h.Client.LinkCertificate(ctx, api.CertificateRequest{CSR: h.CSR(p)})
	})
	h.UseCertificate(p, cert)
	_, err = h.Client.LinkOwned(p.Context())
	p.OK(err)
}

// An agent below the minimum capability gets nothing, and does not count as connected.
func TestPollRefusesAgentBelowMinimumCapability(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		p.Declare(h.Node, "one")
		for _, busy := range []bool{false, true} {
			_, err := h.Client.LinkNext(p.Context(), api.LinkPoll{Version: "0.9", Capability: api.MinCapability - 1, BootID: "b", Busy: busy})
			want := fmt.Sprintf("needs at least %d; install a newer muster-host", api.MinCapability)
			if got := p.WantProblem(err, api.CodeConflict); !strings.Contains(got.Error(), want) {
				p.Errorf("got %q, want %q", got, want)
			}
		}
		if n := MustCall(p, func(ctx context.Context) (api.NodeDetail, error) { return p.Admin.Node(ctx, h.Node) }); n.Link != nil {
			p.Errorf("the refused agent has the link %+v", n.Link)
		}
		if a, err := h.PollLink(p, 0); err != nil || a.Declaration == nil {
			p.Errorf("after the update: %+v, %v", a, err)
		}
	})
}

// An agent needs no second connection for its inventory.
func TestRefreshWithCertificate(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		a := p.NewAgent(1)
		r, err := a.Client.Refresh(p.Context(), api.RefreshRequest{Hostname: "renamed"})
		if p.OK(err); r.NodeID != a.Node || r.Pending(api.SourceHostname) != "renamed" {
			p.Errorf("refreshed node %s with the warnings %v; want %s and a new hostname", r.NodeID, r.Warnings, a.Node)
		}
	})
}
