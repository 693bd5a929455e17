package store

import (
	"encoding/json"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/burnin"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/lifecycle"
)

// SelectBurnIns is a query without a WHERE clause whose rows ScanBurnIn can read.
const SelectBurnIns = `SELECT document, execution, parts,
 EXISTS (SELECT 1 FROM registrations r WHERE r.server_uuid = burn_ins.server_uuid AND r.state = 'approved'),
 COALESCE((SELECT COALESCE(NULLIF(r.hostname, ''), NULLIF(r.serial, ''))
 FROM registrations r WHERE r.server_uuid = burn_ins.server_uuid), server_uuid) FROM burn_ins`

var (
	burnInQuery     = db.Define("burn-ins/get", SelectBurnIns+` WHERE server_uuid = $1`)
	nodeBurnInQuery = db.Define("burn-ins/of-node", SelectBurnIns+` WHERE node_id = $1 AND deadline IS NOT NULL`)
	openTasksQuery  = db.Define("burn-ins/open", SelectBurnIns+` WHERE deadline >= 0 ORDER BY deadline`)
	dropBurnInQuery = db.Define("burn-ins/drop", `DELETE FROM burn_ins WHERE server_uuid = $1`)
	putBurnInQuery  = db.Define("burn-ins/put", `
INSERT INTO burn_ins (server_uuid, node_id, burn_in_id, seconds, model, state, requested_at, deadline, execution,
 document, parts)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)
ON CONFLICT (server_uuid) DO UPDATE SET node_id = $2, burn_in_id = $3, seconds = $4, model = $5, state = $6,
 requested_at = $7, deadline = $8, execution = $9, document = $10, parts = $11`)
)

// A BurnIn is the stored record of a machine's newest burn-in, a stress test of its hardware.
type BurnIn struct {
	api.BurnIn
	Execution string // the ID by which the machine identified this run of the test in its first report
	Parts     string // the burnin.Parts.Digest of the tested parts; empty until a report says that the tests are done
	Approved  bool   // the machine is approved now; derived when reading, and not saved
}

// ScanBurnIn reads a row of SelectBurnIns.
func ScanBurnIn(scan db.Scan) (*BurnIn, error) {
	b := new(BurnIn)
	err := scan(db.JSON(&b.BurnIn), &b.Execution, &b.Parts, &b.Approved, &b.Name)
	return b, err
}

func findOneBurnIn(from db.Querier, q *db.Query, id string) (*BurnIn, error) {
	b, _, err := db.CollectOne(from, q, []any{id}, ScanBurnIn)
	return b, err
}

// FindBurnIn returns a machine's newest burn-in, or nil.
func FindBurnIn(from db.Querier, uuid string) (*BurnIn, error) {
	return findOneBurnIn(from, burnInQuery, uuid)
}

// FindOpenBurnIn returns a node's unfinished burn-in, or nil.
func FindOpenBurnIn(from db.Querier, nodeID string) (*BurnIn, error) {
	return findOneBurnIn(from, nodeBurnInQuery, nodeID)
}

// PutBurnIn saves b in place of its machine's earlier burn-in, and restarts its timeout.
func (t *Tx) PutBurnIn(b *BurnIn) error {
	b.Deadline = burnin.Deadline(&b.BurnIn, t.Now)
	document, err := json.Marshal(b.BurnIn)
	if err != nil {
		return err
	}
	_, err = t.Exec(putBurnInQuery, b.ServerUUID, b.NodeID, b.ID, int64(b.Seconds), b.Model, string(b.State),
		b.RequestedAt, b.Deadline, b.Execution, string(document), b.Parts)
	return err
}

// RewindBurnIns corrects the times of the unfinished burn-ins that were stored while the control plane's
// clock was ahead. clockLead is how far ahead it was. Each burn-in keeps the running time that it has
// accumulated.
func (t *Tx) RewindBurnIns(clockLead time.Duration) error {
	open, err := db.Collect(t, openTasksQuery, nil, ScanBurnIn)
	if err != nil {
		return err
	}
	for _, b := range open {
		requestedInFuture := clock.IsFuture(b.RequestedAt, t.Now)
		if requestedInFuture {
			b.RequestedAt = b.RequestedAt.Add(-max(clockLead, b.RequestedAt.Sub(t.Now)))
		}
		// Saving also sets a new deadline, so save if the stored deadline is later than a new one would be.
		if requestedInFuture || clock.IsFuture(*b.Deadline, *burnin.Deadline(&b.BurnIn, t.Now)) {
			if err := t.PutBurnIn(b); err != nil {
				return err
			}
		}
	}
	return nil
}

// IsBurnInAction reports whether an audit action is about a burn-in.
func IsBurnInAction(action string) bool { return strings.HasSuffix(action, "_burn_in") }

// AuditBurnIn records an action on b.
func (t *Tx) AuditBurnIn(action string, b *BurnIn) (err error) {
	detail := db.Detail{"burn_in_id": b.ID, "duration_seconds": b.Seconds}
	if b.Problem != "" {
		detail["problem"] = b.Problem
	}
	if b.NodeID != "" {
		_, err = t.Audit(action, NodeSubject(b.NodeID), detail)
	} else {
		_, err = t.Audit(action, RegistrationSubject(b.ServerUUID), detail)
	}
	return err
}

