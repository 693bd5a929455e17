package registration

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

var (
	listExpectedQuery = db.Define("expected/list", `
SELECT `+store.ExpectedColumns+` FROM expected_machines ORDER BY imported_at, expected_id`)
	expectedByIDQuery = db.Define("expected/get", `
SELECT `+store.ExpectedColumns+` FROM expected_machines WHERE expected_id = $1`)
	machinesMatchingExpectedQuery = db.Define("expected/machines", `
SELECT DISTINCT m.machine_id, m.server_uuid
FROM expected_evidence w
JOIN evidence e ON e.kind = w.kind AND e.value = w.value
JOIN machines m ON m.machine_id = e.machine_id
WHERE w.expected_id = $1 AND m.state = 'known'
ORDER BY m.machine_id`)
	putExpectedQuery = db.Define("expected/put", `
INSERT INTO expected_machines (expected_id, document, hostname, imported_at, imported_by, seq) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (expected_id) DO UPDATE SET document = excluded.document, hostname = excluded.hostname, imported_at = excluded.imported_at,
 imported_by = excluded.imported_by, seq = excluded.seq`)
	dropExpectedQuery        = db.Define("expected/drop", `DELETE FROM expected_machines WHERE expected_id = $1`)
	addExpectedEvidenceQuery = db.Define("expected/evidence-add", `
INSERT INTO expected_evidence (kind, value, expected_id) VALUES ($1, $2, $3)`)
	dropExpectedEvidenceQuery = db.Define("expected/evidence-drop", `DELETE FROM expected_evidence WHERE expected_id = $1`)
	liveHostnamesQuery        = db.Define("expected/hostnames", `
SELECT node_id, server_uuid, hostname FROM nodes WHERE state <> 'decommissioned' AND hostname <> ''
UNION ALL SELECT '', server_uuid, hostname FROM registrations WHERE state = 'setting_up' AND hostname <> ''`)

	expectedList = db.DefineList(&db.List{
		Name:   "expected/page",
		Key:    []db.Key{db.IntKey("imported_at"), db.TextKey("expected_id")},
		Select: `SELECT ` + store.ExpectedColumns + ` FROM expected_machines`,
	})
	expectedRegisteredQuery = db.DefineLookup("expected/registered", `
SELECT x.expected_id, r.state, r.node_id
FROM expected_machines x JOIN registrations r ON r.server_uuid = x.server_uuid
WHERE x.expected_id IN %s`)
	// Appending '' to w.kind keeps SQLite from using the primary key, through which it would read the MAC
	// addresses of all expected machines.
	expectedBootRecordsQuery = db.DefineLookup("expected/seen", `
SELECT w.expected_id, b.mac, b.state FROM expected_evidence w JOIN boot_records b ON b.mac = w.value
WHERE w.kind || '' = 'mac' AND w.expected_id IN %s ORDER BY b.mac`)
	expectedAnomaliesQuery = db.DefineLookup("expected/anomalous", `
SELECT DISTINCT w.expected_id, m.machine_id, m.server_uuid, m.reason
FROM machines m JOIN evidence e ON e.machine_id = m.machine_id JOIN expected_evidence w ON w.kind = e.kind AND w.value = e.value
WHERE w.expected_id IN %s AND m.anomaly = '`+string(inventory.ImportDiffers)+`' AND m.anomaly <> '' ORDER BY m.machine_id`)
)

// Audit actions for expected machines, which are the machines that an operator has imported from a list.
const (
	actionAddExpected    = "expect"
	actionChangeExpected = "change_expected"
	actionRemoveExpected = "remove_expected"
)

// ExpectedMachines returns one page of the machines that operators have imported, and what has been
// observed of each since its import.
func (s *Service) ExpectedMachines(ctx context.Context, f api.ExpectedMachineFilter) (page api.Page[api.ExpectedMachine], err error) {
	q := expectedList.Page(f.Paging)
	q.WhereIf(f.Unmatched, "server_uuid = ''")
	q.Search(f.Search, "expected_id", "document")
	err = s.Snapshot(ctx, "listing expected machines", func(r *db.ReadTx) error {
		if page, err = db.ReadPage(r, q, store.ScanExpected); err != nil {
			return err
		}
		return addExpectedProgress(r, page.Items)
	})
	return page, err
}

