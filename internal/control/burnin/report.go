package burnin

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/steps"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/burnin"
	"muster.internal/internal/domain/lifecycle"
)

var (
	// OverdueQuery selects the machines whose burn-in has passed its deadline. Expire ends each burn-in.
	OverdueQuery = db.Define("expiry/burn-ins", `SELECT server_uuid FROM burn_ins WHERE deadline <= $1 ORDER BY deadline`)
	// peersQuery selects the passed burn-ins of other machines of the same model. Its limit keeps the
	// cost of saving a result independent of the size of the fleet.
	peersQuery = db.Define("burn-ins/peers", store.SelectBurnIns+`
WHERE model = $1 AND state = 'passed' AND server_uuid <> $2 ORDER BY requested_at DESC LIMIT 50`)
)

// LinkBurnIn saves a report from the caller's agent about the burn-in of its node.
func (op Operations) LinkBurnIn(ctx context.Context, r api.BurnInReport) error {
	return op.Write(ctx, "saving the report of a burn-in", op.Now(), op.by, func(t *store.Tx) error {
		b, err := store.FindOpenBurnIn(t, op.by.NodeID)
		if err != nil {
			return err
		}
		return saveReport(t, b, r)
	})
}

// ReportTask saves a report that a booter relays from a machine that awaits setup, about its burn-in or its step.
func (op Operations) ReportTask(ctx context.Context, serverUUID string, r api.BusTaskReport) error {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return err
	}
	return op.Write(ctx, "saving the report of a burn-in", op.Now(), op.by, func(t *store.Tx) error {
		m, b, err := findMachineAndBurnIn(t, uuid)
		if err != nil {
			return err
		}
		// Anyone on the boot network can claim a node's UUID, so a node's reports count only if they
		// come from its agent.
		if m.StoredState != api.AwaitingSetup {
			return nil
		}
		if r.Session == "" || r.Session != m.Registration.SessionID {
			return nil // the report did not arrive on the machine's current connection to its booter
		}
		if err := steps.SaveReport(t, m, r); err != nil {
			return err
		}
		if err := saveReport(t, b, r.Report); err != nil {
			return err
		}
		// Count what is now stored about the unapproved machine against the booter's storage quota.
		return t.ChargeWaitingMachine(m)
	})
}

// saveReport applies a report to the burn-in b, and ends b if the tests are over. It ignores the
// report if b is nil or has ended, or if the report is about another burn-in.
func saveReport(t *store.Tx, b *store.BurnIn, r api.BurnInReport) error {
	if b == nil || b.ID != r.ID || !b.State.IsOpen() {
		return nil
	}
	if err := store.ValidateLines("execution", r.Execution); err != nil {
		return err
	}
	// The caller's limit on audit entries can be waived, because a burn-in adds entries only when it
	// starts and when it ends.
	t.AllowOverAuditBudget()
	expired, err := expireIfOverdue(t, b)
	if err != nil {
		return err
	}
	if expired {
		return nil
	}

	isFirstReport := b.State == api.BurnInPending
	if isFirstReport {
		b.State, _ = lifecycle.ApplyBurnIn(b.State, lifecycle.StartBurnIn)
		b.Execution = r.Execution
		if err := t.AuditBurnIn(string(lifecycle.StartBurnIn), b); err != nil {
			return err
		}
	}
	// The execution ID changes when the tests start anew. It is empty if the booter wrote the report.
	if r.Execution != b.Execution && r.Execution != "" {
		return t.EndBurnIn(b, lifecycle.InterruptBurnIn, "the machine or its agent restarted during the tests")
	}

	var parts burnin.Parts
	if r.Done {
		// The registration exists, because deleting it would have ended the burn-in.
		registration, err := store.FindRegistration(t, b.ServerUUID)
		if err != nil {
			return err
		}
		if parts, err = store.FindBurnInParts(t, registration); err != nil {
			return err
		}
		b.Parts = parts.Digest
	}
	end, problem := burnin.Observe(&b.BurnIn, r, parts.Disks, t.Now)
	if end == "" {
		t.LastSeenOnly = !isFirstReport // mere progress is bookkeeping, and does not count as a change
		return t.PutBurnIn(b)
	}
	if err := t.EndBurnIn(b, end, problem); err != nil {
		return err
	}
	return compareWithPeers(t, b)
}

// compareWithPeers compares the speeds that b measured with those of other machines of the same model,
// and saves the outcome. It does the same for earlier burn-ins that could not be compared when they
// finished, because too few machines of the model had been tested.
func compareWithPeers(t *store.Tx, b *store.BurnIn) error {
	if b.Model == "" {
		return nil
	}
	all, err := db.Collect(t, peersQuery, []any{b.Model, b.ServerUUID}, store.ScanBurnIn)
	if err != nil {
		return err
	}
	all = append(all, b)
	var runs []*api.BurnIn
	approved := map[*api.BurnIn]bool{}
	for _, run := range all {
		runs = append(runs, &run.BurnIn)
		approved[&run.BurnIn] = run.Approved
	}
	for _, changed := range burnin.Compare(runs, approved) {
		if err := t.PutBurnInResult(all[slices.Index(runs, changed)]); err != nil {
			return err
		}
	}
	return nil
}

// Expire ends a machine's burn-in if its deadline has passed, and reports whether it did.
func Expire(t *store.Tx, uuid string) (bool, error) {
	b, err := store.FindBurnIn(t, uuid)
	if err != nil {
		return false, err
	}
	if b == nil {
		return false, nil
	}
	return expireIfOverdue(t, b)
}

func expireIfOverdue(t *store.Tx, b *store.BurnIn) (bool, error) {
	if b.Deadline == nil || t.Now.Before(*b.Deadline) {
		return false, nil
	}
	problem := "the machine stopped reporting, or did not finish in time"
	if b.State == api.BurnInPending {
		problem = "the machine did not report the start of the tests in time"
	}
	return true, t.EndBurnIn(b, lifecycle.ExpireBurnIn, problem)
}
