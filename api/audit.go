package api

import (
	"context"
	"encoding/json"
	"strconv"
	"strings"
	"time"
)

// AuditService reads the audit log.
type AuditService interface {
	// Audit returns one page of audit entries, oldest first unless f.NewestFirst is set. Unless
	// f.Archived is set, it omits archived entries, and returns CodeGone if the cursor points at
	// one. A subject, actor or kind that does not exist is a CodeInvalid problem.
	//
	// One call examines a limited number of entries. If few entries match the filter, a page can be
	// empty although more pages follow.
	Audit(ctx context.Context, f AuditFilter) (Page[AuditEntry], error)
	// VerifyAudit verifies the hash chain of the audit log, including its archives.
	VerifyAudit(ctx context.Context) (AuditVerdict, error)
	// AuditCheckpoint returns a signed statement of the newest audit entry's sequence number and hash.
	AuditCheckpoint(ctx context.Context) (AuditCheckpoint, error)
}

// The operations of AuditService.
var (
	OpAudit = &Operation{
		Route: "GET /v1/audit", Actions: []Action{ActAuditRead},
		ID: "list-audit", Summary: "List audit entries, oldest first by default",
		LongPoll: true,
		Limited:  LimitedFiltered,
	}
	OpVerifyAudit = &Operation{
		Route: "GET /v1/audit/verify", Actions: []Action{ActAuditRead},
		ID: "verify-audit", Summary: "Verify the audit log's hash chain, including its archives",
		Limits:  Limits{Queue: ExpensiveQueue},
		Timeout: time.Hour, // it reads the whole log and its archives
	}
	OpAuditCheckpoint = &Operation{
		Route: "GET /v1/audit/checkpoint", Actions: []Action{ActAuditRead},
		ID: "get-audit-checkpoint", Summary: "Get a signed checkpoint of the audit log, and the public key",
	}
)

// An AuditCheckpoint is a signed statement that the audit log contained a certain entry. Because of
// the hash chain, it also covers all earlier entries. An export of the log ends with a checkpoint.
type AuditCheckpoint struct {
	Checkpoint string `json:"checkpoint" doc:"A signed note (c2sp.org/signed-note) with the entry's sequence number and hash"`
	PublicKey  string `json:"public_key" doc:"The Ed25519 key that verifies the note"`
}

// An AuditEntry is one entry of the hash-chained audit log. Seq is also its position in
// the change feed.
type AuditEntry struct {
	Seq      int64           `json:"seq"`
	At       time.Time       `json:"at"`
	Actor    string          `json:"actor"`   // operator:NAME, key:ID, node:ID, anonymous or system
	Action   string          `json:"action"`  // the lifecycle event or the name of the change
	Subject  string          `json:"subject"` // registration/UUID, boot-record/MAC, …
	Detail   json.RawMessage `json:"detail,omitempty"`
	PrevHash string          `json:"prev_hash"`
	Hash     string          `json:"hash"`
	// SubjectName and ActorName are the current names of a subject or actor that the entry
	// identifies only by ID. They are set only if AuditFilter.WithNames is, and are not part of the
	// log.
	SubjectName string `json:"subject_name,omitempty"`
	ActorName   string `json:"actor_name,omitempty"`
}

// The audit entry of a refused request has the action ActionRefused. Its subject is
// RefusalSubjectPrefix and the ID of the operation.
const (
	ActionRefused        = "refused"
	RefusalSubjectPrefix = "request/"
)

// IsRefusalSubject reports whether the audit entries of a subject record refused requests
// rather than changes.
func IsRefusalSubject(subject string) bool { return strings.HasPrefix(subject, RefusalSubjectPrefix) }

// An AuditVerdict is the result of verifying the audit log's hash chain.
type AuditVerdict struct {
	OK         bool   `json:"ok"`
	VerifiedTo int64  `json:"verified_to"`         // sequence number of the last valid entry
	BrokenAt   int64  `json:"broken_at,omitempty"` // sequence number of the first invalid entry
	Reason     string `json:"reason,omitempty"`
	Head       string `json:"head,omitempty"`        // hash of the last valid entry
	ArchivedTo int64  `json:"archived_to,omitempty"` // sequence number of the last archived entry
}

// An AuditFilter selects audit entries. The cursor is a sequence number; see AfterSeq.
type AuditFilter struct {
	Paging
	// Subject is a subject such as node/ID, or its name such as node/web1. A machine's hostname,
	// serial number or ID by itself selects the entries of all that machine's records,
	// such as its registration and its node.
	Subject string `query:"subject" maxLength:"256" doc:"Such as node/ID or node/web1. A machine's hostname, serial number or ID selects all its subjects"`
	Kind    string `query:"kind" maxLength:"256" doc:"Type of subject, such as node, optionally with an action, such as node.quiesce"`

	Actor string `query:"actor" maxLength:"256" doc:"Actor or its name, such as operator:ada, ada or system. Also selects what was done at the actor's request"`

	People      bool   `query:"people" doc:"Only what operators did. With a subject, also what was done at their request"`
	Search      string `query:"search" maxLength:"256" limited:"refused" doc:"Text in the actor, action, subject or detail, ignoring case"`
	Since       string `query:"since" maxLength:"64" doc:"Earliest time: an age such as 12h or 7d, or in UTC 2026-11-30 or 2026-11-30 14:00, or RFC 3339"`
	Until       string `query:"until" maxLength:"64" doc:"Latest time, written like since. A date includes that day"`
	WithNames   bool   `query:"with_names" doc:"Include the names of subjects and actors"`
	NewestFirst bool   `query:"newest_first" doc:"Start with the newest entry; after then selects older entries"`
	Archived    bool   `query:"archived" limited:"refused" doc:"Include archived entries"`
	// Wait is how long the call waits for an entry if none match.
	Wait time.Duration `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait if there are no entries yet"`
}

// AfterSeq returns the Paging that selects the audit entries after sequence number seq.
func AfterSeq(seq int64) Paging { return Paging{After: strconv.FormatInt(seq, 10)} }
