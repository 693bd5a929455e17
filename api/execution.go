package api

import (
	"context"
	"time"
)

// Executing is how what the target says is carried out: what waits for another try.
type Executing interface {
	// HookCalls are the calls of webhooks for placements that were lost.
	HookCalls(ctx context.Context, f HookFilter) ([]HookCall, error)
}

// An DeliveryFailure is a node that could not be told what the target says of it.
type DeliveryFailure struct {
	NodeID     string    `json:"node_id"`
	Generation int64     `json:"generation"` // that it could not be told
	Attempts   int       `json:"tries"`
	RetryAt    time.Time `json:"again_at"`
	Error      string    `json:"error"`
}

// A HookCall is a webhook of a module that is called because a placement was lost.
type HookCall struct {
	ID        string `json:"call_id"` // the receiver tells calls apart by it
	Placement string `json:"placement_id"`
	Name      string `json:"placement_name,omitempty"`
	Node      string `json:"node_id"`
	Module    string `json:"module"`
	// Receiver is the scheme and the host of the webhook's URL: the rest may hold a
	// token, and is not shown.
	Receiver  string     `json:"receiver"`
	State     HookState  `json:"state"`
	CreatedAt time.Time  `json:"made_at"`
	Attempts  int        `json:"tries"`
	RetryAt   *time.Time `json:"again_at,omitempty"` // absent: it is not called again
	DoneAt    *time.Time `json:"done_at,omitempty"`
	Error     string     `json:"error,omitempty"` // of the last try
}

// HookState is how far the call of a webhook is.
type HookState string

const (
	HookWaiting HookState = "waiting" // for a try, or for its answer
	HookDone    HookState = "done"
	HookGivenUp HookState = "given_up"
)

// HookStates are all of them.
var HookStates = []HookState{HookWaiting, HookDone, HookGivenUp}

// A HookFilter with a zero field does not filter by it. Lists come ordered by id,
// which begins with that of the placement.
type HookFilter struct {
	State HookState
	After string
	Limit int // 0: 1000
}

// A PlanRun is the last plan that the control plane which answers has made.
type PlanRun struct {
	At time.Time `json:"at"`
	// Seed is what chances are drawn from, the same for a fleet for ever: a number,
	// of more digits than some readers of JSON keep.
	Seed   string     `json:"seed"`
	Report PlanReport `json:"report"`
}
