package planning

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// revokeOverlayPeers takes disabled and expunged nodes out of the overlay in a pass that does not
// plan, because a stolen machine must not keep its access until planning resumes.
func (p *planLoop) revokeOverlayPeers(ctx context.Context, state *FleetState) error {
	if state.Blueprint == nil || state.Blueprint.LastOverlayAddress == "" {
		return nil
	}
	b, report := planner.RevokeOverlayPeers(p.buildInput(*state))
	if report.Blueprint == "" {
		return nil
	}
	_, err := p.service.SetRevocationTarget(ctx, p.service.Now(), api.SystemCaller, &b, report)
	if api.IsCode(err, api.CodeConflict) {
		state.Blueprint = nil // the current target is now unknown
		return nil
	}
	if err == nil {
		state.Blueprint = &b
	}
	return err
}
