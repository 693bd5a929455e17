package store

import (
	"context"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
)

const claimColumns = `
SELECT c.claim_id, c.node_id, c.disk_id, c.holder, c.reason, c.state, c.since, c.why, c.ended, c.made_at, c.made_by, c.lease_seconds, c.expires_at FROM claims c`

var (
	addClaim = define("claims/add", `
INSERT INTO claims (claim_id, node_id, disk_id, holder, reason, state, since, why, ended, made_at, made_by, lease_seconds, expires_at)
VALUES ($1, $2, $3, $4, $5, 'held', $6, '', '', $6, $7, $8, $9)`)
	setClaim   = define("claims/set", `UPDATE claims SET state = $2, since = $3, why = $4, ended = $5 WHERE claim_id = $1 AND state = $6`)
	renewClaim = define("claims/renew", `UPDATE claims SET lease_seconds = $2, expires_at = $3, reason = $4 WHERE claim_id = $1 AND state <> 'released'`)
	dropClaim  = define("claims/drop", `DELETE FROM claims WHERE claim_id = $1 AND state = 'released' AND since <= $2`)
	claimByID  = define("claims/get", claimColumns+` WHERE c.claim_id = $1`)
	claimsAll  = define("claims/all", claimColumns+` ORDER BY c.made_at, c.claim_id`)
	claimsLive = define("claims/live", claimColumns+` WHERE c.state <> 'released' ORDER BY c.node_id, c.disk_id, c.holder`)
	claimsOf   = define("claims/of", claimColumns+` WHERE c.node_id = $1 ORDER BY c.made_at, c.claim_id`)
	claimsDue  = define("claims/due", claimColumns+` WHERE c.state <> 'released' AND c.expires_at <= $1 ORDER BY c.expires_at, c.claim_id`)
	claimsOld  = define("clock/claims-old", `SELECT claim_id FROM claims WHERE state = 'released' AND since <= $1 ORDER BY since LIMIT 5000`)
	nodeWants  = define("claims/node", `SELECT policy, state FROM nodes WHERE node_id = $1`)
	disksWant  = define("claims/disks", `SELECT disk_id, policy, state FROM disks WHERE node_id = $1`)
)

// Audit actions for claims. Renewals are not audited, because no watcher depends on
// them.
const (
	ActionClaim        = "claim"
	ActionClaimDrain   = "drain_claim"
	ActionClaimKeep    = "keep_claim" // the drain request was withdrawn
	ActionClaimRelease = "release_claim"
	ActionClaimBreak   = "break_claim"
	ActionClaimExpire  = "expire_claim"
	ActionClaimEnd     = "end_claim" // the claimed node or disk left the fleet
)

func claimSubject(id string) string { return "claim/" + id }

func scanClaim(scan func(...any) error) (c api.Claim, err error) {
	var since, made, expires int64
	err = scan(&c.ID, &c.NodeID, &c.DiskID, &c.Holder, &c.Reason, &c.State, &since, &c.StateReason, &c.Ended, &made, &c.CreatedBy, &c.Lease, &expires)
	c.Since, c.CreatedAt, c.ExpiresAt = fromMicro(since), fromMicro(made), fromMicro(expires)
	return c, err
}

func findClaims(from source, q *query, args ...any) (all []api.Claim, err error) {
	all = []api.Claim{}
	err = from.each(q, args, func(scan func(...any) error) error {
		c, err := scanClaim(scan)
		all = append(all, c)
		return err
	})
	return all, err
}

func findClaim(from source, id string) (api.Claim, error) {
	all, err := findClaims(from, claimByID, id)
	if err == nil && len(all) == 0 {
		err = api.Problemf(api.CodeNotFound, "there is no claim %.64q; ended claims are kept for %d days", id, doorKeep/(24*time.Hour))
	}
	if err != nil {
		return api.Claim{}, err
	}
	return all[0], nil
}

// Claims returns the active claims, ordered by node. With f.Ended it also returns ended
// claims that are still retained.
func (s *Store) Claims(ctx context.Context, f api.ClaimFilter) (all []api.Claim, err error) {
	q, args := claimsLive, []any{}
	switch {
	case f.NodeID != "":
		q, args = claimsOf, []any{f.NodeID}
	case f.Ended:
		q = claimsAll
	}
	err = s.read(ctx, "listing claims", func(r *reading) error {
		found, err := findClaims(r, q, args...)
		all = []api.Claim{}
		for _, c := range found {
			s.chance.give(&c)
			if (f.Ended || c.Live()) && (f.Holder == "" || f.Holder == c.Holder) {
				all = append(all, c)
			}
		}
		return err
	})
	return all, err
}

