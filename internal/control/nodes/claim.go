package nodes

import (
	"context"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/store"
)

var (
	addClaimQuery = db.Define("claims/add", `
INSERT INTO claims (claim_id, node_id, disk_id, holder, reason, state, since, state_reason, ended,
 created_at, created_by, lease_seconds, expires_at)
VALUES ($1, $2, $3, $4, $5, 'active', $6, '', '', $6, $7, $8, $9)`)
	renewClaimQuery = db.Define("claims/renew", `
UPDATE claims SET lease_seconds = $2, expires_at = $3, reason = $4
WHERE claim_id = $1 AND state <> 'released'`)
	dropClaimQuery = db.Define("claims/drop", `DELETE FROM claims WHERE claim_id = $1 AND state = 'released' AND since <= $2`)
	claimByIDQuery = db.Define("claims/get", store.SelectClaims+` WHERE c.claim_id = $1`)
	claimList      = db.DefineList(&db.List{
		Name:   "claims/list",
		Key:    []db.Key{db.IntKey("c.created_at"), db.TextKey("c.claim_id")},
		Within: "c.node_id IN " + db.LimitedNodes,
		Select: `SELECT ` + store.NodeNameOf("c.node_id") + ` AS node_name, ` + store.ClaimColumns + ` FROM claims c`,
	})
	expiredClaimsQuery = db.Define("claims/due", store.SelectClaims+`
WHERE c.state <> 'released' AND c.expires_at <= $1 ORDER BY c.expires_at, c.claim_id`)
	OldClaimsQuery = db.Define("expiry/claims-old", `
SELECT claim_id FROM claims WHERE state = 'released' AND since <= $1 ORDER BY since LIMIT 5000`)
)

// actionClaim is the audit action for a new workload claim. Renewals are not audited, because nothing
// that follows the change feed depends on them.
const actionClaim = "claim"

func findClaim(from db.Querier, id string) (api.Claim, error) {
	all, err := store.FindClaims(from, claimByIDQuery, id)
	if err != nil {
		return api.Claim{}, err
	}
	if len(all) == 0 {
		return api.Claim{}, api.Problemf(api.CodeNotFound, "there is no workload claim %.64q; ended claims are kept for %d days",
			id, store.EndedRetention/(24*time.Hour))
	}
	return all[0], nil
}

// Claims returns one page of active workload claims, each of which records that an external scheduler
// needs a node or disk. With f.Ended it also returns ended
// claims that are still retained.
func (s *Service) Claims(ctx context.Context, f api.ClaimFilter) (api.Page[api.Claim], error) {
	q := claimList.Page(f.Paging)
	q.WhereIf(!f.Ended, "c.state <> 'released'")
	q.EqualReference("c.node_id", f.NodeID, store.NodeReference)
	q.Equal("c.holder", f.Holder)
	q.Search(f.Search, "c.claim_id", "c.holder", "c.reason")
	return db.QueryPage(ctx, s.DB, "listing claims", q, func(scan db.Scan) (api.Claim, error) {
		c, err := db.Row[api.Claim](scan)
		s.grace.setGraceUntil(&c)
		return c, err
	})
}

// Claim returns a workload claim, waiting up to w.Wait for its state to differ from
// w.Unless.
func (s *Service) Claim(ctx context.Context, id string, w api.ClaimWait) (c api.Claim, err error) {
	err = s.Watcher.WaitUntil(ctx, "claim/"+id, w.Wait, func() (bool, error) {
		c, err = s.LoadClaim(ctx, id)
		return c.State != w.Unless, err
	})
	return c, err
}

// LoadClaim returns a workload claim by ID. Ended claims are retained for a limited time.
func (s *Service) LoadClaim(ctx context.Context, id string) (c api.Claim, err error) {
	err = s.Read(ctx, "reading a claim", func(r *db.ReadTx) error {
		c, err = findClaim(r, id)
		return err
	})
	s.grace.setGraceUntil(&c)
	return c, err
}

// leaseDuration validates a requested lease in seconds. Zero selects defaultLease.
func leaseDuration(seconds int, defaultLease time.Duration) (time.Duration, error) {
	d := defaultLease
	if seconds != 0 {
		// Clamp the number to just outside the valid range, so that the multiplication cannot overflow.
		const tooLong = int(api.MaxClaimLease/time.Second) + 1
		d = time.Duration(min(max(seconds, -1), tooLong)) * time.Second
	}
	if d < api.MinClaimLease || d > api.MaxClaimLease {
		return 0, api.Invalid("lease_seconds", "a lease must be between %s and %s; renew the claim to hold it longer",
			api.MinClaimLease, api.MaxClaimLease)
	}
	return d, nil
}

func checkClaim(n api.CreateClaimRequest) error {
	switch {
	case (n.NodeID == "") == (n.DiskID == ""):
		return api.Invalid("node_id", "a workload claim applies to one node or one disk: set either node_id or disk_id")
	case strings.TrimSpace(n.Holder) == "" || len(n.Holder) > api.MaxClaimHolderBytes || !api.Printable(n.Holder):
		return api.Invalid("holder", "name the scheduler, such as kubernetes/prod, in one line of at most %d bytes",
			api.MaxClaimHolderBytes)
	}
	return checkClaimReason(n.Reason)
}

