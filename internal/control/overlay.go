package control

import (
	"context"
	"encoding/json"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/proto/overlaykey"
)

// checkOverlayKey rejects a profile with a WireGuard key that the node does not prove to hold.
func checkOverlayKey(p api.Profile, nodeID string) error {
	var system inventory.Profile
	if json.Unmarshal(p.Profile, &system) != nil || system.OverlayKey == "" {
		return nil
	}
	if err := overlaykey.Verify(system.OverlayKey, system.OverlayProof, nodeID); err != nil {
		return api.Invalid("profile.overlay_key", "%v", err)
	}
	return nil
}

// overlayMember returns the node's place in the overlay according to the target blueprint, or nil.
func (s session) overlayMember(ctx context.Context, nodeID string) (*api.OverlayMember, error) {
	_, target, err := s.store.LoadTarget(ctx)
	if err != nil || target == nil || target.LastOverlayAddress == "" {
		return nil, err
	}
	if i := slices.IndexFunc(target.Nodes, func(n api.BlueprintNode) bool { return n.ID == nodeID }); i >= 0 {
		return target.Nodes[i].Overlay, nil
	}
	return nil, nil
}

// revokeOverlayPeers takes disabled and expunged nodes out of the overlay in a pass that does not
// plan, because a stolen machine must not keep its access until planning resumes.
func (p *planLoop) revokeOverlayPeers(ctx context.Context, state *planning.FleetState) error {
	if state.Blueprint == nil || state.Blueprint.LastOverlayAddress == "" {
		return nil
	}
	b, report := planner.RevokeOverlayPeers(p.buildInput(*state))
	if report.Blueprint == "" {
		return nil
	}
	_, err := p.c.store.SetRevocationTarget(ctx, p.c.now(), api.SystemCaller, &b, report)
	if api.IsCode(err, api.CodeConflict) {
		state.Blueprint = nil // the current target is now unknown
		return nil
	}
	if err == nil {
		state.Blueprint = &b
	}
	return err
}