// Claim returns a claim by ID. Ended claims are retained for a limited time.
func (s *Store) Claim(ctx context.Context, id string) (c api.Claim, err error) {
	err = s.read(ctx, "reading a claim", func(r *reading) error {
		c, err = findClaim(r, id)
		return err
	})
	s.chance.give(&c)
	return c, err
}

// waitedFor returns the claims that block the removal of a node or of one of its disks.
// After the removal it returns the claims that the removal ended.
func waitedFor(all []api.Claim, diskID string, over bool) []api.Claim {
	found := []api.Claim{}
	for _, c := range all {
		if c.DiskID == diskID && (c.Live() || over && c.Ended == api.ClaimGone) {
			found = append(found, c)
		}
	}
	return found
}

// leaseOf validates a requested lease in seconds. Zero selects the given default.
func leaseOf(seconds int, otherwise time.Duration) (time.Duration, error) {
	d := otherwise
	if seconds != 0 {
		const most = int(api.MaxClaimLease/time.Second) + 1 // larger values could overflow a Duration
		d = time.Duration(min(max(seconds, -1), most)) * time.Second
	}
	if d < api.MinClaimLease || d > api.MaxClaimLease {
		return 0, api.Invalid("lease_seconds", "a lease must be between %s and %s; renew the claim to hold it longer", api.MinClaimLease, api.MaxClaimLease)
	}
	return d, nil
}

func checkClaim(n api.CreateClaimRequest) error {
	switch {
	case (n.NodeID == "") == (n.DiskID == ""):
		return api.Invalid("node_id", "a claim applies to one node or one disk: set either node_id or disk_id")
	case strings.TrimSpace(n.Holder) == "" || len(n.Holder) > 64 || !api.Printable(n.Holder):
		return api.Invalid("holder", "name the scheduler, such as kubernetes/prod, in one line of at most 64 bytes")
	}
	return checkHas(n.Reason)
}

// checkHas validates the reason given for a claim.
func checkHas(reason string) error {
	if len(reason) > 512 || !api.Printable(reason) {
		return api.Invalid("reason", "a reason must be one line of at most 512 bytes")
	}
	return nil
}

// AddClaim claims a node or disk for a scheduler. A node or disk that is draining
// accepts no new claims, because the drain would never finish.
func (s *Store) AddClaim(ctx context.Context, now time.Time, by api.Caller, n api.CreateClaimRequest) (c api.Claim, err error) {
	if err := checkClaim(n); err != nil {
		return c, err
	}
	lease, err := leaseOf(n.Lease, api.DefaultClaimLease)
	if err != nil {
		return c, err
	}
	err = s.write(ctx, "claiming", now, by, func(t *tx) error {
		nodeID := n.NodeID
		if n.DiskID != "" {
			d, err := diskOf(t, n.DiskID)
			if err != nil {
				return err
			}
			nodeID = d.NodeID
		}
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		live, err := findClaims(t, claimsOf, nodeID)
		if err != nil {
			return err
		}
		for _, c = range live {
			if c.Live() && c.DiskID == n.DiskID && c.Holder == n.Holder {
				return s.claimAgain(t, &c, lease, n.Reason)
			}
		}
		if err := t.claimable(m, n.DiskID); err != nil {
			return err
		}
		id, err := s.newUUID(t.now.UnixMilli())
		if err != nil {
			return err
		}
		c = api.Claim{ID: id, NodeID: nodeID, DiskID: n.DiskID, Holder: n.Holder, Reason: n.Reason, State: api.ClaimHeld, Since: t.now,
			CreatedAt: t.now, CreatedBy: by.String(), Lease: int(lease / time.Second), ExpiresAt: t.now.Add(lease)}
		if _, err := t.exec(addClaim, c.ID, c.NodeID, c.DiskID, c.Holder, c.Reason, micro(t.now), c.CreatedBy, c.Lease, micro(c.ExpiresAt)); err != nil {
			return err
		}
		_, err = t.record(ActionClaim, claimSubject(id), claimDetail(&c, detail{"reason": c.Reason, "lease_seconds": c.Lease}))
		return err
	})
	return c, err
}

func claimDetail(c *api.Claim, d detail) detail {
	d["node_id"], d["holder"] = c.NodeID, c.Holder
	if c.DiskID != "" {
		d["disk_id"] = c.DiskID
	}
	return d
}

// claimable returns an error if the node or disk has been removed or is draining.
func (t *tx) claimable(m *machine, diskID string) error {
	if err := m.over(); err != nil {
		return err
	}
	w, err := t.claimWants(m.node.ID)
	if err != nil {
		return err
	}
	what := "node " + m.node.Title()
	if diskID != "" {
		what = "disk " + diskTitleOf(t, diskID)
	}
	if state, why := w.of(diskID); state != api.ClaimHeld {
		p := api.Problemf(api.CodeConflict, "cannot claim %s: %s", what, why)
		p.State = string(m.node.State)
		return p
	}
	return nil
}

