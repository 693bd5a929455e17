package store

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// ClaimColumns are the columns that make an api.Claim. The table claims must have the alias c.
const ClaimColumns = `c.claim_id AS id, c.node_id, c.disk_id, c.holder, c.reason, c.state, c.since, c.state_reason, c.ended,
 c.created_at, c.created_by, c.lease_seconds AS lease, c.expires_at`

// SelectClaims selects workload claims, with which other schedulers reserve a node or a disk.
const SelectClaims = `SELECT ` + ClaimColumns + ` FROM claims c`

var (
	setClaimQuery     = db.Define("claims/set", `UPDATE claims SET state = $2, since = $3, state_reason = $4, ended = $5 WHERE claim_id = $1 AND state = $6`)
	NodeClaimsQuery   = db.Define("claims/of", SelectClaims+` WHERE c.node_id = $1 ORDER BY c.created_at, c.claim_id`)
	nodePolicyQuery   = db.Define("claims/node", `SELECT policy, state FROM nodes WHERE node_id = $1`)
	diskPoliciesQuery = db.Define("claims/disks", `SELECT disk_id, policy, state FROM disks WHERE node_id = $1`)
)

// Audit actions for workload claims. Renewing a claim's lease is not audited, because
// nothing that follows the audit log needs to learn of it.
const (
	actionClaimDrain       = "drain_claim"
	actionClaimCancelDrain = "keep_claim" // the drain request was withdrawn
	actionClaimRelease     = "release_claim"
	actionClaimBreak       = "break_claim"
	ActionClaimExpire      = "expire_claim"
	actionClaimEnd         = "end_claim" // the claimed node or disk left the fleet
)

// ClaimSubject returns the audit subject of a workload claim.
func ClaimSubject(id string) string { return "claim/" + id }

// FindClaims returns the workload claims that q selects.
func FindClaims(from db.Querier, q *db.Query, args ...any) ([]api.Claim, error) {
	return db.OrEmpty(db.Select[api.Claim](from, q, args...))
}

// ClaimDetail adds a workload claim's node, disk and holder to d, and returns d.
func ClaimDetail(c *api.Claim, d db.Detail) db.Detail {
	d["node_id"], d["holder"] = c.NodeID, c.Holder
	if c.DiskID != "" {
		d["disk_id"] = c.DiskID
	}
	return d
}

var claimEndActions = map[api.ClaimEnd]string{
	api.ClaimReleasedByOwner: actionClaimRelease, api.ClaimBroken: actionClaimBreak, api.ClaimExpired: ActionClaimExpire, api.ClaimGone: actionClaimEnd,
}

// EndClaim releases a workload claim and records how it ended.
func (t *Tx) EndClaim(c *api.Claim, how api.ClaimEnd, reason string) error {
	c.Ended = how
	return t.setClaimState(c, api.ClaimReleased, reason, claimEndActions[how])
}

func (t *Tx) setClaimState(c *api.Claim, to api.ClaimState, reason, action string) error {
	prev := c.State
	if c.State != to {
		c.Since = t.Now
	}
	c.State, c.StateReason = to, reason
	if err := t.UpdateOne(setClaimQuery, c.ID, string(to), c.Since, reason, string(c.Ended), string(prev)); err != nil {
		return err
	}
	_, err := t.Audit(action, ClaimSubject(c.ID), ClaimDetail(c, db.Detail{"from": prev, "to": to, "why": reason}))
	return err
}

// ClaimStates holds the policy and state of a node and its disks, which determine the
// states of their workload claims.
type ClaimStates struct {
	policy api.NodePolicy
	state  api.NodeState
	disks  map[string]diskStatus
}

type diskStatus struct {
	Policy api.DiskPolicy
	State  api.DiskState
}

// DesiredClaimStates reads the policies and states of a node and its disks. The result's For method
// gives the state that each workload claim should have.
func (t *Tx) DesiredClaimStates(nodeID string) (w ClaimStates, err error) {
	if _, err = t.Get(nodePolicyQuery, []any{nodeID}, &w.policy, &w.state); err != nil {
		return w, err
	}
	w.disks, err = db.Map[string, diskStatus](t, diskPoliciesQuery, nodeID)
	return w, err
}

// For returns the state that a workload claim should have, and the reason. diskID is the claimed disk,
// or empty for a claim on the whole node. A claim on a removed node or disk is released.
func (w *ClaimStates) For(diskID string) (api.ClaimState, string) {
	d, found := w.disks[diskID]
	switch {
	case w.policy == api.PolicyExpunged:
		return api.ClaimReleased, "the node was expunged, which does not wait for claims"
	case w.state == api.NodeDecommissioned:
		return api.ClaimReleased, "the node is decommissioned"
	case diskID != "" && (!found || d.Policy == api.DiskPolicyExpunged):
		return api.ClaimReleased, "the disk was expunged, which does not wait for claims"
	case d.State == api.DiskDecommissioned:
		return api.ClaimReleased, "the disk is decommissioned"
	case w.policy == api.PolicyGracefulRemove:
		return api.ClaimDraining, "the node is being removed from the fleet"
	case w.policy == api.PolicyQuiesce:
		return api.ClaimDraining, "the node is being drained"
	case d.Policy == api.DiskPolicyGracefulRemove:
		return api.ClaimDraining, "the disk is being removed from the fleet"
	}
	return api.ClaimActive, ""
}

// syncClaims updates the workload claims on a node and its disks to match their current
// policies.
func (t *Tx) syncClaims(nodeID string) error {
	all, err := FindClaims(t, NodeClaimsQuery, nodeID)
	if err != nil {
		return err
	}
	var w ClaimStates
	for i := range all {
		c := &all[i]
		if !c.Live() {
			continue
		}
		if w.disks == nil { // read the states only once a live claim needs them
			if w, err = t.DesiredClaimStates(nodeID); err != nil {
				return err
			}
		}
		state, reason := w.For(c.DiskID)
		switch {
		case state == c.State && reason == c.StateReason:
			continue
		case state == api.ClaimReleased:
			err = t.EndClaim(c, api.ClaimGone, reason)
		case state == api.ClaimDraining:
			err = t.setClaimState(c, state, reason, actionClaimDrain)
		default:
			err = t.setClaimState(c, state, reason, actionClaimCancelDrain)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// BlockingClaims returns those of the given workload claims that block the removal of a disk, or of the
// node if diskID is empty. If includeRemoved is true, it also returns the claims that ended because that
// disk or node left the fleet.
func BlockingClaims(all []api.Claim, diskID string, includeRemoved bool) []api.Claim {
	found := []api.Claim{}
	for _, c := range all {
		endedByRemoval := includeRemoved && c.Ended == api.ClaimGone
		if c.DiskID == diskID && (c.Live() || endedByRemoval) {
			found = append(found, c)
		}
	}
	return found
}
