package control

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

// recoveryRetrySeconds is how long a refused agent or booter waits before it asks again.
const recoveryRetrySeconds = 5

func errRecovery() error {
	p := api.Problemf(api.CodeUnavailable, "the control plane is in recovery mode because its database went back in time; an admin must review it with muster recovery show, and resume")
	p.Type, p.RetryAfter = api.TypeRecovery, recoveryRetrySeconds
	return p
}

// Admit implements httpapi.RecoveryGate. In recovery mode any key or certificate may have been
// revoked by a lost change, so it admits only operators, monitoring, and the reports of agents.
// Polls are refused later, once they have shown which declaration the node has.
func (c *Control) Admit(ctx context.Context, by api.Caller, actions []api.Action) error {
	includes := func(some ...api.Action) bool {
		return slices.ContainsFunc(actions, func(a api.Action) bool { return slices.Contains(some, a) })
	}
	switch {
	case includes(api.ActHealth, api.ActLogin, api.ActMetricsRead, api.ActLink, api.ActRefresh):
		return nil
	case by.Operator != "" && !includes(api.ActRootPassword, api.ActTicketIssue): // these return machines' secrets
		return nil
	}
	return c.checkNotRecovering(ctx)
}

func (c *Control) checkNotRecovering(ctx context.Context) error {
	v, err := c.recentHistory(ctx)
	if err == nil && v.Active {
		return errRecovery()
	}
	return err
}

// unlessRecovering returns background work that does nothing in recovery mode.
func (c *Control) unlessRecovering(work func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		if v, err := c.recentHistory(ctx); err != nil || v.Active {
			return err
		}
		return work(ctx)
	}
}

// servingSince returns when this replica began to serve booters: at its start, or at the end of
// recovery mode.
func (c *Control) servingSince() time.Time {
	if v := c.history.latest.Load(); v != nil && v.ResumedAt.After(c.opened) {
		return v.ResumedAt
	}
	return c.opened
}

func (s session) Recovery(ctx context.Context) (r api.Recovery, err error) {
	if r, err = s.store.LatestRecovery(ctx); err != nil {
		return r, err
	}
	if r.HeldTotal, r.Unchecked, err = s.store.CountHolds(ctx); err != nil {
		return r, err
	}
	if r.Held, err = s.store.HeldNodes(ctx); err != nil || len(r.Held) == 0 {
		return r, err
	}
	_, claims, err := s.readGuestClaims(ctx)
	for _, c := range claims {
		if i := slices.IndexFunc(r.Held, func(n api.HeldNode) bool { return n.NodeID == c.Node }); i >= 0 {
			r.Held[i].Claims = append(r.Held[i].Claims, c.Guest)
		}
	}
	return r, err
}

func (s session) readGuestClaims(ctx context.Context) (planner.Input, []planner.GuestClaim, error) {
	in, _, err := s.readInput(ctx, false)
	if err != nil || len(in.Lost) == 0 {
		return in, nil, err
	}
	return in, planner.GuestClaims(in), nil
}

// acceptGuestClaims gives held nodes the guests that they claim. That must precede their release,
// which would remove the guests.
func (s session) acceptGuestClaims(ctx context.Context, nodeIDs []string) error {
	in, claims, err := s.readGuestClaims(ctx)
	claims = slices.DeleteFunc(claims, func(c planner.GuestClaim) bool { return !slices.Contains(nodeIDs, c.Node) })
	if err != nil || len(claims) == 0 {
		return err
	}
	in.Accepting, in.Reason = nodeIDs, "accepted the guests of held nodes"
	b, report := planner.Plan(in)
	violations := blueprint.LintChild(&b, in.Parent)
	for _, c := range claims {
		if !slices.ContainsFunc(b.Guests, func(g api.Guest) bool { return g.Name == c.Guest && g.Node == c.Node }) || len(violations) > 0 {
			return api.Problemf(api.CodeConflict, "cannot accept node %s yet, because it could not keep its guest %s: %s",
				api.ShortID(c.Node), c.Guest, cmp.Or(c.Doubt, strings.Join(violations, "; "), "see muster plan"))
		}
	}
	_, err = s.store.AdvanceTarget(ctx, s.now(), s.by, &b, report)
	return err
}

