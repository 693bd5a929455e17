package recovery

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/safego"
)

func (s *Service) Recovery(ctx context.Context) (r api.Recovery, err error) {
	if r, err = s.LatestRecovery(ctx); err != nil {
		return r, err
	}
	if r.HeldTotal, r.Unchecked, err = s.delivery.CountHolds(ctx); err != nil {
		return r, err
	}
	if r.Held, err = s.delivery.HeldNodes(ctx); err != nil || len(r.Held) == 0 {
		return r, err
	}
	_, claims, err := s.readGuestClaims(ctx)
	for _, c := range claims {
		if i := slices.IndexFunc(r.Held, func(n api.HeldNode) bool { return n.NodeID == c.Node }); i >= 0 {
			r.Held[i].ReportedGuests = append(r.Held[i].ReportedGuests, c.Guest)
		}
	}
	return r, err
}

func (s *Service) readGuestClaims(ctx context.Context) (planner.Input, []planner.GuestClaim, error) {
	in, _, err := s.planning.ReadInput(ctx, false)
	if err != nil || len(in.Lost) == 0 {
		return in, nil, err
	}
	return in, planner.GuestClaims(in), nil
}

// acceptGuestClaims gives held nodes the guests that they claim. That must precede their release,
// which would remove the guests.
func (op Operations) acceptGuestClaims(ctx context.Context, nodeIDs []string) error {
	in, claims, err := op.readGuestClaims(ctx)
	claims = slices.DeleteFunc(claims, func(c planner.GuestClaim) bool { return !slices.Contains(nodeIDs, c.Node) })
	if err != nil || len(claims) == 0 {
		return err
	}
	in.Accepting, in.Reason = nodeIDs, "accepted the guests of held nodes"
	for i := range in.Nodes { // stops are left to the planning loop, which checks their evidence at the commit
		in.Nodes[i].EvidenceLeeway = -planning.NoEvidence
	}
	b, report := planner.Plan(in)
	violations := blueprint.LintPlanned(&b)
	for _, c := range claims {
		if !slices.ContainsFunc(b.Guests, func(g api.Guest) bool { return g.Name == c.Guest && g.Node == c.Node }) || len(violations) > 0 {
			return api.Problemf(api.CodeConflict, "cannot accept node %s yet, because it could not keep its guest %s: %s",
				api.ShortID(c.Node), c.Guest, cmp.Or(c.Doubt, strings.Join(violations, "; "), "see muster rollout plan"))
		}
	}
	_, err = op.planning.AdvanceTarget(ctx, op.Now(), op.by, &b, report, time.Time{})
	return err
}

func (op Operations) ResumeFromRecovery(ctx context.Context) error {
	if err := op.SaveResumption(ctx, op.Now(), op.by); err != nil {
		return err
	}
	if err := op.saveLocalHistory(ctx); err != nil { // also updates this replica's view
		op.Log.Warn("cannot save a checkpoint in the state directory; will retry", "error", err)
	}
	return nil
}

func (op Operations) AcceptRollback(ctx context.Context, r api.AcceptRollbackRequest) error {
	v, err := op.History.Current(ctx)
	if err != nil {
		return err
	}
	if v.Active {
		return api.Problemf(api.CodeConflict, "cannot accept a rollback in recovery mode, because the planner has not yet updated the declarations; run muster admin recovery resume first, which releases no node that differs")
	}
	// The next steps commit changes of their own, so a refusal has to come first.
	if err := op.delivery.CheckHeld(ctx, r.Nodes); err != nil {
		return err
	}
	if err := op.acceptGuestClaims(ctx, r.Nodes); err != nil {
		return err
	}
	// The declarations must first lose the overlay peers and accounts whose revocation was repeated.
	// The pass gets none of the request's values, such as its idempotency key.
	if !api.IsDryRun(ctx) {
		pass, cancel := context.WithCancel(context.Background())
		defer cancel()
		defer safego.OnDone(ctx, cancel)()
		if err := op.planning.RunPlanner(pass); err != nil {
			return err
		}
	}
	return op.delivery.AcceptHolds(ctx, op.Now(), op.by, r.Nodes)
}
