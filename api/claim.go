package api

import (
	"context"
	"time"
)

// ClaimService manages workload claims, by which other schedulers (Kubernetes, Nomad, a
// VM manager) record that they still need a node or disk. Claims are unrelated to the
// approval codes used for enrollment. A drain or graceful removal asks the scheduler behind each
// claim to move its workloads away, and waits for the claim to end. An expunge (a forced,
// permanent removal) does not wait.
//
// Only the caller that created a claim can renew or release it. A claim that is not
// renewed expires with its lease in any state, so a dead scheduler blocks a node for at
// most one lease.
type ClaimService interface {
	// Claims returns one page of workload claims, oldest first.
	Claims(ctx context.Context, f ClaimFilter) (Page[Claim], error)
	// Claim returns one workload claim. If w is not zero, it first waits up to w.Wait for the claim
	// to leave the state w.Unless.
	Claim(ctx context.Context, id string, w ClaimWait) (Claim, error)
	// AddClaim records that the caller's workloads need a node or disk. If the caller
	// already has that claim, it is renewed.
	AddClaim(ctx context.Context, n CreateClaimRequest) (Claim, error)
	// RenewClaim starts a new lease on a workload claim.
	RenewClaim(ctx context.Context, id string, r ClaimRenewal) (Claim, error)
	// ReleaseClaim ends the caller's workload claim, which unblocks operations that
	// wait for it.
	ReleaseClaim(ctx context.Context, id string) (Claim, error)
	// BreakClaim lets an operator end another caller's workload claim.
	BreakClaim(ctx context.Context, id string, b ClaimBreak) (Claim, error)
}

// The operations of ClaimService.
var (
	OpClaims = &Operation{
		Route: "GET /v1/claims", Actions: []Action{ActNodeRead, ActClaim},
		ID: "list-claims", Summary: "List the claims of other schedulers",
		Limited: LimitedFiltered,
	}
	OpClaim = &Operation{
		Route: "GET /v1/claims/{id}", Actions: []Action{ActNodeRead, ActClaim},
		ID: "get-claim", Summary: "Get a claim, optionally waiting for its state to change",
		LongPoll: true,
	}
	OpAddClaim = &Operation{
		Route: "POST /v1/claims", Actions: []Action{ActClaim},
		ID: "add-claim", Summary: "Claim a node or disk, or renew the caller's existing claim",
		Status: 201,
	}
	OpRenewClaim = &Operation{
		Route: "POST /v1/claims/{id}/renew", Actions: []Action{ActClaim},
		ID: "renew-claim", Summary: "Renew the caller's claim",
	}
	OpReleaseClaim = &Operation{
		Route: "POST /v1/claims/{id}/release", Actions: []Action{ActClaim}, DryRun: true,
		ID: "release-claim", Summary: "Release the caller's claim",
	}
	OpBreakClaim = &Operation{
		Route: "POST /v1/claims/{id}/break", Actions: []Action{ActClaimBreak}, DryRun: true,
		ID: "break-claim", Summary: "End another caller's claim",
	}
)

// ClaimState is the lifecycle state of a workload claim.
type ClaimState string

const (
	// A claim in state ClaimActive or ClaimDraining ends when its lease expires, at the latest. The
	// holder of a draining claim should evacuate its workloads and release the claim.
	ClaimActive   ClaimState = "active"
	ClaimDraining ClaimState = "draining"
	// ClaimReleased is the final state. Claim.Ended gives the cause.
	ClaimReleased ClaimState = "released"
)

// ClaimStates lists every state.
var ClaimStates = []ClaimState{ClaimActive, ClaimDraining, ClaimReleased}

// ClaimEnd is the reason why a workload claim ended.
type ClaimEnd string

const (
	ClaimReleasedByOwner ClaimEnd = "released" // by the caller that created it
	ClaimExpired         ClaimEnd = "expired"
	ClaimBroken          ClaimEnd = "broken" // by an operator
	// ClaimGone means that the node or disk was expunged or left the fleet.
	ClaimGone ClaimEnd = "gone"
)