// addExpectedProgress fills in what has been observed of each expected machine: the state and node of its
// registration, or else a note about a boot request or about a machine that partly matches it.
func addExpectedProgress(from *db.ReadTx, all []api.ExpectedMachine) error {
	ids := make([]any, len(all))
	byID := map[string]*api.ExpectedMachine{}
	for i, x := range all {
		ids[i] = x.ID
		byID[x.ID] = &all[i]
	}
	err := from.EachBatch(expectedRegisteredQuery, ids, func(scan db.Scan) error {
		var id, state, nodeID string
		err := scan(&id, &state, &nodeID)
		if x := byID[id]; x != nil {
			x.State, x.NodeID = api.RegistrationState(state), nodeID
		}
		return err
	})
	if err != nil {
		return err
	}
	err = from.EachBatch(expectedBootRecordsQuery, ids, func(scan db.Scan) error {
		var id, mac, state string
		err := scan(&id, &mac, &state)
		if x := byID[id]; x != nil && x.ServerUUID == "" {
			x.Note = fmt.Sprintf("NIC %s requested a network boot and is %s", mac, state)
		}
		return err
	})
	if err != nil {
		return err
	}
	return from.EachBatch(expectedAnomaliesQuery, ids, func(scan db.Scan) error {
		var id, machineID, uuid, reason string
		err := scan(&id, &machineID, &uuid, &reason)
		if x := byID[id]; x != nil && x.ServerUUID != uuid {
			x.Note = fmt.Sprintf("machine %s has appeared: %s (muster machine show %s)", uuid, reason, machineID)
		}
		return err
	})
}

// errRollBackImport rolls back the transaction of a dry run or a rejected import.
var errRollBackImport = api.Problemf(api.CodeConflict, "dry run: nothing was changed")

// ImportMachines imports all rows or none. A dry run performs the import and rolls it
// back.
func (op Operations) ImportMachines(ctx context.Context, i api.MachineImport) (out api.ImportedMachines, err error) {
	if len(i.Rows) == 0 || len(i.Rows) > api.MaxImportRows {
		return out, api.Invalid("rows", "an import must contain 1 to %d machines", api.MaxImportRows)
	}
	err = op.Write(ctx, "importing machines", op.Now(), op.by, func(t *store.Tx) error {
		out = api.ImportedMachines{DryRun: i.DryRun}
		var steps []inventory.ImportStep
		// Imported labels can change which nodes a module selects, so review the effect on placements.
		review, err := planning.ReviewChange(t, func() (err error) {
			steps, err = importMachines(t, i.Rows)
			return err
		})
		for k := range steps {
			out.Lines = append(out.Lines, steps[k].Line)
		}
		if err != nil {
			return err
		}
		if out.Refused() > 0 {
			return errRollBackImport
		}
		if err := planning.Accept(t, review, i.Confirm); err != nil {
			return err
		}
		if i.DryRun {
			return errRollBackImport
		}
		return nil
	})
	switch {
	case err != errRollBackImport:
		return out, err
	case i.DryRun:
		return out, nil
	}
	return out, importError(out)
}

// MaxImportErrors is the maximum number of errors listed for a rejected import. A dry run
// lists all of them.
const MaxImportErrors = 100

// importError returns an error that lists the rejected values by line and column.
func importError(m api.ImportedMachines) error {
	p := api.Problemf(api.CodeInvalid, "nothing was imported: %d of %s rejected", m.Refused(), api.Count(len(m.Lines), "line"))
	for _, l := range m.Lines {
		for _, e := range l.Errors {
			p.Errors = append(p.Errors, api.FieldError{Field: fmt.Sprintf("line %d, %s", l.Line, e.Field), Message: e.Message})
		}
	}
	if n := len(p.Errors); n > MaxImportErrors {
		more := fmt.Sprintf("and %s more; a dry run lists all of them", api.Count(n-MaxImportErrors, "fault"))
		p.Errors = append(p.Errors[:MaxImportErrors], api.FieldError{Field: "rows", Message: more})
	}
	return p
}

// importMachines saves the rows that add or change an expected machine, and returns a step for each row
// with its outcome. A refused row does not stop the others, so the caller must check for refusals.
func importMachines(t *store.Tx, rows []api.ExpectedRow) ([]inventory.ImportStep, error) {
	before, err := store.FindExpected(t, listExpectedQuery)
	if err != nil {
		return nil, err
	}
	// Serial numbers and MAC addresses that many machines share cannot identify an imported machine.
	shared, err := t.SharedEvidence()
	if err != nil {
		return nil, err
	}
	steps := shared.PlanImport(before, rows)
	if err := rejectDuplicateHostnames(t, steps); err != nil {
		return steps, err
	}
	changing := func(step *inventory.ImportStep) bool {
		return step.Line.Outcome == api.ImportAdds || step.Line.Outcome == api.ImportChanges
	}
	// Delete the stored serial numbers and MAC addresses of all changed rows before saving any row, because
	// two rows may swap their MAC addresses.
	for i := range steps {
		if step := &steps[i]; step.Old != nil && changing(step) {
			if _, err := t.Exec(dropExpectedEvidenceQuery, step.Old.ID); err != nil {
				return steps, err
			}
		}
	}
	for i := range steps {
		if step := &steps[i]; changing(step) {
			if err := saveExpected(t, step, shared); err != nil {
				return steps, err
			}
		}
	}
	return steps, nil
}