// checkClaimReason validates the reason given for a workload claim.
func checkClaimReason(reason string) error {
	if len(reason) > api.MaxReasonBytes || !api.Printable(reason) {
		return api.Invalid("reason", "a reason must be one line of at most %d bytes", api.MaxReasonBytes)
	}
	return nil
}

// AddClaim records that another scheduler needs a node or disk. A node or disk that is
// draining accepts no new workload claims, because the drain would never finish.
func (op Operations) AddClaim(ctx context.Context, n api.CreateClaimRequest) (c api.Claim, err error) {
	if err := checkClaim(n); err != nil {
		return c, err
	}
	lease, err := leaseDuration(n.Lease, api.DefaultClaimLease)
	if err != nil {
		return c, err
	}
	err = op.Write(ctx, "claiming", op.Now(), op.by, func(t *store.Tx) error {
		nodeID := n.NodeID
		if n.DiskID != "" {
			d, err := store.FindDiskByID(t, n.DiskID)
			if err != nil {
				return err
			}
			nodeID = d.NodeID
		}
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		live, err := store.FindClaims(t, store.NodeClaimsQuery, nodeID)
		if err != nil {
			return err
		}
		// A holder that claims the same node or disk again renews its claim.
		for _, existing := range live {
			if existing.Live() && existing.DiskID == n.DiskID && existing.Holder == n.Holder {
				c = existing
				return op.extendClaim(t, &c, lease, n.Reason)
			}
		}
		if err := checkClaimable(t, m, n.DiskID); err != nil {
			return err
		}
		id, err := op.NewUUID(t.Now.UnixMilli())
		if err != nil {
			return err
		}
		c = api.Claim{
			ID: id, NodeID: nodeID, DiskID: n.DiskID, Holder: n.Holder, Reason: n.Reason,
			State: api.ClaimActive, Since: t.Now, CreatedAt: t.Now, CreatedBy: op.by.String(),
			Lease: int(lease / time.Second), ExpiresAt: t.Now.Add(lease),
		}
		_, err = t.Exec(addClaimQuery, c.ID, c.NodeID, c.DiskID, c.Holder, c.Reason, t.Now, c.CreatedBy, c.Lease, c.ExpiresAt)
		if err != nil {
			return err
		}
		_, err = t.Audit(actionClaim, store.ClaimSubject(id), store.ClaimDetail(&c, db.Detail{"reason": c.Reason, "lease_seconds": c.Lease}))
		return err
	})
	return c, err
}

// checkClaimable returns an error if the node or disk has been removed or is draining.
func checkClaimable(t *store.Tx, m *store.Machine, diskID string) error {
	if err := m.CheckNodeActive(); err != nil {
		return err
	}
	desired, err := t.DesiredClaimStates(m.Node.ID)
	if err != nil {
		return err
	}
	label := "node " + m.Node.Title()
	if diskID != "" {
		label = "disk " + hardware.DiskTitle(t, diskID)
	}
	// Refuse the claim if it would not be active from the start.
	if state, reason := desired.For(diskID); state != api.ClaimActive {
		p := api.Problemf(api.CodeConflict, "cannot claim %s: %s", label, reason)
		p.State = string(m.Node.State)
		return p
	}
	return nil
}

// extendClaim starts a new lease for a workload claim that the caller created, and updates c. An empty
// reason keeps the claim's current one.
func (s *Service) extendClaim(t *store.Tx, c *api.Claim, lease time.Duration, reason string) error {
	if err := s.checkClaimOwner(t, c); err != nil {
		return err
	}
	c.Lease, c.ExpiresAt = int(lease/time.Second), t.Now.Add(lease)
	if reason != "" {
		c.Reason = reason
	}
	return t.UpdateOne(renewClaimQuery, c.ID, c.Lease, c.ExpiresAt, c.Reason)
}

// checkClaimOwner returns an error unless the caller created the workload claim.
func (s *Service) checkClaimOwner(t *store.Tx, c *api.Claim) error {
	if c.CreatedBy == t.Caller.String() {
		return nil
	}
	s.grace.setGraceUntil(c)
	p := api.Problemf(api.CodeConflict, "claim %s of %s was created by %s, and only its creator can renew or release it; "+
		"it expires at %s unless renewed, and an operator can end it now (muster module claim release --force)",
		c.ID, c.Holder, c.CreatedBy, c.Deadline(t.Now).Format(time.RFC3339))
	p.State = string(c.State)
	return p
}

