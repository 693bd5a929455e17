package store

import (
	"context"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

var (
	setExpectedMet   = define("expected/meet", `UPDATE expected_machines SET server_uuid = $2, met_at = $3, seq = $4 WHERE expected_id = $1`)
	unsetExpectedMet = define("expected/unmeet", `UPDATE expected_machines SET server_uuid = '', met_at = NULL WHERE server_uuid = $1 AND server_uuid <> ''`)
)

// meet matches a registered machine against the imported rows. A match neither approves
// the machine nor changes its registration; the imported values become the defaults at
// approval. A partial match is recorded as an identity anomaly.
func (t *tx) meet(machineID string, r *registration) error {
	xs, err := expectedFor(t, machineID)
	if err != nil || len(xs) == 0 {
		return err
	}
	sh, err := t.shared()
	if err != nil {
		return err
	}
	x, v, err := t.whichExpected(xs, r, sh)
	switch {
	case err != nil:
		return err
	case v.Outcome == inventory.Conflict:
		return t.noteOddity(r.ServerUUID, v, inventory.Facts{Serial: r.Serial, MACs: r.MACs})
	case v.Outcome == inventory.Same:
		return t.cameAs(x, r, v.Reason)
	}
	return nil
}

// whichExpected returns the imported row that matches a machine, or a verdict
// describing a conflict.
func (t *tx) whichExpected(xs []api.ExpectedMachine, r *registration, sh *inventory.Shared) (is api.ExpectedMachine, odd inventory.Verdict, err error) {
	e := sh.EvidenceOf(r.Registration)
	is, odd = api.ExpectedMachine{}, inventory.Verdict{Outcome: inventory.New}
	if i := slices.IndexFunc(xs, func(x api.ExpectedMachine) bool { return x.ServerUUID == r.ServerUUID }); i >= 0 {
		is = xs[i]
	}
	met := is.ID != ""
	for _, x := range xs {
		if x.ServerUUID == r.ServerUUID {
			continue
		}
		var key string
		if apart, err := t.get(getApart, []any{x.ID, inventory.UUIDKey(r.ServerUUID)}, &key); err != nil || apart {
			if err != nil {
				return is, odd, err
			}
			continue
		}
		v := inventory.Meets(x.ExpectedRow, e)
		name := inventory.ExpectedName(x.ExpectedRow)
		switch {
		case v.Outcome == inventory.New:
			continue
		case v.Outcome == inventory.Same && x.ServerUUID != "":
			v = inventory.Verdict{Outcome: inventory.Conflict, Reason: fmt.Sprintf("%s was imported for %s, which is already matched to machine %s", v.Reason, name, x.ServerUUID)}
		case v.Outcome == inventory.Same && is.ID != "":
			v = inventory.Verdict{Outcome: inventory.Conflict, Reason: fmt.Sprintf("it partly matches two imported machines: %s and, by its %s, %s", inventory.ExpectedName(is.ExpectedRow), v.Reason, name)}
		case v.Outcome == inventory.Same:
			is, odd = x, v
			continue
		}
		v.Case = inventory.ImportDiffers
		return is, v, nil
	}
	if met {
		odd = inventory.Verdict{Outcome: inventory.New} // the existing match still holds
	}
	return is, odd, nil
}

// cameAs binds a machine to its imported row. An existing node gets the row's labels
// now; otherwise they are applied when the node is created.
func (t *tx) cameAs(x api.ExpectedMachine, r *registration, why string) error {
	seq, err := t.record(ActionExpectedCame, expectedSubject(x.ID), detail{"server_uuid": r.ServerUUID, "why": why, "door": r.EnrollmentMethod, "hostname": x.Hostname})
	if err != nil {
		return err
	}
	if _, err := t.exec(setExpectedMet, x.ID, r.ServerUUID, micro(t.now), seq); err != nil {
		return err
	}
	return t.relabel(r.ServerUUID, nil, x.Labels)
}

// labelImported applies the machine's imported labels to its new node.
func (t *tx) labelImported(uuid string) error {
	xs, err := findExpected(t, expectedMet, uuid)
	if err != nil || len(xs) == 0 {
		return err
	}
	return t.relabel(uuid, nil, xs[0].Labels)
}

// knownAlready binds a row to a machine that registered before the import. It rejects a
// row that partly matches another machine.
func (t *tx) knownAlready(x *api.ExpectedMachine, st *inventory.ImportStep, sh *inventory.Shared) error {
	type known struct{ machine, uuid string }
	var all []known
	if err := t.each(machinesExpected, []any{x.ID}, func(scan func(...any) error) error {
		var k known
		err := scan(&k.machine, &k.uuid)
		all = append(all, k)
		return err
	}); err != nil {
		return err
	}
	for _, k := range all {
		r, err := findRegistration(t, k.uuid)
		if err != nil {
			return err
		}
		xs, err := expectedFor(t, k.machine)
		if err != nil || r == nil {
			return err
		}
		is, v, err := t.whichExpected(xs, r, sh)
		switch {
		case err != nil:
			return err
		case v.Outcome == inventory.Conflict:
			st.Refuse(columnOf(*x), "machine %s is already known, and %s", k.uuid, v.Reason)
		case v.Outcome == inventory.Same && is.ID == x.ID:
			st.Line.ServerUUID = k.uuid
			if err := t.cameAs(*x, r, v.Reason); err != nil {
				return err
			}
		}
	}
	return nil
}

// columnOf returns the name of the column that identifies a row.
func columnOf(x api.ExpectedMachine) string {
	if x.Serial != "" {
		return "serial"
	}
	return "macs"
}

// settleExpected applies an operator's decision about a machine that partly matches
// imported rows: it is the imported machine (accept), or it is none of them (separate).
func (t *tx) settleExpected(n *api.Machine, same bool) error {
	xs, err := expectedFor(t, n.ID)
	if err != nil {
		return err
	}
	r, err := findRegistration(t, n.ServerUUID)
	if err != nil || r == nil {
		return err
	}
	xs = slices.DeleteFunc(xs, func(x api.ExpectedMachine) bool { return x.ServerUUID == r.ServerUUID })
	// If there are several rows, the serial number selects one.
	at := slices.IndexFunc(xs, func(x api.ExpectedMachine) bool {
		return x.Serial != "" && inventory.Meets(api.ExpectedRow{Serial: x.Serial}, inventory.Evidence{Serial: r.Serial}).Outcome == inventory.Same
	})
	at = max(at, 0)
	n.Reason = "it is not one of the imported machines"
	for i, x := range xs {
		if same && i == at {
			if _, err := t.exec(unsetExpectedMet, r.ServerUUID); err != nil {
				return err
			}
			if err := t.cameAs(x, r, "confirmed by an operator"); err != nil {
				return err
			}
			n.Reason = "it is " + inventory.ExpectedName(x.ExpectedRow) + ", as imported"
			continue
		}
		if _, err := t.exec(setApart, x.ID, inventory.UUIDKey(r.ServerUUID)); err != nil {
			return err
		}
	}
	return nil
}

// HostnameFree returns a conflict if the hostname was imported for another machine.
func (s *Store) HostnameFree(ctx context.Context, hostname, uuid string) error {
	if hostname == "" {
		return nil
	}
	return s.read(ctx, "checking a hostname reservation", func(r *reading) error { return reservedTo(r, hostname, uuid) })
}

// HostnameFree returns a conflict if the hostname was imported for another machine.
func reservedTo(from source, hostname, uuid string) error {
	xs, err := findExpected(from, expectedHostname, inventory.Hostname(hostname))
	if err != nil {
		return err
	}
	for _, x := range xs {
		if x.ServerUUID != uuid {
			return api.Problemf(api.CodeConflict, "hostname %s is reserved: it was imported for the machine with %s; choose another (--hostname), or remove that row (muster machine unexpect %s)",
				x.Hostname, inventory.ExpectedEvidence(x.ExpectedRow), x.Hostname)
		}
	}
	return nil
}
