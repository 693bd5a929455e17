package events

import (
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/refusal"
	"muster.internal/internal/control/store"
)

// refusalBatch is how many audit entries for refused requests are written in one transaction.
const refusalBatch = 100

// A refusalLog holds this replica's refused requests until they are in the audit log. Requests never
// wait for that write, so refusing a request stays cheap and works without the database.
type refusalLog struct {
	*refusal.Aggregator

	saving  sync.Mutex
	unsaved []refusal.Entry // taken from the aggregator, but not yet written
}

// ObserveRefusal counts a refused request for the audit log.
func (s *Service) ObserveRefusal(f httpapi.Refusal) {
	r := refusal.Refusal{
		Class:     refusal.Anonymous,
		Source:    f.Caller.Source,
		Operation: f.Operation,
		Request:   f.Request,
		Code:      string(f.Code),
		Reason:    f.Reason,
	}

	// Rejected credentials may still prove who the caller is, or at least claim an identity.
	caller := f.Caller
	var wrong *auth.WrongPasswordError
	var p *api.Problem
	switch cert := f.Rejected.Certificate; {
	case errors.As(f.Err, &wrong):
		r.Class, r.Claimed = refusal.Login, "operator:"+wrong.Operator
	case cert != nil:
		if _, err := s.Authority.Verify(cert); err == nil {
			caller.NodeID = cert.Subject.CommonName
		}
	case errors.As(f.Err, &p) && p.Type == api.TypeExpunged && f.Rejected.Bearer != "":
		// This error is returned only for the correct secret of a revoked key, so the key ID is proven.
		caller.KeyID, _ = store.ParseSecretID(api.KeyPrefix, f.Rejected.Bearer)
		caller.Scope = api.ScopeAgent
	default:
		r.Claimed = claimedIdentity(f.Rejected.Bearer)
	}
	r.Actor = caller.String()
	switch {
	case caller.IsMachine():
		r.Class = refusal.Machine
	case r.Actor != "anonymous":
		r.Class = refusal.Operator
	}
	s.refusalCount.WithLabelValues(string(r.Class)).Inc()
	s.refusals.Add(s.Now(), r)
}

// claimedIdentity returns "key:ID" or "token:ID" with the public ID in a bearer credential, or "" if
// the credential is malformed. It does not verify the secret.
func claimedIdentity(bearer string) string {
	for prefix, kind := range map[string]string{api.KeyPrefix: "key:", api.TokenPrefix: "token:"} {
		if id, ok := store.ParseSecretID(prefix, bearer); ok && auth.KeyIDPattern.MatchString(id) {
			return kind + strings.Clone(id) // id shares its memory with the secret
		}
	}
	return ""
}

// saveRefusals removes entries from the aggregator of refused requests, using the function take, and
// writes them to the audit log. Entries left over from a failed write are written first. As long as
// that fails, new refusals stay in the aggregator, whose memory is bounded.
func (s *Service) saveRefusals(ctx context.Context, take func(time.Time) []refusal.Entry) error {
	l := s.refusals
	l.saving.Lock()
	defer l.saving.Unlock()
	if err := s.writeUnsavedRefusals(ctx); err != nil {
		return err
	}
	l.unsaved = take(s.Now())
	return s.writeUnsavedRefusals(ctx)
}

func (s *Service) writeUnsavedRefusals(ctx context.Context) error {
	l := s.refusals
	for len(l.unsaved) > 0 {
		batch := make([]db.Refusal, min(refusalBatch, len(l.unsaved)))
		for i := range batch {
			batch[i] = refusalRecord(l.unsaved[i])
		}
		if err := s.AuditRefusals(ctx, s.Now(), batch); err != nil {
			return err
		}
		l.unsaved = l.unsaved[len(batch):]
	}
	return nil
}

// refusalRecord converts an entry of the aggregator to the form that the audit log stores.
func refusalRecord(e refusal.Entry) db.Refusal {
	d := db.Detail{"count": e.Count, "first_at": e.First.UTC()}
	if e.Count > 1 {
		d["last_at"] = e.Last.UTC()
	}
	if s := e.Summary; s != nil {
		d["class"] = e.Class
		d["actors"] = s.Actors
		d["sources"] = s.Sources
		d["operations"] = s.Operations
		return db.Refusal{Actor: api.SystemCaller.String(), Operation: "summary", Detail: d}
	}
	d["source"] = e.Source
	d["request"] = e.Request
	d["code"] = e.Code
	d["reason"] = e.Reason
	if e.Claimed != "" {
		d["claimed"] = e.Claimed
	}
	return db.Refusal{Actor: e.Actor, Operation: e.Operation, Detail: d}
}

// saveDueRefusals writes refused requests to the audit log. The aggregator counts similar refusals
// together for a period, and only those whose period has ended are written.
func (s *Service) saveDueRefusals(ctx context.Context) error {
	return s.saveRefusals(ctx, s.refusals.TakeDue)
}

// FlushRefusals writes all refused requests that have been counted so far to the audit log, without
// waiting for the aggregator's counting periods to end.
func (s *Service) FlushRefusals(ctx context.Context) error {
	return s.saveRefusals(ctx, s.refusals.TakeAll)
}