// claimAgain renews the caller's existing claim instead of creating a duplicate.
func (s *Store) claimAgain(t *tx, c *api.Claim, lease time.Duration, reason string) error {
	if err := s.own(t, c); err != nil {
		return err
	}
	c.Lease, c.ExpiresAt = int(lease/time.Second), t.now.Add(lease)
	if reason != "" {
		c.Reason = reason
	}
	return t.change(renewClaim, c.ID, c.Lease, micro(c.ExpiresAt), c.Reason)
}

// own returns an error unless the caller created the claim.
func (s *Store) own(t *tx, c *api.Claim) error {
	if c.CreatedBy == t.by.String() {
		return nil
	}
	s.chance.give(c)
	p := api.Problemf(api.CodeConflict, "claim %s of %s was created by %s, and only its creator can renew or release it; it expires at %s unless renewed, and an operator can end it now (muster claim break)",
		c.ID, c.Holder, c.CreatedBy, c.Deadline(t.now).Format(time.RFC3339))
	p.State = string(c.State)
	return p
}

// RenewClaim starts a new lease for a claim, beginning now.
func (s *Store) RenewClaim(ctx context.Context, now time.Time, by api.Caller, id string, r api.ClaimRenewal) (c api.Claim, err error) {
	if err := checkHas(r.Reason); err != nil {
		return c, err
	}
	err = s.write(ctx, "renewing a claim", now, by, func(t *tx) error {
		if c, err = findClaim(t, id); err != nil {
			return err
		}
		if !c.Live() {
			p := api.Problemf(api.CodeConflict, "claim %s ended (%s) at %s; create a new one", id, c.Ended, c.Since.Format(time.RFC3339))
			p.State = string(c.State)
			return p
		}
		lease, err := leaseOf(r.Lease, time.Duration(c.Lease)*time.Second)
		if err != nil {
			return err
		}
		return s.claimAgain(t, &c, lease, r.Reason)
	})
	return c, err
}

// ReleaseClaim ends a claim at its creator's request. It is idempotent.
func (s *Store) ReleaseClaim(ctx context.Context, now time.Time, by api.Caller, id string) (c api.Claim, err error) {
	err = s.write(ctx, "releasing a claim", now, by, func(t *tx) error {
		if c, err = findClaim(t, id); err != nil || !c.Live() {
			return err
		}
		if err := s.own(t, &c); err != nil {
			return err
		}
		return t.endClaim(&c, api.ClaimReleasedByOwner, "its holder released it")
	})
	return c, err
}

// BreakClaim ends a claim at an operator's request.
func (s *Store) BreakClaim(ctx context.Context, now time.Time, by api.Caller, id, reason string) (c api.Claim, err error) {
	if strings.TrimSpace(reason) == "" || len(reason) > 512 || !api.Printable(reason) {
		return c, api.Invalid("reason", "give a reason for breaking the claim, in one line of at most 512 bytes; it is shown to the holder")
	}
	err = s.write(ctx, "breaking a claim", now, by, func(t *tx) error {
		if c, err = findClaim(t, id); err != nil || !c.Live() {
			return err
		}
		return t.endClaim(&c, api.ClaimBroken, reason)
	})
	return c, err
}

var claimEnds = map[api.ClaimEnd]string{
	api.ClaimReleasedByOwner: ActionClaimRelease, api.ClaimBroken: ActionClaimBreak, api.ClaimExpired: ActionClaimExpire, api.ClaimGone: ActionClaimEnd,
}

func (t *tx) endClaim(c *api.Claim, how api.ClaimEnd, why string) error {
	c.Ended = how
	return t.moveClaim(c, api.ClaimReleased, why, claimEnds[how])
}

func (t *tx) moveClaim(c *api.Claim, to api.ClaimState, why, action string) error {
	was := c.State
	if c.State != to {
		c.Since = t.now
	}
	c.State, c.StateReason = to, why
	if err := t.change(setClaim, c.ID, string(to), micro(c.Since), why, string(c.Ended), string(was)); err != nil {
		return err
	}
	_, err := t.record(action, claimSubject(c.ID), claimDetail(c, detail{"from": was, "to": to, "why": why}))
	return err
}

// wants holds the policy and state of a node and its disks.
type wants struct {
	policy api.NodePolicy
	state  api.NodeState
	disks  map[string]diskWant
}

type diskWant struct {
	policy api.DiskPolicy
	state  api.DiskState
}

