package store

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

const expectedColumns = `expected_id, document, server_uuid, met_at, imported_at, imported_by`

var (
	expectedAll      = define("expected/list", `SELECT `+expectedColumns+` FROM expected_machines ORDER BY imported_at, expected_id`)
	expectedByID     = define("expected/get", `SELECT `+expectedColumns+` FROM expected_machines WHERE expected_id = $1`)
	expectedMet      = define("expected/met", `SELECT `+expectedColumns+` FROM expected_machines WHERE server_uuid = $1 AND server_uuid <> ''`)
	expectedHostname = define("expected/hostname", `SELECT `+expectedColumns+` FROM expected_machines WHERE hostname = $1 AND hostname <> ''`)
	// Lookups by hardware evidence: from a machine to imported rows, and the reverse.
	expectedOf = define("expected/of-machine", `
SELECT x.expected_id, x.document, x.server_uuid, x.met_at, x.imported_at, x.imported_by
FROM evidence e JOIN expected_evidence w ON w.kind = e.kind AND w.value = e.value JOIN expected_machines x ON x.expected_id = w.expected_id
WHERE e.machine_id = $1`)
	machinesExpected = define("expected/machines", `
SELECT DISTINCT m.machine_id, m.server_uuid FROM expected_evidence w JOIN evidence e ON e.kind = w.kind AND e.value = w.value JOIN machines m ON m.machine_id = e.machine_id
WHERE w.expected_id = $1 AND m.state = 'known' ORDER BY m.machine_id`)
	putExpected = define("expected/put", `
INSERT INTO expected_machines (expected_id, document, hostname, imported_at, imported_by, seq) VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (expected_id) DO UPDATE SET document = excluded.document, hostname = excluded.hostname, imported_at = excluded.imported_at,
 imported_by = excluded.imported_by, seq = excluded.seq`)
	dropExpected         = define("expected/drop", `DELETE FROM expected_machines WHERE expected_id = $1`)
	addExpectedEvidence  = define("expected/evidence-add", `INSERT INTO expected_evidence (kind, value, expected_id) VALUES ($1, $2, $3)`)
	dropExpectedEvidence = define("expected/evidence-drop", `DELETE FROM expected_evidence WHERE expected_id = $1`)
	hostnamesNow         = define("expected/hostnames", `SELECT node_id, server_uuid, hostname FROM nodes WHERE state <> 'decommissioned' AND hostname <> ''`)

	// Progress of expected machines. These use subqueries because with a join
	// PostgreSQL may scan all registrations to find a few.
	expectedRegistered = define("expected/registered", `
SELECT expected_id, state, node_id FROM (
	SELECT x.expected_id, (SELECT r.state FROM registrations r WHERE r.server_uuid = x.server_uuid) AS state,
		(SELECT r.node_id FROM registrations r WHERE r.server_uuid = x.server_uuid) AS node_id
	FROM expected_machines x WHERE x.server_uuid <> ''
) came WHERE state IS NOT NULL`)
	expectedSeen = define("expected/seen", `
SELECT w.expected_id, b.mac, b.state FROM expected_evidence w JOIN boot_records b ON b.mac = w.value WHERE w.kind = 'mac' ORDER BY b.mac`)
	expectedOdd = define("expected/odd", `
SELECT DISTINCT w.expected_id, m.machine_id, m.server_uuid, m.reason
FROM machines m JOIN evidence e ON e.machine_id = m.machine_id JOIN expected_evidence w ON w.kind = e.kind AND w.value = e.value
WHERE m.oddity = $1 AND m.oddity <> '' ORDER BY m.machine_id`)
)

// Audit actions for expected machines.
const (
	ActionExpect         = "expect"
	ActionExpectOther    = "change_expected"
	ActionExpectNoLonger = "remove_expected"
	ActionExpectedCame   = "expected_matched"
)

func expectedSubject(id string) string { return "expected-machine/" + id }

// expectedFor returns the expected machines that share evidence with a machine, sorted
// by ID. Sorting in Go is cheaper than in SQL: every registration runs this query, and
// it rarely returns rows.
func expectedFor(from source, machineID string) ([]api.ExpectedMachine, error) {
	all, err := findExpected(from, expectedOf, machineID)
	slices.SortFunc(all, func(a, b api.ExpectedMachine) int { return strings.Compare(a.ID, b.ID) })
	return slices.CompactFunc(all, func(a, b api.ExpectedMachine) bool { return a.ID == b.ID }), err
}

