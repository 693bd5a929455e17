package api

import (
	"context"
	"time"
)

// ClaimService lets other schedulers (Kubernetes, Nomad, a VM manager) record that they still
// need a node or disk. Quiescing and graceful removal ask each claim to drain and wait for it;
// an expunge does not wait.
//
// Only the caller that created a claim can renew or release it. A claim that is not renewed
// expires with its lease in any state, so a dead scheduler blocks a node for at most one
// lease.
type ClaimService interface {
	// Claims returns the claims that match f.
	Claims(ctx context.Context, f ClaimFilter) ([]Claim, error)
	// Claim returns one claim. With a non-zero w, it first waits for the state to change.
	Claim(ctx context.Context, id string, w ClaimWait) (Claim, error)
	// AddClaim claims a node or disk. If the caller already has that claim, it is renewed.
	AddClaim(ctx context.Context, n CreateClaimRequest) (Claim, error)
	// RenewClaim starts a new lease.
	RenewClaim(ctx context.Context, id string, r ClaimRenewal) (Claim, error)
	// ReleaseClaim ends the caller's claim, which unblocks operations that wait for it.
	ReleaseClaim(ctx context.Context, id string) (Claim, error)
	// BreakClaim lets an operator end another caller's claim.
	BreakClaim(ctx context.Context, id string, b ClaimBreak) (Claim, error)
}

// ClaimState is how far a claim is.
type ClaimState string

const (
	// ClaimHeld and ClaimDraining end with the lease at the latest. The holder of
	// one that drains is to take away what it has there, and to release it.
	ClaimHeld     ClaimState = "held"
	ClaimDraining ClaimState = "draining"
	// ClaimReleased is over, and rests. Claim.Ended says how it came to that.
	ClaimReleased ClaimState = "released"
)

// ClaimStates lists every state.
var ClaimStates = []ClaimState{ClaimHeld, ClaimDraining, ClaimReleased}

// ClaimEnd is how a claim ended.
type ClaimEnd string

const (
	ClaimReleasedByOwner ClaimEnd = "released" // by its maker
	ClaimExpired         ClaimEnd = "expired"
	ClaimBroken          ClaimEnd = "broken" // by an operator
	// ClaimGone: the node or disk was expunged, or is in the fleet no more.
	ClaimGone ClaimEnd = "gone"
)

// How long a claim holds without being renewed.
const (
	DefaultClaimLease = 10 * time.Minute // if its maker does not say
	MinClaimLease     = 10 * time.Second
	MaxClaimLease     = 24 * time.Hour
)

// A Claim is one scheduler's word that it still needs a node or a disk.
type Claim struct {
	ID          string     `json:"claim_id"`
	NodeID      string     `json:"node_id"`
	DiskID      string     `json:"disk_id,omitempty"` // empty: the whole node
	Holder      string     `json:"holder"`            // which scheduler, for people: kubernetes/prod
	Reason      string     `json:"reason,omitempty"`  // what it has there
	State       ClaimState `json:"state"`
	Since       time.Time  `json:"since"`                  // it is in this state
	StateReason string     `json:"state_reason,omitempty"` // it drains, or ended
	Ended       ClaimEnd   `json:"ended,omitempty"`
	CreatedAt   time.Time  `json:"created_at"`
	CreatedBy   string     `json:"created_by"`
	// Lease is how long it holds after each renewal, ExpiresAt when that is over.
	Lease     int       `json:"lease_seconds"`
	ExpiresAt time.Time `json:"expires_at"`
	// GraceUntil is when it is over at the latest, if that is later: while no control
	// plane was there nobody could renew it, so it is given a whole lease from then on.
	GraceUntil *time.Time `json:"grace_until,omitempty"`
}

// Deadline is when it is over unless it is renewed.
func (c Claim) Deadline(now time.Time) time.Time {
	if c.GraceUntil != nil && !now.Before(c.ExpiresAt) {
		return *c.GraceUntil
	}
	return c.ExpiresAt
}

// Live tells whether something waits for it.
func (c Claim) Live() bool { return c.State != ClaimReleased }

// A CreateClaimRequest names a node or a disk. A holder has one claim on each.
type CreateClaimRequest struct {
	NodeID string `json:"node_id,omitempty"`
	DiskID string `json:"disk_id,omitempty"`
	Holder string `json:"holder"`
	Reason string `json:"reason,omitempty"`
	Lease  int    `json:"lease_seconds,omitempty"` // 0: ten minutes; at most a day
}

// A ClaimRenewal may change the length of the lease, and what the holder still
// has there.
type ClaimRenewal struct {
	Lease  int    `json:"lease_seconds,omitempty"` // 0: as it was
	Reason string `json:"reason,omitempty"`        // empty: as it was
}

// A ClaimBreak says why, to whoever asks later.
type ClaimBreak struct {
	Reason string `json:"reason"`
}

// A ClaimFilter with a zero field does not filter by it. Ended lists those that
// are over, too, as long as they are kept.
type ClaimFilter struct {
	NodeID string
	Holder string
	Ended  bool
}

// A ClaimWait waits up to Wait while a claim's state is Unless.
type ClaimWait struct {
	Unless ClaimState
	Wait   time.Duration
}