func (t *tx) claimWants(nodeID string) (w wants, err error) {
	if _, err = t.get(nodeWants, []any{nodeID}, &w.policy, &w.state); err != nil {
		return w, err
	}
	w.disks = map[string]diskWant{}
	return w, t.each(disksWant, []any{nodeID}, func(scan func(...any) error) error {
		var id string
		var d diskWant
		err := scan(&id, &d.policy, &d.state)
		w.disks[id] = d
		return err
	})
}

// of returns the state that a claim on the node or one of its disks should have, and
// the reason. A claim on a removed node or disk is released.
func (w *wants) of(diskID string) (api.ClaimState, string) {
	d, found := w.disks[diskID]
	switch {
	case w.policy == api.PolicyExpunged:
		return api.ClaimReleased, "the node was expunged, which does not wait for claims"
	case w.state == api.NodeDecommissioned:
		return api.ClaimReleased, "the node is decommissioned"
	case diskID != "" && (!found || d.policy == api.DiskPolicyExpunged):
		return api.ClaimReleased, "the disk was expunged, which does not wait for claims"
	case d.state == api.DiskDecommissioned:
		return api.ClaimReleased, "the disk is decommissioned"
	case w.policy == api.PolicyGracefulRemove:
		return api.ClaimDraining, "the node is being removed from the fleet"
	case w.policy == api.PolicyQuiesce:
		return api.ClaimDraining, "the node is being quiesced"
	case d.policy == api.DiskPolicyGracefulRemove:
		return api.ClaimDraining, "the disk is being removed from the fleet"
	}
	return api.ClaimHeld, ""
}

// tellClaims updates the claims on a node and its disks to match their current
// policies.
func (t *tx) tellClaims(nodeID string) error {
	all, err := findClaims(t, claimsOf, nodeID)
	if err != nil {
		return err
	}
	var w wants
	for i := range all {
		c := &all[i]
		if !c.Live() {
			continue
		}
		if w.disks == nil {
			if w, err = t.claimWants(nodeID); err != nil {
				return err
			}
		}
		state, why := w.of(c.DiskID)
		switch {
		case state == c.State && why == c.StateReason:
			continue
		case state == api.ClaimReleased:
			err = t.endClaim(c, api.ClaimGone, why)
		case state == api.ClaimDraining:
			err = t.moveClaim(c, state, why, ActionClaimDrain)
		default:
			err = t.moveClaim(c, state, why, ActionClaimKeep)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// chance tracks how long this process has been checking claims without interruption.
// Holders cannot renew while the control plane or its database is down, so leases get a
// grace period after an outage.
type chance struct {
	mu          sync.Mutex
	since, last time.Time
}

// chancePause is the longest gap between checks that does not count as an outage.
const chancePause = time.Minute

// look records a successful check and returns the time since which holders have been
// able to renew.
func (c *chance) look(now time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	now = now.Round(0) // use the wall clock, as leases do: if it jumps, holders had no time to renew
	if c.last.IsZero() || now.Sub(c.last) > chancePause || now.Before(c.last) {
		c.since = now
	}
	c.last = now
	return c.since
}

// fail records that a check could not reach the database.
func (c *chance) fail() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = time.Time{}
}

// give sets the end of the grace period on a claim, if that is later than its lease.
func (c *chance) give(k *api.Claim) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last.IsZero() || !k.Live() {
		return
	}
	if until := c.since.Add(time.Duration(k.Lease) * time.Second); until.After(k.ExpiresAt) {
		k.GraceUntil = &until
	}
}

// expireClaims ends claims whose lease has expired, provided the holder had a full
// lease period in which to renew.
func (s *Store) expireClaims(ctx context.Context, now time.Time) (ended int, err error) {
	var due []api.Claim
	if err := s.read(ctx, "finding expired claims", func(r *reading) (err error) {
		due, err = findClaims(r, claimsDue, micro(now))
		return err
	}); err != nil {
		s.chance.fail()
		return 0, err
	}
	since := s.chance.look(now)
	for _, d := range due {
		if now.Sub(since) < time.Duration(d.Lease)*time.Second {
			continue
		}
		over := false
		if e := s.write(ctx, "ending a claim", now, api.SystemCaller, func(t *tx) error {
			c, err := findClaim(t, d.ID)
			if over = err == nil && c.Live() && !t.now.Before(c.ExpiresAt); !over {
				return err
			}
			return t.endClaim(&c, api.ClaimExpired, "its holder did not renew it")
		}); e != nil {
			err = e
		} else if over {
			ended++
		}
	}
	return ended, err
}

func (t *tx) forgetClaim(id string) (bool, error) { return t.forgetDoor(dropClaim, id) }