func findExpected(from source, q *query, args ...any) (all []api.ExpectedMachine, err error) {
	err = from.each(q, args, func(scan func(...any) error) error {
		var x api.ExpectedMachine
		var document string
		var met *int64
		var at int64
		if err := scan(&x.ID, &document, &x.ServerUUID, &met, &at, &x.ImportedBy); err != nil {
			return err
		}
		x.MatchedAt, x.ImportedAt = fromMicroPtr(met), fromMicro(at)
		if err := json.Unmarshal([]byte(document), &x.ExpectedRow); err != nil {
			return fmt.Errorf("expected machine %s: %w", x.ID, err)
		}
		all = append(all, x)
		return nil
	})
	return all, err
}

// ExpectedMachines returns the imported machines and what has been observed of each
// since.
func (s *Store) ExpectedMachines(ctx context.Context) (all []api.ExpectedMachine, err error) {
	err = s.snapshot(ctx, "listing expected machines", func(r *reading) error {
		if all, err = findExpected(r, expectedAll); err != nil {
			return err
		}
		at := map[string]*api.ExpectedMachine{}
		for i := range all {
			at[all[i].ID] = &all[i]
		}
		return seenOfExpected(r, at)
	})
	if all == nil {
		all = []api.ExpectedMachine{}
	}
	return all, err
}

func seenOfExpected(from source, at map[string]*api.ExpectedMachine) error {
	var id, a, b, c string
	if err := from.each(expectedRegistered, nil, func(scan func(...any) error) error {
		err := scan(&id, &a, &b)
		at[id].State, at[id].NodeID = api.RegistrationState(a), b
		return err
	}); err != nil {
		return err
	}
	if err := from.each(expectedSeen, nil, func(scan func(...any) error) error {
		err := scan(&id, &a, &b)
		if x := at[id]; x.ServerUUID == "" {
			x.Note = fmt.Sprintf("NIC %s requested a network boot and is %s", a, b)
		}
		return err
	}); err != nil {
		return err
	}
	return from.each(expectedOdd, []any{string(inventory.ImportDiffers)}, func(scan func(...any) error) error {
		err := scan(&id, &a, &b, &c)
		if x := at[id]; x.ServerUUID != b {
			x.Note = fmt.Sprintf("machine %s has appeared: %s (muster machine show %s)", b, c, a)
		}
		return err
	})
}

// errOnlyTried rolls back the transaction of a dry run or a rejected import.
var errOnlyTried = api.Problemf(api.CodeConflict, "dry run: nothing was changed")

// ImportMachines imports all rows or none. A dry run performs the import and rolls it
// back.
func (s *Store) ImportMachines(ctx context.Context, now time.Time, by api.Caller, i api.MachineImport) (out api.ImportedMachines, err error) {
	if len(i.Rows) == 0 || len(i.Rows) > api.MaxImportRows {
		return out, api.Invalid("rows", "an import must contain 1 to %d machines", api.MaxImportRows)
	}
	err = s.write(ctx, "importing machines", now, by, func(t *tx) error {
		out = api.ImportedMachines{DryRun: i.DryRun}
		steps, err := t.importMachines(i.Rows)
		for k := range steps {
			out.Lines = append(out.Lines, steps[k].Line)
		}
		if err == nil && (i.DryRun || out.Refused() > 0) {
			err = errOnlyTried
		}
		return err
	})
	switch {
	case err != errOnlyTried:
		return out, err
	case i.DryRun:
		return out, nil
	}
	return out, refusedImport(out)
}

// maxRefusals is the maximum number of errors listed for a rejected import. A dry run
// lists all of them.
const maxRefusals = 100

// refusedImport returns an error that lists the rejected values by line and column.
func refusedImport(m api.ImportedMachines) error {
	p := api.Problemf(api.CodeInvalid, "nothing was imported: %d of %s rejected", m.Refused(), api.Count(len(m.Lines), "line"))
	for _, l := range m.Lines {
		for _, e := range l.Errors {
			p.Errors = append(p.Errors, api.FieldError{Field: fmt.Sprintf("line %d, %s", l.Line, e.Field), Message: e.Message})
		}
	}
	if n := len(p.Errors); n > maxRefusals {
		p.Errors = append(p.Errors[:maxRefusals], api.FieldError{Field: "rows", Message: fmt.Sprintf("and %s more; a dry run lists all of them", api.Count(n-maxRefusals, "fault"))})
	}
	return p
}

func (t *tx) importMachines(rows []api.ExpectedRow) ([]inventory.ImportStep, error) {
	before, err := findExpected(t, expectedAll)
	if err != nil {
		return nil, err
	}
	sh, err := t.shared()
	if err != nil {
		return nil, err
	}
	steps := sh.PlanImport(before, rows)
	if err := t.refuseNamesakes(steps); err != nil {
		return steps, err
	}
	changing := func(st *inventory.ImportStep) bool {
		return st.Line.Outcome == api.ImportAdds || st.Line.Outcome == api.ImportChanges
	}
	for i := range steps { // delete old evidence first, because two rows may swap a NIC
		if st := &steps[i]; st.Old != nil && changing(st) {
			if _, err := t.exec(dropExpectedEvidence, st.Old.ID); err != nil {
				return steps, err
			}
		}
	}
	for i := range steps {
		if st := &steps[i]; changing(st) {
			if err := t.expect(st, sh); err != nil {
				return steps, err
			}
		}
	}
	return steps, nil
}