// Lease durations. A workload claim expires if it is not renewed within its lease.
const (
	DefaultClaimLease = 10 * time.Minute
	MinClaimLease     = 10 * time.Second
	MaxClaimLease     = 24 * time.Hour
)

// A Claim records that another scheduler still needs a node or disk.
type Claim struct {
	ID          string     `json:"claim_id"`
	NodeID      string     `json:"node_id"`
	DiskID      string     `json:"disk_id,omitempty"` // empty for a claim on the whole node
	Holder      string     `json:"holder"`            // name of the scheduler, such as kubernetes/prod
	Reason      string     `json:"reason,omitempty"`  // the holder's workloads on the node or disk
	State       ClaimState `json:"state"`
	Since       time.Time  `json:"since"`                  // when the claim entered State
	StateReason string     `json:"state_reason,omitempty"` // why the claim is draining or ended
	Ended       ClaimEnd   `json:"ended,omitempty"`
	CreatedAt   time.Time  `json:"created_at"`
	CreatedBy   string     `json:"created_by"`
	// Lease is the number of seconds that each renewal lasts. ExpiresAt is the end of
	// the current lease.
	Lease     int       `json:"lease_seconds"`
	ExpiresAt time.Time `json:"expires_at"`
	// GraceUntil extends the claim beyond ExpiresAt after an outage of the control plane. The
	// holder could not renew during the outage, so it gets one full lease from the end of the
	// outage.
	GraceUntil *time.Time `json:"grace_until,omitempty"`
	// NodeName is the hostname or else the serial number of the node. Only lists set it.
	NodeName string `json:"node_name,omitempty"`
}

// Deadline returns the time at which the workload claim expires unless it is renewed. That is
// ExpiresAt, or GraceUntil if it is set and ExpiresAt has passed.
func (c Claim) Deadline(now time.Time) time.Time {
	if c.GraceUntil != nil && !now.Before(c.ExpiresAt) {
		return *c.GraceUntil
	}
	return c.ExpiresAt
}

// Live reports whether the workload claim still blocks the drain and removal of its
// node or disk.
func (c Claim) Live() bool { return c.State != ClaimReleased }

// MaxClaimHolderBytes limits the name of a claim's holder.
const MaxClaimHolderBytes = 64

// A CreateClaimRequest creates a workload claim on either a node or a disk. A holder has at most
// one claim on each node or disk.
type CreateClaimRequest struct {
	NodeID string `json:"node_id,omitempty"`
	DiskID string `json:"disk_id,omitempty"`
	Holder string `json:"holder"`
	Reason string `json:"reason,omitempty"`
	Lease  int    `json:"lease_seconds,omitempty"` // 0 means DefaultClaimLease; at most MaxClaimLease
}

// A ClaimRenewal renews a workload claim and optionally changes its lease or reason.
type ClaimRenewal struct {
	Lease  int    `json:"lease_seconds,omitempty"` // 0 keeps the current lease
	Reason string `json:"reason,omitempty"`        // empty keeps the current reason
}

// A ClaimBreak gives an operator's reason for ending a workload claim, for the audit
// log.
type ClaimBreak struct {
	Reason string `json:"reason"`
}

// A ClaimFilter selects workload claims.
type ClaimFilter struct {
	Paging
	NodeID string `query:"node" maxLength:"256" doc:"ID of a node; includes the claims on its disks"`
	Holder string `query:"holder" maxLength:"256" doc:"Holder"`
	Ended  bool   `query:"ended" doc:"Include claims that ended in the last 30 days"`
	Search string `query:"search" maxLength:"256" doc:"Text in the ID, holder or reason, ignoring case"`
}

// A ClaimWait delays the response to a request until a workload claim has left the state given in
// the field Unless, but at most for the duration Wait.
type ClaimWait struct {
	Unless ClaimState    `query:"unless" enum:"active,draining,released" doc:"With wait: respond once the claim is not in this state"`
	Wait   time.Duration `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for the claim to leave the state given by unless"`
}
