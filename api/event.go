package api

import (
	"context"
	"encoding/json"
	"strings"
	"time"
)

// EventService streams the changes that the audit log records, and the progress of machines' setups.
type EventService interface {
	// Events calls f for each event until ctx ends or f returns an error.
	//
	// An event with an empty Kind is a checkpoint: all events up to its ID have been delivered. The
	// first checkpoint follows the requested past events, and more are sent periodically. A
	// consumer that falls behind gets CodeUnavailable, and should resume after the last ID that it
	// received. Events returns CodeGone if the events that follow q.After have been archived.
	Events(ctx context.Context, q EventQuery, f func(FeedEvent) error) error
}

// OpEvents is the operation of EventService.
var OpEvents = &Operation{
	Route: "GET /v1/events", Actions: []Action{ActAuditRead, ActRegistrationRead},
	ID:      "events",
	Summary: "Stream changes (requires audit_read) and setup progress (requires registration_read) as server-sent events",
	Custom:  true, Produces: SSEMediaType,
	Limited: LimitedFiltered,
}

// A FeedEvent is a change or a line of setup progress. For a change, ID is its audit
// sequence number. Progress events have no ID and cannot be replayed; the install log
// retains them.
type FeedEvent struct {
	ID      int64           `json:"id,omitempty"`
	Kind    string          `json:"kind"`    // registration.approve_setup, boot-record.admit, registration.progress, …
	Subject string          `json:"subject"` // registration/UUID, boot-record/MAC, …
	At      time.Time       `json:"at"`
	Actor   string          `json:"actor,omitempty"`
	Detail  json.RawMessage `json:"detail,omitempty"`
}

// Event converts the audit entry e to the form in which EventService streams it.
func (e AuditEntry) Event() FeedEvent {
	subjectType, _, _ := strings.Cut(e.Subject, "/")
	kind := subjectType + "." + e.Action
	return FeedEvent{ID: e.Seq, Kind: kind, Subject: e.Subject, At: e.At, Actor: e.Actor, Detail: e.Detail}
}

// ProgressKind is the kind of setup progress events. Their Detail is a ProgressDetail.
const ProgressKind = "registration.progress"

// A ProgressDetail is the detail of a progress event.
type ProgressDetail struct {
	OperationID string `json:"operation_id"`
	Attempt     int64  `json:"setup_attempt"`
	InstallLine
}

// FromNow is the value of EventQuery.After that selects only future events.
const FromNow = -1

// An EventQuery selects events.
type EventQuery struct {
	After   int64  // last ID received, 0 for all events, or FromNow
	Last    int    // with FromNow, the number of past changes to replay first
	Subject string // exact match
	Kind    string // a kind or a prefix of one
}
