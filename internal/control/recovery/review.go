package recovery

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/safego"
)

// Recovery describes the latest recovery, including the nodes that receive no declarations until their
// rollback is accepted, and the virtual machines that those nodes report.
func (s *Service) Recovery(ctx context.Context) (r api.Recovery, err error) {
	if r, err = s.LatestRecovery(ctx); err != nil {
		return r, err
	}
	if r.HeldTotal, r.Unchecked, err = s.delivery.CountHolds(ctx); err != nil {
		return r, err
	}
	if r.Held, err = s.delivery.HeldNodes(ctx); err != nil {
		return r, err
	}
	if len(r.Held) == 0 {
		return r, nil
	}
	_, claims, err := s.readGuestClaims(ctx)
	if err != nil {
		return r, err
	}
	for _, c := range claims {
		if i := slices.IndexFunc(r.Held, func(n api.HeldNode) bool { return n.NodeID == c.Node }); i >= 0 {
			r.Held[i].ReportedGuests = append(r.Held[i].ReportedGuests, c.Guest)
		}
	}
	return r, nil
}

// readGuestClaims returns the planner's input, and the virtual machines that nodes report having although
// the restored blueprint places them on other nodes.
func (s *Service) readGuestClaims(ctx context.Context) (planner.Input, []planner.GuestClaim, error) {
	in, _, err := s.planning.ReadInput(ctx, false)
	if err != nil {
		return in, nil, err
	}
	if len(in.Lost) == 0 {
		return in, nil, nil // no node has a declaration that the database lost
	}
	return in, planner.GuestClaims(in), nil
}

// acceptGuestClaims stores a new target blueprint that places on the given nodes the virtual machines
// (guests) that they report having. Call it before the nodes receive declarations again after a restore,
// or those declarations would remove the guests.
func (op Operations) acceptGuestClaims(ctx context.Context, in planner.Input, claims []planner.GuestClaim, nodeIDs []string) error {
	claims = slices.DeleteFunc(claims, func(c planner.GuestClaim) bool { return !slices.Contains(nodeIDs, c.Node) })
	if len(claims) == 0 {
		return nil
	}
	in.Accepting = nodeIDs
	in.Reason = "accepted the guests of held nodes"
	// The planner stops a workload only if it has recent health probes. Make all probes count as too old, so
	// that this plan stops nothing. Stops are left to the planning loop, which checks the probes again when
	// it commits.
	for i := range in.Nodes {
		in.Nodes[i].EvidenceLeeway = -planning.NoEvidence
	}
	b, report := planner.Plan(in)
	violations := blueprint.LintPlanned(&b)
	for _, c := range claims {
		isKept := slices.ContainsFunc(b.Guests, func(g api.Guest) bool { return g.Name == c.Guest && g.Node == c.Node })
		if !isKept || len(violations) > 0 {
			return api.Problemf(api.CodeConflict, "cannot accept node %s yet, because it could not keep its guest %s: %s",
				api.ShortID(c.Node), c.Guest, cmp.Or(c.Doubt, strings.Join(violations, "; "), "see muster rollout plan"))
		}
	}
	_, err := op.planning.AdvanceTarget(ctx, op.Now(), op.by, &b, report, time.Time{})
	return err
}

// ResumeFromRecovery ends recovery mode. A node that was put on hold because it has a declaration that
// the database lost still receives nothing until AcceptRollback.
func (op Operations) ResumeFromRecovery(ctx context.Context) error {
	if err := op.SaveResumption(ctx, op.Now(), op.by); err != nil {
		return err
	}
	if err := op.saveLocalHistory(ctx); err != nil { // this also refreshes the replica's cached mode
		op.Log.Warn("cannot save a checkpoint in the state directory; will retry", "error", err)
	}
	return nil
}

// AcceptRollback releases held nodes, so that they receive the declarations of the restored database.
func (op Operations) AcceptRollback(ctx context.Context, r api.AcceptRollbackRequest) error {
	v, err := op.History.Current(ctx)
	if err != nil {
		return err
	}
	if v.Active {
		return api.Problemf(api.CodeConflict, "cannot accept a rollback in recovery mode, because the planner has not yet updated the declarations; "+
			"run muster admin recovery resume first, which releases no node that differs")
	}
	in, claims, err := op.readGuestClaims(ctx)
	if err != nil {
		return err
	}
	// The next steps commit changes of their own, so a dry run has to find a refusal first.
	if err := op.delivery.AcceptHolds(api.WithDryRun(ctx), op.Now(), op.by, r, claims...); !errors.Is(err, api.ErrDryRun) {
		return err
	}
	if err := op.acceptGuestClaims(ctx, in, slices.Clone(claims), r.Nodes); err != nil {
		return err
	}
	// Recovery mode has repeated the revocations that the database lost. Run the planner before releasing the
	// nodes, so that their declarations no longer have the revoked overlay peers and accounts.
	if !api.IsDryRun(ctx) {
		// The planner's context ends with the request, but has none of its values, such as the idempotency key.
		pass, cancel := context.WithCancel(context.Background())
		defer cancel()
		defer safego.OnDone(ctx, cancel)()
		if err := op.planning.RunPlanner(pass); err != nil {
			return err
		}
	}
	return op.delivery.AcceptHolds(ctx, op.Now(), op.by, r, claims...)
}
