package workloads_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/proto/overlaykey"
)

// An overlayPeer is an agent that keeps a declaration and a copy of the peers.
type overlayPeer struct {
	*Agent
	declaration resource.Declaration
	peers       shared.Set
}

// poll polls without waiting, and takes what the response has.
func (h *overlayPeer) poll(p *Server, busy bool) error {
	request := api.LinkPoll{CurrentGeneration: h.declaration.Generation, Capability: api.Capability, Busy: busy}
	if !busy {
		request.Shared.Peers = api.SharedCopy{SharedVersion: h.peers.SharedVersion, Loaded: h.peers.Version}
	}
	q, err := p.Control.Delivery.BeginPoll(p.Context(), api.Caller{NodeID: h.Node}, request)
	if err != nil {
		return err
	}
	defer q.End()
	if busy {
		return nil
	}
	a, _, err := q.Check(p.Context())
	if a.Declaration != nil {
		h.declaration = *a.Declaration
	}
	for _, u := range a.Shared {
		h.peers = Must[shared.Set](p)(h.peers.Apply(u))
	}
	return err
}

func TestRevokedPeerStaysOutAfterRestoreWithoutJournal(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		var all []*overlayPeer
		var agents []*Agent
		for i := range 4 {
			h := &overlayPeer{Agent: p.NewAgent(i + 1)}
			all, agents = append(all, h), append(agents, h.Agent)
		}
		accepted, released, away, stolen := all[0], all[1], all[2], all[3]
		m, err := module.Parse("test", []byte(`{"module":"web","version":1,"place":{"each_node":true},
			"overlay":{"network":"10.213.0.0/16","port":51820},"resources":[{"file":{"path":"/peers","template":"{{ overlay.peers }}"}}]}`))
		p.OK(err)
		p.OK(ErrorOf(p.Admin.SetPlanning(ctx, api.PlanningChange{Reason: "revocations need no planning"})))
		var ids []string
		var placements [][]string
		for i, h := range all {
			ids, placements = append(ids, h.Node), append(placements, []string{fmt.Sprintf("p%d placed", i)})
		}
		slices.Sort(ids)
		b := ChildBlueprint(nil, "b1", ids, placements...)
		b.Modules = []module.Module{m}
		for i := range b.Nodes {
			key := overlaykey.Derive(overlaykey.Seed{byte(i + 1)}, b.Nodes[i].ID)
			b.Nodes[i].Overlay = &api.OverlayMember{Address: fmt.Sprint("10.213.0.", i+1), PublicKey: key.Public}
		}
		blueprint.VersionShared(nil, b, nil)
		p.OK(ErrorOf(p.Control.Planning.SetTargetManually(ctx, p.Clock(), AdminCaller, b, api.PlanReport{}, planning.Override{})))
		plan := func() { p.OK(p.Control.Planning.RunPlanner(ctx)) }
		plan()
		for _, h := range slices.Concat(all, all) { // the second poll acknowledges
			p.OK(h.poll(p, false))
			if len(h.peers.Entries) != len(all) {
				p.Fatalf("the peers are %v", h.peers)
			}
		}
		p.Advance(time.Minute)
		p.OK(away.poll(p, false))
		p.OK(p.Control.Delivery.SaveLinks(ctx))
		var restore func()
		p.WhileStopped(func() { restore = p.CopyDatabase() }, agents...)

		revoke := func() {
			p.OK(ErrorOf(p.Admin.TransitionRegistration(ctx, stolen.UUID, lifecycle.Disable)))
			plan()
		}
		expect := func(h *overlayPeer, when, problem string, hasStolen bool) {
			p.Helper()
			got, err := "", h.poll(p, false)
			if refusal := new(*api.Problem); errors.As(err, refusal) {
				got = (*refusal).Type
			} else {
				p.OK(err)
			}
			if _, has := h.peers.Entries[stolen.Node]; got != problem || has != hasStolen {
				p.Fatalf("%s: the poll returned %v, and the peers are %v", when, err, h.peers)
			}
		}
		revoke()
		expect(accepted, "after the revocation", "", false)
		expect(released, "after the revocation", "", false)

		p.WhileStopped(func() { restore(); p.ForgetHistory(); p.EnterRecovery() }, agents...)
		p.Login()
		p.OK(p.Admin.ResumeFromRecovery(ctx))
		plan()
		for _, h := range []*overlayPeer{accepted, released} {
			p.OK(h.poll(p, true)) // a keepalive must not pass for the check
			expect(h, "after resuming", api.TypeHeld, false)
			digests := h.declaration.Digests()
			digests[resource.SharedPeers] = h.peers.Digest
			p.OK(h.Client.SetLinkDigests(ctx, api.DeclarationDigests{Digests: digests}))
			expect(h, "with an equal declaration", api.TypeHeld, false)
		}
		if r := p.Recovery(); r.HeldTotal != 2 || !strings.HasPrefix(fmt.Sprint(r.Held[0].Effects()), "[change overlay.peers (may readmit") {
			p.Fatalf("the review shows %+v", r)
		}
		p.OK(p.Admin.AcceptRollback(ctx, api.AcceptRollbackRequest{Nodes: []string{accepted.Node}}))
		expect(accepted, "after accepting", "", true)
		expect(released, "after accepting another node", api.TypeHeld, false)

		revoke()
		expect(released, "after repeating the revocation", "", false)
		expect(away, "with a version that was not lost", "", false)
	})
}
