package registration

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// matchKnownMachines links x to the machine that x describes, if that machine has already registered.
// x is one row of a list of expected machines that an operator is importing, and step collects the outcome
// of importing that row. If only some of the row's identifiers (such as the serial number and MAC
// addresses) match a registered machine, matchKnownMachines marks the row as refused in step. The
// identifiers in sharedIDs are ignored, because many machines report the same value.
func matchKnownMachines(t *store.Tx, x *api.ExpectedMachine, step *inventory.ImportStep, sharedIDs *inventory.Shared) error {
	type known struct{ MachineID, ServerUUID string }
	all, err := db.Select[known](t, machinesMatchingExpectedQuery, x.ID)
	if err != nil {
		return err
	}
	for _, k := range all {
		r, err := store.FindRegistration(t, k.ServerUUID)
		if err != nil {
			return err
		}
		candidates, err := store.FindExpectedByEvidence(t, k.MachineID)
		if err != nil {
			return err
		}
		if r == nil {
			return nil
		}
		// The import may be editing an existing row (step.Old). If a node matched the old row too, but
		// was not linked to it, the node began to report the matching identifiers only after it was
		// approved. Nobody has checked those identifiers, so the edit must not link the node to the row.
		if step.Old != nil && r.NodeID != "" {
			if inventory.MatchExpected(step.Old.ExpectedRow, sharedIDs.EvidenceOf(r.Registration)).Outcome == inventory.Same {
				continue
			}
		}
		match, v, err := t.SelectExpected(candidates, r, sharedIDs)
		switch {
		case err != nil:
			return err
		case v.Outcome == inventory.Conflict:
			step.Refuse(identifyingColumn(*x), "machine %s is already known, and %s", k.ServerUUID, v.Reason)
		case v.Outcome == inventory.Same && match.ID == x.ID:
			step.Line.ServerUUID = k.ServerUUID
			if err := t.MatchExpected(*x, r, v.Reason); err != nil {
				return err
			}
		}
	}
	return nil
}

// identifyingColumn returns the name of the column that identifies an imported row.
func identifyingColumn(x api.ExpectedMachine) string {
	if x.Serial != "" {
		return "serial"
	}
	return "macs"
}

// resolveImportMismatch applies an operator's decision about a machine that partly matches imported rows.
// If accept is set, the machine is linked to one of those rows. Every other row is recorded as
// describing a different machine.
func resolveImportMismatch(t *store.Tx, hw *api.Machine, accept bool) error {
	rows, err := store.FindExpectedByEvidence(t, hw.ID)
	if err != nil {
		return err
	}
	r, err := store.FindRegistration(t, hw.ServerUUID)
	if err != nil {
		return err
	}
	if r == nil {
		return nil
	}
	rows = slices.DeleteFunc(rows, func(x api.ExpectedMachine) bool { return x.ServerUUID == r.ServerUUID })
	// Among several rows, the one with the machine's serial number is chosen, or else the first.
	hasSerial := func(x api.ExpectedMachine) bool {
		if x.Serial == "" {
			return false
		}
		v := inventory.MatchExpected(api.ExpectedRow{Serial: x.Serial}, inventory.Evidence{Serial: r.Serial})
		return v.Outcome == inventory.Same
	}
	chosen := max(slices.IndexFunc(rows, hasSerial), 0)
	hw.Reason = "it is not one of the imported machines"
	for i, x := range rows {
		if accept && i == chosen {
			if _, err := t.Exec(store.UnmatchExpectedQuery, r.ServerUUID); err != nil {
				return err
			}
			if err := t.MatchExpected(x, r, "confirmed by an operator"); err != nil {
				return err
			}
			hw.Reason = "it is " + inventory.ExpectedName(x.ExpectedRow) + ", as imported"
			continue
		}
		if _, err := t.Exec(markSeparatedQuery, x.ID, inventory.UUIDKey(r.ServerUUID)); err != nil {
			return err
		}
	}
	return nil
}
