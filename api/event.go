package api

import (
	"context"
	"encoding/json"
	"time"
)

// EventService streams changes and setup progress.
type EventService interface {
	// Events calls f for each event until ctx ends or f returns an error.
	//
	// An event with an empty Kind is a checkpoint: all events up to its ID have been delivered.
	// One follows the requested past events, and more are sent periodically. A consumer that falls
	// behind gets CodeUnavailable and should resume after the last ID it received.
	Events(ctx context.Context, q EventQuery, f func(FeedEvent) error) error
}

// A FeedEvent is a change (ID is its number in the audit and in the change
// feed) or a line of an install on its way (no ID: it cannot be resumed from,
// the install log has it).
type FeedEvent struct {
	ID      int64           `json:"id,omitempty"`
	Kind    string          `json:"kind"`    // registration.approve_setup, boot-record.admit, registration.progress, …
	Subject string          `json:"subject"` // registration/UUID, boot-record/MAC, …
	At      time.Time       `json:"at"`
	Actor   string          `json:"actor,omitempty"`
	Detail  json.RawMessage `json:"detail,omitempty"`
}

// ProgressKind is the kind of events that tell of an install on its way. Their
// detail is a ProgressDetail.
const ProgressKind = "registration.progress"

// A ProgressDetail is the detail of a progress event.
type ProgressDetail struct {
	OperationID string `json:"operation_id"`
	Epoch       int64  `json:"setup_epoch"`
	InstallLine
}

// FromNow, as EventQuery.After, asks for what is yet to come.
const FromNow = -1

// An EventQuery selects events.
type EventQuery struct {
	After   int64  // the last ID heard; 0: from the beginning; FromNow
	Last    int    // with FromNow: look back over that many changes first
	Subject string // exactly
	Kind    string // a kind, or what it begins with
}
