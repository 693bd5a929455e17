package workloads_test

import (
	"crypto/x509"
	"encoding/pem"
	"slices"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
)

func TestModuleCertificates(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		ctx, server, expunged, disabled, replaced := p.Context(), p.NewAgent(1), p.NewAgent(2), p.NewAgent(3), p.NewAgent(4)
		for i, h := range []*Agent{server, expunged, disabled, replaced} { // the planner needs an inventory
			machine := p.NewBareMachine(i + 1)
			p.OK(ErrorOf(h.Client.Refresh(ctx, api.RefreshRequest{Sysinfo: machine.Sysinfo(), Disks: machine.Disks})))
		}
		m := MotdModule("x")
		m.Base = true // the nodes are not in service yet
		p.OK(ErrorOf(p.Admin.AddModule(ctx, api.AddModuleRequest{Module: m})))
		placements := map[string]string{} // by node
		testbed.WaitFor(p, "the module is placed", func() bool {
			p.OK(ErrorOf(p.Admin.Rollout(ctx, m.Name))) // plans
			b, _ := p.Admin.Blueprint(ctx, "target")
			for _, n := range b.Blueprint.Nodes {
				for _, placed := range n.Placements {
					placements[n.ID] = placed.ID
				}
			}
			return len(placements) == 4
		})
		request := func(h *Agent, module, placement, crl string) (api.ModuleCertificate, error) {
			return h.Client.LinkModuleCertificate(ctx, api.ModuleCertificateRequest{Module: module, Placement: placement, CSR: h.CSR(p), CRL: crl})
		}
		der := func(text string) []byte { block, _ := pem.Decode([]byte(text)); return block.Bytes }
		p.WantProblem(ErrorOf(request(server, "other", placements[server.Node], "")), api.CodeForbidden)
		p.WantProblem(ErrorOf(request(server, m.Name, placements[expunged.Node], "")), api.CodeForbidden)
		issued := map[*Agent]*x509.Certificate{}
		for _, h := range []*Agent{server, expunged, disabled, replaced} {
			c, err := request(h, m.Name, placements[h.Node], "")
			p.OK(err)
			issued[h], err = x509.ParseCertificate(der(c.Chain))
			p.OK(err)
			impostor := *h
			impostor.UseCertificate(p, api.Certificate{Certificate: c.Chain})
			if ErrorOf(impostor.Client.LinkNext(ctx, skipping())) == nil {
				p.Error("the control plane accepts a module's certificate")
			}
		}
		crl := ""
		wantRevoked := func(want ...*Agent) {
			p.Helper()
			c, err := request(server, m.Name, placements[server.Node], crl)
			p.OK(err)
			list, err := x509.ParseRevocationList(der(c.CRL))
			p.OK(err)
			for h, cert := range issued {
				got := slices.ContainsFunc(list.RevokedCertificateEntries, func(e x509.RevocationListEntry) bool { return e.SerialNumber.Cmp(cert.SerialNumber) == 0 })
				if got != slices.Contains(want, h) {
					p.Errorf("the certificate of %s is revoked: %v", h.UUID, got)
				}
			}
			crl = c.CRL
		}
		wantRevoked()
		var restore func()
		p.WhileStopped(func() { restore = p.CopyDatabase() }, server)
		p.OK(ErrorOf(p.Admin.ExpungeNode(ctx, expunged.Node, api.ExpungeRequest{Confirm: expunged.UUID, Reason: "test"})))
		p.OK(ErrorOf(p.Admin.TransitionRegistration(ctx, disabled.UUID, lifecycle.Disable)))
		successor := p.TakeOver(replaced, 5)
		c, err := request(successor, m.Name, placements[replaced.Node], "")
		p.OK(err)
		issued[successor], err = x509.ParseCertificate(der(c.Chain))
		p.OK(err)
		wantRevoked(expunged, disabled, replaced)

		// A restore repeats the takeover's revocation, and disables the node that has lost its new machine.
		p.WhileStopped(restore, server)
		p.OK(p.Admin.ResumeFromRecovery(ctx))
		wantRevoked(expunged, disabled, replaced, successor)

		// Only the server's own list still knows of the expunge and the takeover.
		p.WhileStopped(func() { restore(); p.ForgetHistory(); p.EnterRecovery() }, server)
		p.WantProblem(ErrorOf(request(server, m.Name, placements[server.Node], crl)), api.CodeUnavailable)
		p.OK(p.Admin.ResumeFromRecovery(ctx))
		wantRevoked(expunged, replaced)
	})
}