func (s session) ResumeFromRecovery(ctx context.Context) error {
	if err := s.store.SaveResumption(ctx, s.now(), s.by); err != nil {
		return err
	}
	if err := s.saveLocalHistory(ctx); err != nil { // also updates this replica's view
		s.log.Warn("cannot save a checkpoint in the state directory; will retry", "error", err)
	}
	return nil
}

func (s session) AcceptRollback(ctx context.Context, r api.AcceptRollbackRequest) error {
	v, err := s.currentHistory(ctx)
	if err != nil {
		return err
	}
	if v.Active {
		return api.Problemf(api.CodeConflict, "cannot accept a rollback in recovery mode, because the planner has not yet updated the declarations; run muster recovery resume first, which releases no node that differs")
	}
	// The next steps commit changes of their own, so a refusal has to come first.
	if err := s.store.CheckHeld(ctx, r.Nodes); err != nil {
		return err
	}
	if err := s.acceptGuestClaims(ctx, r.Nodes); err != nil {
		return err
	}
	// The declarations must first lose the overlay peers and accounts whose revocation was repeated.
	// The pass gets none of the request's values, such as its idempotency key.
	if !api.IsDryRun(ctx) {
		pass, cancel := context.WithCancel(context.Background())
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		if err := s.Control.RunPlanner(pass); err != nil {
			return err
		}
	}
	return s.store.AcceptHolds(ctx, s.now(), s.by, r.Nodes)
}

func (s session) SetLinkDigests(ctx context.Context, d api.DeclarationDigests) error {
	return s.store.SaveDigests(ctx, s.now(), s.by, d.Digests)
}

// A generationCache holds, for nodes that are not held, a generation that the database is known
// to have issued, so that most polls and reports need no query for it.
type generationCache struct {
	mu     sync.Mutex
	issued map[string]int64
}

func (g *generationCache) covers(nodeID string, generation int64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	issued, known := g.issued[nodeID]
	return known && generation <= issued
}

func (g *generationCache) set(nodeID string, issued int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.issued == nil {
		g.issued = map[string]int64{}
	}
	g.issued[nodeID] = issued
}

// raise records a newer generation for a node that is in the cache.
func (g *generationCache) raise(nodeID string, issued int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if _, known := g.issued[nodeID]; known {
		g.issued[nodeID] = issued
	}
}

func (g *generationCache) remove(nodeID string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.issued, nodeID)
}

func (g *generationCache) clear() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.issued = nil
}

// checkPollGeneration returns the generation to record for a node whose agent reports one, and
// a refusal if the node must not receive anything now.
func (c *Control) checkPollGeneration(ctx context.Context, by api.Caller, reported int64) (generation int64, refusal, err error) {
	v, err := c.recentHistory(ctx)
	if err != nil {
		return 0, nil, err
	}
	if v.Active {
		refusal = errRecovery()
	}
	if c.generations.covers(by.NodeID, reported) {
		return reported, refusal, nil
	}
	h, err := c.store.CheckHold(ctx, c.now(), by, reported, !v.Active)
	if err != nil {
		return 0, nil, err
	}
	if !h.Held {
		c.generations.set(by.NodeID, h.Issued)
		return reported, refusal, nil
	}
	c.generations.remove(by.NodeID)
	p := api.Problemf(api.CodeUnavailable, "this node keeps declaration %d, which the control plane's database may have lost; an admin must review it with muster recovery show", reported)
	p.Type, p.RetryAfter = api.TypeHeld, recoveryRetrySeconds
	if !h.Compared {
		p.State = api.HeldUncompared
	}
	return max(0, min(reported, h.Baseline)), p, nil
}

// checkAuditCheckpoints fails a verdict if the audit log lacks a signed checkpoint, and no admin
// has accepted that.
func (c *Control) checkAuditCheckpoints(ctx context.Context, v *api.AuditVerdict) error {
	if _, err := c.currentHistory(ctx); err != nil {
		return err
	}
	r, err := c.store.LatestRecovery(ctx)
	if err == nil && v.OK && r.Active && r.LostSeq > 0 {
		v.OK, v.BrokenAt = false, min(r.LostSeq, r.RestoredSeq+1)
		v.Reason = fmt.Sprintf("the log lacks entry %d of a signed checkpoint, so it was truncated, rewritten or restored; see muster recovery show", r.LostSeq)
	}
	return err
}
