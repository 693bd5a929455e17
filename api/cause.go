package api

import (
	"context"
	"time"
)

// A Cause says who asked for a change, and why. When the control plane or an agent carries the
// change out later, the audit entries for that work include these fields in their detail.
type Cause struct {
	By      string `json:"requested_by,omitempty"` // operator:NAME or key:ID; empty if muster decided
	Reason  string `json:"reason,omitempty"`
	Rollout string `json:"rollout_id,omitempty"` // ID of the rollout that made the change
}

// MaxReasonBytes limits the length of the reason that a caller gives for a change.
const MaxReasonBytes = 512

type reasonKey struct{}

// WithReason returns a context that carries a reason, which must be one line of text. API calls
// made with that context record the reason in the audit log, if Operation.AcceptsReason is true
// for them. With an empty reason, WithReason returns ctx unchanged.
func WithReason(ctx context.Context, reason string) context.Context {
	if reason == "" {
		return ctx
	}
	return context.WithValue(ctx, reasonKey{}, reason)
}

// ReasonOf returns the reason that was passed to WithReason, or "".
func ReasonOf(ctx context.Context) string {
	reason, _ := ctx.Value(reasonKey{}).(string)
	return reason
}

// AcceptsReason reports whether o takes the parameter "reason" for the audit log. Every operation
// by which an operator changes something does. The same operations accept an idempotency key.
func (o *Operation) AcceptsReason() bool { return o.AcceptsIdempotencyKey() }

// A HistoryEntry is one thing that happened to a machine.
type HistoryEntry struct {
	Seq    int64     `json:"seq"` // sequence number of the audit entry
	At     time.Time `json:"at"`
	Action string    `json:"action"` // action of the audit entry
	// Text says what happened, who asked for it and why, as in "rebooted by ada: kernel update".
	Text string `json:"text"`
	Cause
	// State is the state that the machine's registration entered, or "deleted". It is empty if the
	// registration's state did not change. Until is when the registration left that state, or nil
	// if it has not.
	State string     `json:"state,omitempty"`
	Until *time.Time `json:"until,omitempty"`
}

// A HistoryFilter selects a page of a machine's history.
type HistoryFilter struct {
	Paging
	All bool `query:"all" doc:"Include muster's internal steps"`
}
