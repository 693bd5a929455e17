package store

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

var (
	matchExpectedQuery   = db.Define("expected/match", `UPDATE expected_machines SET server_uuid = $2, matched_at = $3, seq = $4 WHERE expected_id = $1`)
	UnmatchExpectedQuery = db.Define("expected/unmatch", `
UPDATE expected_machines SET server_uuid = '', matched_at = NULL WHERE server_uuid = $1 AND server_uuid <> ''`)
	MatchedExpectedQuery = db.Define("expected/matched", `SELECT `+ExpectedColumns+` FROM expected_machines WHERE server_uuid = $1 AND server_uuid <> ''`)
	// expectedByEvidenceQuery selects the expected machines (servers that an operator has listed in
	// advance) that share a hardware identifier with the machine whose ID is $1.
	expectedByEvidenceQuery = db.Define("expected/of-machine", `
SELECT x.expected_id, x.document, x.server_uuid, x.matched_at, x.imported_at, x.imported_by
FROM evidence e JOIN expected_evidence w ON w.kind = e.kind AND w.value = e.value JOIN expected_machines x ON x.expected_id = w.expected_id
WHERE e.machine_id = $1`)
)

// matchImported looks for a registered machine among the expected machines, the servers that an
// operator has imported in advance. A match neither approves the machine nor changes its registration;
// the imported values, such as the hostname and labels, become the defaults at approval.
//
// If only some hardware identifiers match, that is recorded as an identity anomaly. So is a full match
// that arises only after approval. A node could otherwise report another server's identifiers to get
// that server's labels, and with them its modules and secrets.
func (t *Tx) matchImported(machineID string, r *Registration) error {
	xs, err := FindExpectedByEvidence(t, machineID)
	if err != nil {
		return err
	}
	if len(xs) == 0 {
		return nil
	}
	// Identifiers that many machines have in common must not count as a match.
	sh, err := t.SharedEvidence()
	if err != nil {
		return err
	}
	x, v, err := t.SelectExpected(xs, r, sh)
	if err != nil {
		return err
	}
	if v.Outcome == inventory.Same && r.admitted { // the machine was approved before this match
		v = inventory.Verdict{Outcome: inventory.Conflict, Case: inventory.ImportDiffers,
			Reason: fmt.Sprintf("it reported %s, which was imported for %s, only after it was approved", v.Reason, inventory.ExpectedName(x.ExpectedRow))}
	}
	switch v.Outcome {
	case inventory.Conflict:
		return t.RecordIdentityAnomaly(r.ServerUUID, v, inventory.Facts{Serial: r.Serial, MACs: r.MACs})
	case inventory.Same:
		return t.MatchExpected(x, r, v.Reason)
	}
	return nil
}

// SelectExpected chooses, among the imported servers xs, the one that matches the registration r. sh
// holds the hardware identifiers that are too common to count. verdict.Outcome is Same for a new match,
// and Conflict for a partial or ambiguous match. It is New if there is nothing to record: nothing
// matches, or r was already matched and that match still holds.
func (t *Tx) SelectExpected(
	xs []api.ExpectedMachine, r *Registration, sh *inventory.Shared,
) (match api.ExpectedMachine, verdict inventory.Verdict, err error) {
	evidence := sh.EvidenceOf(r.Registration)
	verdict = inventory.Verdict{Outcome: inventory.New}
	if i := slices.IndexFunc(xs, func(x api.ExpectedMachine) bool { return x.ServerUUID == r.ServerUUID }); i >= 0 {
		match = xs[i]
	}
	wasMatched := match.ID != ""
	for _, x := range xs {
		if x.ServerUUID == r.ServerUUID {
			continue
		}
		separated, err := t.Get(SeparatedMachinesQuery, []any{x.ID, inventory.UUIDKey(r.ServerUUID)}, new(string))
		if err != nil {
			return match, verdict, err
		}
		if separated {
			continue // an operator has said that these are different machines
		}
		v := inventory.MatchExpected(x.ExpectedRow, evidence)
		name := inventory.ExpectedName(x.ExpectedRow)
		switch {
		case v.Outcome == inventory.New:
			continue
		case v.Outcome == inventory.Same && x.ServerUUID != "":
			v = inventory.Verdict{Outcome: inventory.Conflict, Reason: fmt.Sprintf(
				"%s was imported for %s, which is already matched to machine %s", v.Reason, name, x.ServerUUID)}
		case v.Outcome == inventory.Same && match.ID != "":
			v = inventory.Verdict{Outcome: inventory.Conflict, Reason: fmt.Sprintf(
				"it partly matches two imported machines: %s and, by its %s, %s", inventory.ExpectedName(match.ExpectedRow), v.Reason, name)}
		case v.Outcome == inventory.Same:
			match, verdict = x, v
			continue
		}
		v.Case = inventory.ImportDiffers
		return match, v, nil
	}
	if wasMatched {
		verdict = inventory.Verdict{Outcome: inventory.New} // the existing match still holds
	}
	return match, verdict, nil
}