// rejectDuplicateHostnames rejects rows whose hostname is already in use by a different machine,
// which is either a node or being set up.
func rejectDuplicateHostnames(t *store.Tx, steps []inventory.ImportStep) error {
	type holder struct{ node, uuid string }
	byHostname := map[string]holder{}
	if err := t.Each(liveHostnamesQuery, nil, func(scan db.Scan) error {
		var h holder
		var name string
		err := scan(&h.node, &h.uuid, &name)
		byHostname[strings.ToLower(name)] = h
		return err
	}); err != nil {
		return err
	}
	for i := range steps {
		step := &steps[i]
		h, ok := byHostname[step.Row.Hostname]
		if !ok {
			continue
		}
		m, err := store.FindHardware(t, store.HardwareByUUIDQuery, h.uuid)
		if err != nil {
			return err
		}
		if m != nil && inventory.MatchExpected(step.Row, inventory.Evidence{Serial: m.Serial, MACs: m.MACs}).Outcome == inventory.Same {
			continue // the row describes that node
		}
		if h.node == "" {
			step.Refuse("hostname", "machine %s is being set up with the hostname %s", h.uuid, step.Row.Hostname)
		} else {
			step.Refuse("hostname", "node %s has the hostname %s", h.node, step.Row.Hostname)
		}
	}
	return nil
}

// saveExpected stores one imported row and matches it against known machines.
func saveExpected(t *store.Tx, step *inventory.ImportStep, shared *inventory.Shared) error {
	r := step.Row
	r.Line = 0
	// A new BMC address needs its own permission, because "muster machine bmc confirm" sends a password there.
	if r.BMC != "" && (step.Old == nil || step.Old.BMC != r.BMC) {
		if err := t.Caller.Require(api.ActBMCManage, "import the BMC address of "+inventory.ExpectedName(r)); err != nil {
			return err
		}
	}
	document, err := json.Marshal(r)
	if err != nil {
		return err
	}
	x := api.ExpectedMachine{ExpectedRow: r}
	action, d := actionAddExpected, db.Detail{"machine": r}
	if step.Old != nil {
		x.ID, x.ServerUUID = step.Old.ID, step.Old.ServerUUID
		action, d = actionChangeExpected, db.Detail{"machine": r, "changes": step.Line.Changes}
	} else if x.ID, err = t.Store.NewUUID(t.Now.UnixMilli()); err != nil {
		return err
	}
	seq, err := t.Audit(action, store.ExpectedSubject(x.ID), d)
	if err != nil {
		return err
	}
	if _, err := t.Exec(putExpectedQuery, x.ID, string(document), r.Hostname, t.Now, t.Caller.String(), seq); err != nil {
		return err
	}
	if err := putExpectedEvidence(t, x); err != nil {
		return err
	}
	if step.Old != nil && step.Old.Serial != x.Serial {
		if err := detachExpectedBMC(t, x.ID, "the imported serial number changed"); err != nil {
			return err
		}
	}
	if x.ServerUUID != "" {
		return t.UpdateImportedLabels(x.ServerUUID, step.Old.Labels, r.Labels)
	}
	return matchKnownMachines(t, &x, step, shared)
}

// putExpectedEvidence indexes an expected machine by its serial number and MAC addresses.
func putExpectedEvidence(t *store.Tx, x api.ExpectedMachine) error {
	if x.Serial != "" {
		if _, err := t.Exec(addExpectedEvidenceQuery, "serial", strings.ToLower(x.Serial), x.ID); err != nil {
			return err
		}
	}
	for _, mac := range x.MACs {
		if _, err := t.Exec(addExpectedEvidenceQuery, "mac", mac, x.ID); err != nil {
			return err
		}
	}
	return nil
}

// RemoveExpected deletes the imported row with the given ID. It also succeeds if the row does not exist.
func (op Operations) RemoveExpected(ctx context.Context, id string) error {
	return op.Write(ctx, "removing an expected machine", op.Now(), op.by, func(t *store.Tx) error {
		rows, err := store.FindExpected(t, expectedByIDQuery, id)
		if err != nil {
			return err
		}
		if len(rows) == 0 {
			return nil
		}
		return removeExpected(t, rows[0])
	})
}

func removeExpected(t *store.Tx, x api.ExpectedMachine) error {
	if err := detachExpectedBMC(t, x.ID, "its expected machine was removed"); err != nil {
		return err
	}
	for _, q := range []*db.Query{dropExpectedEvidenceQuery, store.DeleteSeparationsQuery, dropExpectedQuery} {
		if _, err := t.Exec(q, x.ID); err != nil {
			return err
		}
	}
	_, err := t.Audit(actionRemoveExpected, store.ExpectedSubject(x.ID), db.Detail{"machine": x.ExpectedRow, "server_uuid": x.ServerUUID})
	return err
}

// detachExpectedBMC unlinks the BMC of an expected machine whose row is removed, or now describes another
// machine. If the machine has registered, it keeps the BMC; otherwise the BMC is removed.
func detachExpectedBMC(t *store.Tx, expectedID, reason string) error {
	b, err := store.FindExpectedBMC(t, expectedID)
	if err != nil {
		return err
	}
	if b == nil {
		return nil
	}
	if b.ServerUUID == "" {
		return t.RemoveBMC(b, reason)
	}
	b.ExpectedID = ""
	return t.PutBMC(b)
}