// RenewClaim starts a new lease for a workload claim, beginning now.
func (op Operations) RenewClaim(ctx context.Context, id string, r api.ClaimRenewal) (c api.Claim, err error) {
	if err := checkClaimReason(r.Reason); err != nil {
		return c, err
	}
	err = op.Write(ctx, "renewing a claim", op.Now(), op.by, func(t *store.Tx) error {
		if c, err = findClaim(t, id); err != nil {
			return err
		}
		if !c.Live() {
			p := api.Problemf(api.CodeConflict, "workload claim %s ended (%s) at %s; create a new one",
				id, c.Ended, c.Since.Format(time.RFC3339))
			p.State = string(c.State)
			return p
		}
		lease, err := leaseDuration(r.Lease, time.Duration(c.Lease)*time.Second)
		if err != nil {
			return err
		}
		return op.extendClaim(t, &c, lease, r.Reason)
	})
	return c, err
}

// ReleaseClaim ends a workload claim at its creator's request. It is idempotent.
func (op Operations) ReleaseClaim(ctx context.Context, id string) (c api.Claim, err error) {
	err = op.Write(ctx, "releasing a claim", op.Now(), op.by, func(t *store.Tx) error {
		if c, err = findClaim(t, id); err != nil {
			return err
		}
		if !c.Live() {
			return nil
		}
		if err := op.checkClaimOwner(t, &c); err != nil {
			return err
		}
		return t.EndClaim(&c, api.ClaimReleasedByOwner, "its holder released it")
	})
	return c, err
}

// BreakClaim ends a workload claim at an operator's request.
func (op Operations) BreakClaim(ctx context.Context, id string, b api.ClaimBreak) (c api.Claim, err error) {
	if strings.TrimSpace(b.Reason) == "" || len(b.Reason) > api.MaxReasonBytes || !api.Printable(b.Reason) {
		return c, api.Invalid("reason", "give a reason for breaking the claim, in one line of at most %d bytes; it is shown to the holder",
			api.MaxReasonBytes)
	}
	err = op.Write(ctx, "breaking a claim", op.Now(), op.by, func(t *store.Tx) error {
		if c, err = findClaim(t, id); err != nil {
			return err
		}
		if !c.Live() {
			return nil
		}
		return t.EndClaim(&c, api.ClaimBroken, b.Reason)
	})
	return c, err
}

// leaseGrace tracks how long this process has been checking workload claims for expiry
// without interruption. The external schedulers that hold claims cannot renew them while the control
// plane or its database is down, so leases get a grace period after an outage.
type leaseGrace struct {
	mu    sync.Mutex
	since time.Time // when the current run of uninterrupted checks began
	last  time.Time // the last successful check; zero after a failure
}

// maxCheckGap is the longest gap between lease expiry checks that does not count as an
// outage.
const maxCheckGap = time.Minute

// recordCheck records a successful lease expiry check and returns the time since which
// claim holders have been able to renew.
func (c *leaseGrace) recordCheck(now time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	// Drop the monotonic reading, because leases use the wall clock. A jump of that clock then counts as
	// an outage, which is right: the holders had no time to renew.
	now = now.Round(0)
	if c.last.IsZero() || now.Sub(c.last) > maxCheckGap || now.Before(c.last) {
		c.since = now
	}
	c.last = now
	return c.since
}

// recordFailure records that a lease expiry check could not reach the database.
func (c *leaseGrace) recordFailure() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = time.Time{}
}

// setGraceUntil sets k.GraceUntil to one lease period after the end of the last outage, if that is
// later than k.ExpiresAt.
func (c *leaseGrace) setGraceUntil(k *api.Claim) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last.IsZero() || !k.Live() {
		return
	}
	if until := c.since.Add(time.Duration(k.Lease) * time.Second); until.After(k.ExpiresAt) {
		k.GraceUntil = &until
	}
}

// ExpireClaims ends workload claims whose lease has expired, provided the holder had a
// full lease period in which to renew.
func (s *Service) ExpireClaims(ctx context.Context, now time.Time) (ended int, err error) {
	var due []api.Claim
	if err := s.Read(ctx, "finding expired claims", func(r *db.ReadTx) (err error) {
		due, err = store.FindClaims(r, expiredClaimsQuery, now)
		return err
	}); err != nil {
		s.grace.recordFailure()
		return 0, err
	}
	since := s.grace.recordCheck(now)
	for _, d := range due {
		if now.Sub(since) < time.Duration(d.Lease)*time.Second {
			continue // the holder has not had a full lease period to renew since the last outage
		}
		expired := false
		failure := s.Write(ctx, "ending a claim", now, api.SystemCaller, func(t *store.Tx) error {
			c, err := findClaim(t, d.ID)
			if err != nil {
				return err
			}
			expired = c.Live() && !t.Now.Before(c.ExpiresAt)
			if !expired {
				return nil // the claim was renewed or released after the query
			}
			return t.EndClaim(&c, api.ClaimExpired, "its holder did not renew it")
		})
		if failure != nil {
			err = failure
		} else if expired {
			ended++
		}
	}
	return ended, err
}

// PurgeClaim deletes an ended workload claim that is past retention.
func PurgeClaim(t *store.Tx, id string) (bool, error) { return t.PurgeEnded(dropClaimQuery, id) }