// refuseNamesakes rejects rows whose hostname belongs to a different existing node.
func (t *tx) refuseNamesakes(steps []inventory.ImportStep) error {
	type holder struct{ node, uuid string }
	of := map[string]holder{}
	if err := t.each(hostnamesNow, nil, func(scan func(...any) error) error {
		var h holder
		var name string
		err := scan(&h.node, &h.uuid, &name)
		of[strings.ToLower(name)] = h
		return err
	}); err != nil {
		return err
	}
	for i := range steps {
		st := &steps[i]
		h, is := of[st.Row.Hostname]
		if !is {
			continue
		}
		m, err := findHardware(t, machineOf, h.uuid)
		if err != nil {
			return err
		}
		if m != nil && inventory.Meets(st.Row, inventory.Evidence{Serial: m.Serial, MACs: m.MACs}).Outcome == inventory.Same {
			continue // the row describes that node
		}
		st.Refuse("hostname", "node %s has the hostname %s", h.node, st.Row.Hostname)
	}
	return nil
}

// expect stores one imported row and matches it against known machines.
func (t *tx) expect(st *inventory.ImportStep, sh *inventory.Shared) error {
	r := st.Row
	r.Line = 0
	document, err := json.Marshal(r)
	if err != nil {
		return err
	}
	x := api.ExpectedMachine{ExpectedRow: r}
	action, d := ActionExpect, detail{"machine": r}
	if st.Old != nil {
		x.ID, x.ServerUUID = st.Old.ID, st.Old.ServerUUID
		action, d = ActionExpectOther, detail{"machine": r, "changes": st.Line.Changes}
	} else if x.ID, err = t.s.newUUID(t.now.UnixMilli()); err != nil {
		return err
	}
	seq, err := t.record(action, expectedSubject(x.ID), d)
	if err != nil {
		return err
	}
	if _, err := t.exec(putExpected, x.ID, string(document), r.Hostname, micro(t.now), t.by.String(), seq); err != nil {
		return err
	}
	if err := t.putExpectedEvidence(x); err != nil {
		return err
	}
	if x.ServerUUID != "" {
		return t.relabel(x.ServerUUID, st.Old.Labels, r.Labels)
	}
	return t.knownAlready(&x, st, sh)
}

func (t *tx) putExpectedEvidence(x api.ExpectedMachine) error {
	if x.Serial != "" {
		if _, err := t.exec(addExpectedEvidence, "serial", strings.ToLower(x.Serial), x.ID); err != nil {
			return err
		}
	}
	for _, mac := range x.MACs {
		if _, err := t.exec(addExpectedEvidence, "mac", mac, x.ID); err != nil {
			return err
		}
	}
	return nil
}

// relabel applies a change in imported labels to the node. Labels that an operator has
// changed or removed are left alone.
func (t *tx) relabel(uuid string, was, now map[string]string) error {
	n, err := findNode(t, uuid)
	if err != nil || n.ID == "" || n.State == api.NodeDecommissioned {
		return err
	}
	c := api.LabelChange{Set: map[string]string{}}
	for key, value := range now {
		before, imported := was[key]
		if has, is := n.Labels[key]; is == imported && has == before {
			c.Set[key] = value
		}
	}
	for _, key := range slices.Sorted(maps.Keys(was)) {
		if _, still := now[key]; !still && n.Labels[key] == was[key] {
			c.Remove = append(c.Remove, key)
		}
	}
	next, changed, err := c.Apply(n.Labels)
	if err != nil || !changed {
		return err
	}
	return t.say(ActionLabel, nodeSubject(n.ID), labelDetail(c), setNodeLabels, n.ID, next)
}

// RemoveExpected deletes an expected machine. It succeeds if the row does not exist.
func (s *Store) RemoveExpected(ctx context.Context, now time.Time, by api.Caller, id string) error {
	return s.write(ctx, "removing an expected machine", now, by, func(t *tx) error {
		xs, err := findExpected(t, expectedByID, id)
		if err != nil || len(xs) == 0 {
			return err
		}
		if _, err := t.exec(dropExpectedEvidence, id); err != nil {
			return err
		}
		if _, err := t.exec(dropApart, id); err != nil {
			return err
		}
		if _, err := t.exec(dropExpected, id); err != nil {
			return err
		}
		_, err = t.record(ActionExpectNoLonger, expectedSubject(id), detail{"machine": xs[0].ExpectedRow, "server_uuid": xs[0].ServerUUID})
		return err
	})
}
