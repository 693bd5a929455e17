package burnin

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/burnin"
	"muster.internal/internal/domain/lifecycle"
)

var (
	// OverdueQuery selects the machines for Expire.
	OverdueQuery = db.Define("expiry/burn-ins", `SELECT server_uuid FROM burn_ins WHERE deadline <= $1 ORDER BY deadline`)
	// The limit keeps the cost of a result the same in any fleet.
	peersQuery = db.Define("burn-ins/peers", store.SelectBurnIns+`
WHERE model = $1 AND state = 'passed' AND server_uuid <> $2 ORDER BY requested_at DESC LIMIT 50`)
)

func (op Operations) LinkBurnIn(ctx context.Context, r api.BurnInReport) error {
	return op.Write(ctx, "saving the report of a burn-in", op.Now(), op.by, func(t *store.Tx) error {
		b, err := store.FindOpenBurnIn(t, op.by.NodeID)
		if err != nil {
			return err
		}
		return saveReport(t, b, r)
	})
}

func (op Operations) ReportBurnIn(ctx context.Context, serverUUID string, r api.BusBurnInReport) error {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return err
	}
	return op.Write(ctx, "saving the report of a burn-in", op.Now(), op.by, func(t *store.Tx) error {
		m, b, err := find(t, uuid)
		// Anyone on the boot network can claim a node's UUID, so only its agent speaks for a node.
		if err != nil || m.StoredState != api.AwaitingSetup || r.Session == "" || r.Session != m.Registration.SessionID {
			return err
		}
		if err := saveReport(t, b, r.Report); err != nil {
			return err
		}
		return t.ChargeWaitingMachine(m)
	})
}

// saveReport ignores a report unless it is about b, and that is open. b may be nil.
func saveReport(t *store.Tx, b *store.BurnIn, r api.BurnInReport) error {
	if b == nil || b.ID != r.ID || !b.State.IsOpen() {
		return nil
	}
	if err := store.ValidateLines("execution", r.Execution); err != nil {
		return err
	}
	t.AllowOverAuditBudget() // a burn-in has one start and one end
	if expired, err := expireIfOverdue(t, b); err != nil || expired {
		return err
	}
	first := b.State == api.BurnInPending
	if first {
		b.State, _ = lifecycle.ApplyBurnIn(b.State, lifecycle.StartBurnIn)
		b.Execution = r.Execution
		if err := t.AuditBurnIn(string(lifecycle.StartBurnIn), b); err != nil {
			return err
		}
	}
	if r.Execution != b.Execution && r.Execution != "" { // a booter's own report has none
		return t.EndBurnIn(b, lifecycle.InterruptBurnIn, "the machine or its agent restarted during the tests")
	}
	var parts burnin.Parts
	if r.Done {
		registration, err := store.FindRegistration(t, b.ServerUUID) // deleting it ends the burn-in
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
		t.LastSeenOnly = !first
		return t.PutBurnIn(b)
	}
	if err := t.EndBurnIn(b, end, problem); err != nil {
		return err
	}
	return compareWithPeers(t, b)
}

// compareWithPeers judges the speeds of b, and of the machines that finished before they had enough peers.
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
	for _, b := range all {
		runs, approved[&b.BurnIn] = append(runs, &b.BurnIn), b.Approved
	}
	for _, changed := range burnin.Compare(runs, approved) {
		if err := t.PutBurnInResult(all[slices.Index(runs, changed)]); err != nil {
			return err
		}
	}
	return nil
}

// Expire ends a machine's burn-in if its deadline has passed.
func Expire(t *store.Tx, uuid string) (bool, error) {
	b, err := store.FindBurnIn(t, uuid)
	if err != nil || b == nil {
		return false, err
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