// MatchExpected records that the registered machine r is x, a server that an operator has imported. If
// the machine is already a node, it gets x's labels now; otherwise its setup plan proposes them.
func (t *Tx) MatchExpected(x api.ExpectedMachine, r *Registration, reason string) error {
	seq, err := t.Audit(actionExpectedMatched, ExpectedSubject(x.ID), db.Detail{
		"server_uuid": r.ServerUUID, "why": reason, "door": r.EnrollmentMethod, "hostname": x.Hostname,
	})
	if err != nil {
		return err
	}
	if _, err := t.Exec(matchExpectedQuery, x.ID, r.ServerUUID, t.Now, seq); err != nil {
		return err
	}
	if err := t.attachExpectedBMC(x.ID, r); err != nil {
		return err
	}
	return t.UpdateImportedLabels(r.ServerUUID, nil, x.Labels)
}

// applyInitialLabels gives a new node the labels of its approved setup plan. A node that enrolled
// without a setup gets only the labels that an admin imported for it, and never those of the machine's
// former node.
func (t *Tx) applyInitialLabels(m *Machine) error {
	if plan := m.Registration.DiskLayout; plan != nil && m.StoredState == api.SettingUp {
		return t.applySetupRecord(m, plan)
	}
	xs, err := FindExpected(t, MatchedExpectedQuery, m.UUID)
	if err != nil {
		return err
	}
	if len(xs) == 0 {
		return nil
	}
	return t.LabelNode(&m.Node, api.LabelChange{Set: xs[0].Labels})
}

// ExpectedColumns are the columns that ScanExpected reads.
const ExpectedColumns = `expected_id, document, server_uuid, matched_at, imported_at, imported_by`

// Audit actions for expected machines.
const actionExpectedMatched = "expected_matched"

// ExpectedSubject returns the audit subject of an expected machine.
func ExpectedSubject(id string) string { return "expected-machine/" + id }

// FindExpectedByEvidence returns the expected machines that share a hardware identifier
// with a machine, sorted by ID. Sorting in Go is cheaper than in SQL: every
// registration runs this query, and it rarely returns rows.
func FindExpectedByEvidence(from db.Querier, machineID string) ([]api.ExpectedMachine, error) {
	all, err := FindExpected(from, expectedByEvidenceQuery, machineID)
	slices.SortFunc(all, func(a, b api.ExpectedMachine) int { return strings.Compare(a.ID, b.ID) })
	return slices.CompactFunc(all, func(a, b api.ExpectedMachine) bool { return a.ID == b.ID }), err
}

// FindExpected returns the expected machines that q selects.
func FindExpected(from db.Querier, q *db.Query, args ...any) ([]api.ExpectedMachine, error) {
	return db.Collect(from, q, args, ScanExpected)
}

// ScanExpected reads a row of ExpectedColumns.
func ScanExpected(scan db.Scan) (x api.ExpectedMachine, err error) {
	if err := scan(&x.ID, db.JSON(&x.ExpectedRow), &x.ServerUUID, &x.MatchedAt, &x.ImportedAt, &x.ImportedBy); err != nil {
		return x, fmt.Errorf("expected machine %s: %w", x.ID, err)
	}
	return x, nil
}

// UpdateImportedLabels updates the labels of a machine's node, after the labels that an operator
// imported for the machine have changed from oldImport to newImport. If the node is decommissioned, it
// updates the copy of its labels that is kept for the machine's next setup instead.
func (t *Tx) UpdateImportedLabels(uuid string, oldImport, newImport map[string]string) error {
	n, err := FindNode(t, uuid)
	if err != nil {
		return err
	}
	if n.ID == "" {
		return nil
	}
	if n.State != api.NodeDecommissioned {
		return t.LabelNode(&n, importedChange(n.Labels, oldImport, newImport))
	}
	kept, err := findKept(t, uuid)
	if err != nil {
		return err
	}
	if kept.IsZero() {
		return nil
	}
	if kept.Labels, _, err = importedChange(kept.Labels, oldImport, newImport).Apply(kept.Labels); err != nil {
		return err
	}
	return t.setKept(uuid, kept)
}

// importedChange returns how to change a node's labels when the labels imported for its machine
// change from oldImport to newImport. A label that an operator has changed or removed on the node since
// the previous import is left alone.
func importedChange(labels, oldImport, newImport map[string]string) api.LabelChange {
	c := api.LabelChange{Set: map[string]string{}}
	for key, value := range newImport {
		before, imported := oldImport[key]
		current, isSet := labels[key]
		isUntouched := isSet == imported && current == before
		if isUntouched && value != before {
			c.Set[key] = value
		}
	}
	for _, key := range slices.Sorted(maps.Keys(oldImport)) {
		if _, retained := newImport[key]; !retained && labels[key] == oldImport[key] {
			c.Remove = append(c.Remove, key)
		}
	}
	return c
}
