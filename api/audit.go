package api

import (
	"context"
	"encoding/json"
	"time"
)

// AuditService reads the audit log.
type AuditService interface {
	// Audit returns the entries with a sequence number above f.After, oldest first.
	Audit(ctx context.Context, f AuditFilter) ([]AuditEntry, error)
	// VerifyAudit verifies the hash chain of the audit log.
	VerifyAudit(ctx context.Context) (AuditVerdict, error)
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
}

// An AuditVerdict is the result of verifying the audit log's hash chain.
type AuditVerdict struct {
	OK         bool   `json:"ok"`
	VerifiedTo int64  `json:"verified_to"`         // last valid entry
	BrokenAt   int64  `json:"broken_at,omitempty"` // first invalid entry
	Reason     string `json:"reason,omitempty"`
	Head       string `json:"head,omitempty"` // hash of entry VerifiedTo
}

// An AuditFilter selects audit entries. If none match, the call waits up to Wait for
// one.
type AuditFilter struct {
	After   int64
	Subject string
	Limit   int
	Wait    time.Duration
}
