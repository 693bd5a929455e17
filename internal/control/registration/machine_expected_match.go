package registration

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// matchKnownMachines binds an imported row to a machine that registered before the
// import. It rejects a row that partly matches another machine.
func matchKnownMachines(t *store.Tx, x *api.ExpectedMachine, st *inventory.ImportStep, sh *inventory.Shared) error {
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
		xs, err := store.FindExpectedByEvidence(t, k.MachineID)
		if err != nil || r == nil {
			return err
		}
		if st.Old != nil && r.NodeID != "" && inventory.MatchExpected(st.Old.ExpectedRow, sh.EvidenceOf(r.Registration)).Outcome == inventory.Same {
			continue // the node claimed the row after its approval; editing the row does not accept that
		}
		match, v, err := t.SelectExpected(xs, r, sh)
		switch {
		case err != nil:
			return err
		case v.Outcome == inventory.Conflict:
			st.Refuse(identifyingColumn(*x), "machine %s is already known, and %s", k.ServerUUID, v.Reason)
		case v.Outcome == inventory.Same && match.ID == x.ID:
			st.Line.ServerUUID = k.ServerUUID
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

// resolveImportMismatch applies an operator's decision about a machine that partly matches
// imported rows: it is the imported machine (accept), or it is none of them (separate).
func resolveImportMismatch(t *store.Tx, n *api.Machine, same bool) error {
	xs, err := store.FindExpectedByEvidence(t, n.ID)
	if err != nil {
		return err
	}
	r, err := store.FindRegistration(t, n.ServerUUID)
	if err != nil || r == nil {
		return err
	}
	xs = slices.DeleteFunc(xs, func(x api.ExpectedMachine) bool { return x.ServerUUID == r.ServerUUID })
	// If there are several rows, the serial number selects one.
	at := slices.IndexFunc(xs, func(x api.ExpectedMachine) bool {
		return x.Serial != "" && inventory.MatchExpected(api.ExpectedRow{Serial: x.Serial}, inventory.Evidence{Serial: r.Serial}).Outcome == inventory.Same
	})
	at = max(at, 0)
	n.Reason = "it is not one of the imported machines"
	for i, x := range xs {
		if same && i == at {
			if _, err := t.Exec(store.UnmatchExpectedQuery, r.ServerUUID); err != nil {
				return err
			}
			if err := t.MatchExpected(x, r, "confirmed by an operator"); err != nil {
				return err
			}
			n.Reason = "it is " + inventory.ExpectedName(x.ExpectedRow) + ", as imported"
			continue
		}
		if _, err := t.Exec(markSeparatedQuery, x.ID, inventory.UUIDKey(r.ServerUUID)); err != nil {
			return err
		}
	}
	return nil
}