// EndBurnIn ends the burn-in b with the event e, and updates its machine's conditions. It does nothing
// if b is nil or has already ended.
func (t *Tx) EndBurnIn(b *BurnIn, e api.Event, problem string) error {
	if b == nil || !b.State.IsOpen() {
		return nil
	}
	e, err := burnin.End(&b.BurnIn, e, problem, t.Now)
	if err != nil {
		return err
	}
	// The audit log attributes a result to whoever requested the burn-in, but not a cancellation.
	if e != lifecycle.CancelBurnIn && e != lifecycle.WithdrawBurnIn {
		defer t.ActFor(api.Cause{By: b.RequestedBy})()
	}
	if err := t.AuditBurnIn(string(e), b); err != nil {
		return err
	}
	return t.PutBurnInResult(b)
}

// PutBurnInResult saves a burn-in that has ended, with the conditions that follow from it.
func (t *Tx) PutBurnInResult(b *BurnIn) error {
	if err := t.PutBurnIn(b); err != nil {
		return err
	}
	return t.ReportConditions(b.ServerUUID, burnin.Conditions(&b.BurnIn))
}

// FindBurnInParts returns the parts that a burn-in of a machine tests.
func FindBurnInParts(from db.Querier, r *Registration) (burnin.Parts, error) {
	last, err := FindLatestCollection(from, r.ServerUUID)
	if err != nil {
		return burnin.Parts{}, err
	}
	h, err := last.Hardware()
	disks := r.Disks // from the inspection of the disks before setup, which is more exact than the machine's first report
	if r.State == api.Approved && last.Source == api.SourceHost {
		disks = nil
		for _, d := range h.Disks {
			disks = append(disks, d.Disk)
		}
	}
	return burnin.PartsOf(h, disks), err
}

// ForgetOutdatedBurnIn deletes a machine's passed burn-in if the machine's parts have changed since.
// Call it after the machine's disks have been inspected for setup (the survey).
func (t *Tx) ForgetOutdatedBurnIn(r *Registration) error {
	b, err := FindBurnIn(t, r.ServerUUID)
	if err != nil {
		return err
	}
	if b == nil || b.State != api.BurnInPassed {
		return nil
	}
	parts, err := FindBurnInParts(t, r)
	if err != nil {
		return err
	}
	if parts.Digest == b.Parts {
		return nil
	}
	b.Problem = "the machine's parts have changed since it passed"
	if err := t.AuditBurnIn(string(lifecycle.WithdrawBurnIn), b); err != nil {
		return err
	}
	if _, err := t.Exec(dropBurnInQuery, r.ServerUUID); err != nil {
		return err
	}
	return t.ForgetConditions(r.ServerUUID, api.SourceBurnIn)
}

// IsIdle reports whether a machine in state s awaits setup or is drained, and so can have a burn-in.
func IsIdle(s lifecycle.State) bool {
	isDrained := s.Registration == api.Approved && s.NodePolicy == api.PolicyQuiesce && s.NodeState == api.NodeQuiesced
	return s.Registration == api.AwaitingSetup || isDrained
}

// startsAfresh reports whether a transition registers, resets or deletes a machine.
func startsAfresh(old, next lifecycle.State) bool {
	// A machine that awaits setup again after a failed setup has not been reset.
	isReset := next.Registration == api.AwaitingSetup && old.Registration != api.SettingUp
	return old.Registration != next.Registration && (isReset || next.Registration == lifecycle.NoRegistration)
}

// syncBurnIn updates a machine's burn-in when its lifecycle state changes from old to next. It ends the
// burn-in if the machine no longer awaits setup or is no longer drained. If the machine is reset or
// deleted, it also deletes the result, so that the boot policy asks for a new burn-in.
func (t *Tx) syncBurnIn(m *Machine, old, next lifecycle.State) error {
	dropsResult := startsAfresh(old, next)
	stopsIdling := IsIdle(old) && !IsIdle(next)
	if !dropsResult && !stopsIdling {
		return nil
	}
	b, err := FindBurnIn(t, m.UUID)
	if err != nil {
		return err
	}
	if b == nil {
		return nil
	}
	problem := "the machine was disabled, reset or removed"
	if next.Registration == api.Approved {
		problem = "the node's drain ended"
	}
	if err := t.EndBurnIn(b, lifecycle.WithdrawBurnIn, problem); err != nil {
		return err
	}
	if !dropsResult {
		return nil
	}
	_, err = t.Exec(dropBurnInQuery, m.UUID)
	return err
}

// withdrawBurnIn ends a machine's unfinished burn-in, if it has one. problem says why.
func (t *Tx) withdrawBurnIn(uuid, problem string) error {
	b, err := FindBurnIn(t, uuid)
	if err != nil {
		return err
	}
	return t.EndBurnIn(b, lifecycle.WithdrawBurnIn, problem)
}

// WithdrawBurnIns ends every unfinished burn-in; problem says why. A burn-in that the boot policy
// started and that has found no fault is also deleted, so that the policy starts another.
func (t *Tx) WithdrawBurnIns(problem string) error {
	open, err := db.Collect(t, openTasksQuery, nil, ScanBurnIn)
	if err != nil {
		return err
	}
	for _, b := range open {
		if err := t.EndBurnIn(b, lifecycle.WithdrawBurnIn, problem); err != nil {
			return err
		}
		if b.State == api.BurnInCanceled && b.RequestedBy == api.SystemCaller.String() {
			if _, err := t.Exec(dropBurnInQuery, b.ServerUUID); err != nil {
				return err
			}
		}
	}
	return nil
}
