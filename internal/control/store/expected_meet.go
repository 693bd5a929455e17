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

// meet looks whether a machine that came is one that was imported. That lets
// nobody in and changes nothing of its registration: what was written down is
// proposed when somebody approves it. Where the evidence is in part another's,
// the machine shows a case.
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

// whichExpected is the row that a machine is, or the conflict with one.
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
			v = inventory.Verdict{Outcome: inventory.Conflict, Reason: fmt.Sprintf("%s was imported for %s, which has come as machine %s already", v.Reason, name, x.ServerUUID)}
		case v.Outcome == inventory.Same && is.ID != "":
			v = inventory.Verdict{Outcome: inventory.Conflict, Reason: fmt.Sprintf("it is, in part, two machines that were imported: %s and, by its %s, %s", inventory.ExpectedName(is.ExpectedRow), v.Reason, name)}
		case v.Outcome == inventory.Same:
			is, odd = x, v
			continue
		}
		v.Case = inventory.ImportDiffers
		return is, v, nil
	}
	if met {
		odd = inventory.Verdict{Outcome: inventory.New} // it is what it was
	}
	return is, odd, nil
}

// cameAs ties a machine to its row. If it is a node already, that gets the labels;
// one that is made later gets them then.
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

// labelImported gives a new node the labels that were imported for its machine.
func (t *tx) labelImported(uuid string) error {
	xs, err := findExpected(t, expectedMet, uuid)
	if err != nil || len(xs) == 0 {
		return err
	}
	return t.relabel(uuid, nil, xs[0].Labels)
}

// knownAlready ties a row to its machine if that came before it was imported, and
// refuses the row if it speaks, in part, of another.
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
			st.Refuse(columnOf(*x), "machine %s is known already, and %s", k.uuid, v.Reason)
		case v.Outcome == inventory.Same && is.ID == x.ID:
			st.Line.ServerUUID = k.uuid
			if err := t.cameAs(*x, r, v.Reason); err != nil {
				return err
			}
		}
	}
	return nil
}

// columnOf is the column that a row is known by.
func columnOf(x api.ExpectedMachine) string {
	if x.Serial != "" {
		return "serial"
	}
	return "macs"
}

// settleExpected does what an operator says of a machine that is in part an
// imported one: it is (accept), or it is none of those (separate).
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
	// Of several, the serial number tells which one it is.
	at := slices.IndexFunc(xs, func(x api.ExpectedMachine) bool {
		return x.Serial != "" && inventory.Meets(api.ExpectedRow{Serial: x.Serial}, inventory.Evidence{Serial: r.Serial}).Outcome == inventory.Same
	})
	at = max(at, 0)
	n.Reason = "it is none of those that were imported"
	for i, x := range xs {
		if same && i == at {
			if _, err := t.exec(unsetExpectedMet, r.ServerUUID); err != nil {
				return err
			}
			if err := t.cameAs(x, r, "an operator said so"); err != nil {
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

// HostnameFree refuses a hostname that was imported for another machine.
func (s *Store) HostnameFree(ctx context.Context, hostname, uuid string) error {
	if hostname == "" {
		return nil
	}
	return s.read(ctx, "looking whether a hostname is reserved", func(r *reading) error { return reservedTo(r, hostname, uuid) })
}

// reservedTo refuses a hostname that was imported for another machine.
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
