package store

import (
	"math"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/domain/audit"
)

// auditLimit says how a transaction is subject to its caller's audit budget, which limits the rate of
// audit entries that a machine or an anonymous client can cause.
type auditLimit struct {
	counted  bool             // the entries count against the caller's budget
	enforced bool             // the transaction fails if the budget is spent
	omitted  []api.AuditEntry // the entries that AuditNotice left out because the budget was spent
}

// LimitAudit subjects the transaction to the caller's audit budget. Call it for an anonymous caller;
// Store.Write calls it for nodes, booters and maintainers.
func (t *Tx) LimitAudit() {
	on := t.Store.auditLimiter != nil
	t.auditLimit.counted, t.auditLimit.enforced = on, on
}

// AllowOverAuditBudget lets the transaction succeed although the caller's audit budget is
// spent. The rate of the transaction's audit entries must then be limited in another way: for example,
// they are written with AuditNotice, or each one is the result of an operator's command.
func (t *Tx) AllowOverAuditBudget() { t.auditLimit.enforced = false }

// AuditNotice appends an audit entry that may be dropped, because it only draws attention to something
// that the caller has reported. If the caller's audit budget is spent, the entry is left out, and the
// next entry with this subject and action says how many were omitted.
func (t *Tx) AuditNotice(action, subject string, d db.Detail) error {
	if t.auditLimit.counted {
		wait, omitted := t.Store.auditLimiter.Wait(t.Now, t.Caller, subject, action)
		if wait > 0 {
			t.auditLimit.omitted = append(t.auditLimit.omitted, api.AuditEntry{Subject: subject, Action: action})
			return nil
		}
		if omitted > 0 {
			d["omitted"] = omitted
		}
	}
	_, err := t.Audit(action, subject, d)
	return err
}

// checkAuditBudget refuses the transaction if every one of its audit entries exceeds the caller's rate
// limit. One entry within the limit is enough to pass, because a booter reports on many machines in one
// transaction, and one noisy machine must not block the reports on the others.
func (t *Tx) checkAuditBudget() error {
	entries := t.Audited()
	if !t.auditLimit.enforced || len(entries) == 0 {
		return nil
	}
	shortest := time.Duration(math.MaxInt64)
	for _, e := range entries {
		if t.Caller.Operator != "" && audit.EffectOf(e.Action) == audit.RevokesCredential {
			return nil // a person can always log out, or replace a password
		}
		wait, _ := t.Store.auditLimiter.Wait(t.Now, t.Caller, e.Subject, e.Action)
		shortest = min(shortest, wait)
		if shortest == 0 {
			return nil
		}
	}
	p := api.Problemf(api.CodeTooMany, "cannot record %s for %s: this caller has caused too many audit entries "+
		"(%s); retry later. If this persists, look in \"muster audit ls\" for a value that keeps changing",
		entries[0].Action, entries[0].Subject, ratelimit.DescribeAuditLimits(t.Caller))
	p.RetryAfter = int((shortest + time.Second - 1) / time.Second)
	return p
}

// spendAuditBudget charges the audit entries of a committed transaction to the caller's audit budget.
func (t *Tx) spendAuditBudget() {
	if !t.auditLimit.counted {
		return
	}
	for _, e := range t.Audited() {
		t.Store.auditLimiter.Record(t.Now, t.Caller, e.Subject, e.Action, len(e.Detail))
	}
	for _, e := range t.auditLimit.omitted {
		t.Store.auditLimiter.RecordOmitted(t.Caller, e.Subject, e.Action)
	}
}
