package store

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// giveCards assigns a UUID to a conflicting machine's NICs: the boot NIC, and every
// other NIC that has been seen and does not belong to another machine.
func (t *tx) giveCards(n *api.Machine, uuid, why string) error {
	for _, mac := range cardsOf(n) {
		r, err := findRecord(t, mac)
		if err != nil {
			return err
		}
		foreign := r.ServerUUID != "" && r.ServerUUID != uuid
		if r.stored == lifecycle.Unseen && mac != n.BootMAC || foreign && mac != n.BootMAC || r.AssignedUUID == uuid {
			continue
		}
		if foreign && r.State == api.Enrolled {
			return api.Problemf(api.CodeConflict, "NIC %s boots machine %s; first run muster boot decommission %s and muster boot reactivate %s", mac, r.ServerUUID, mac, mac)
		}
		if r.stored == lifecycle.Unseen {
			next, err := r.raise(lifecycle.SetRecord, lifecycle.Facts{})
			if err != nil {
				return err
			}
			r.settle(next, "", nil)
		}
		r.touched = true
		if err := t.give(r, uuid, why); err != nil {
			return err
		}
	}
	return nil
}

// cardsOf returns the MAC addresses that a machine reported, including its boot NIC.
func cardsOf(n *api.Machine) []string {
	if n.BootMAC == "" || slices.Contains(n.MACs, n.BootMAC) {
		return n.MACs
	}
	return append(slices.Clone(n.MACs), n.BootMAC)
}

// moveNIC removes a conflicting machine's NICs from the registered machine that owned
// them.
func (t *tx) moveNIC(n *api.Machine, of string) error {
	n.Reason = "it now owns its NICs and will be admitted at its next announcement"
	return t.takeCards(n, of)
}

// moveToKnown transfers NICs from another machine to the registered machine that now
// reports them.
func (t *tx) moveToKnown(n *api.Machine, of string, cards []string) error {
	n.MACs = cards
	if err := t.takeCards(n, of); err != nil {
		return err
	}
	m, err := t.load(n.ServerUUID, cards...)
	if err != nil {
		return err
	}
	for _, mac := range cards {
		m.reg.addMAC(mac)
	}
	if m.reg.seq, err = t.record("evidence", subject(m.uuid), detail{"macs": m.reg.MACs, "from": of}); err != nil {
		return err
	}
	n.MACs, n.Reason = m.reg.MACs, "it now owns the NIC"
	if err := t.putRegistration(m.reg, m.had); err != nil {
		return err
	}
	return t.joinCards(m.uuid, cards)
}

// takeCards removes the NICs that n reports from their previous owner. Their boot
// records are reset and keep their addresses.
func (t *tx) takeCards(n *api.Machine, of string) error {
	m, err := t.load(of, n.MACs...)
	if err != nil {
		return err
	}
	var moved []string
	for _, mac := range n.MACs {
		if !slices.Contains(m.reg.MACs, mac) && (m.boot(mac) < 0 || m.boots[m.boot(mac)].ServerUUID != m.uuid) {
			continue
		}
		moved = append(moved, mac)
		m.reg.MACs = slices.DeleteFunc(slices.Clone(m.reg.MACs), func(s string) bool { return s == mac })
	}
	if len(moved) == 0 {
		return nil
	}
	seq, err := t.record(string(lifecycle.MoveNIC), subject(m.uuid), detail{"macs": moved, "to": n.UUID})
	if err != nil {
		return err
	}
	m.reg.seq = seq
	if err := t.putRegistration(m.reg, m.had); err != nil {
		return err
	}
	for _, mac := range moved {
		if err := t.startOver(mac, m.uuid); err != nil {
			return err
		}
	}
	return nil
}

// startOver resets a bound boot record to discovered by decommissioning and
// reactivating it.
func (t *tx) startOver(mac, of string) error {
	m, i, err := t.onRecord(mac)
	if err != nil {
		return err
	}
	c := &recordChange{t: t, m: m, i: i, r: m.boots[i]}
	if c.r.stored == lifecycle.Unseen || c.r.ServerUUID != of && c.r.AssignedUUID != of {
		return nil
	}
	c.r.AssignedUUID, c.touched = "", true
	if c.r.ServerUUID == of {
		for _, e := range []api.Event{lifecycle.Decommission, lifecycle.Reactivate} {
			if _, err := c.raise(e, lifecycle.Facts{}); err != nil {
				return err
			}
		}
	}
	return c.put(lifecycle.MoveNIC, detail{"state": c.r.State, "address": c.r.Address, "from": of})
}

// joinCards enrolls new NICs of a machine that is already set up, with the same image
// as its other NICs. Nothing else would enroll them, because setup does not run again.
// NICs marked as shared are skipped.
func (t *tx) joinCards(uuid string, cards []string) error {
	sh, err := t.shared()
	if err != nil {
		return err
	}
	m, err := t.load(uuid, cards...)
	if err != nil {
		return err
	}
	image := m.image()
	for _, mac := range cards {
		c := &recordChange{t: t, m: m, i: m.boot(mac), r: m.boots[m.boot(mac)]}
		if _, is := sh.MAC(mac); is || c.r.stored == lifecycle.Unseen {
			continue
		}
		if _, err := c.raise(lifecycle.JoinNIC, lifecycle.Facts{}); err != nil {
			return err
		}
		if !c.touched {
			continue
		}
		c.r.AssignedImage, c.r.Note = image, ""
		if err := c.put(lifecycle.JoinNIC, detail{"state": c.r.State, "address": c.r.Address, "server_uuid": uuid, "assigned_pi": image}); err != nil {
			return err
		}
	}
	return nil
}

// image returns the image that the machine boots: that of its enrolled boot records,
// which an operator may have changed, or else the one pinned at setup.
func (m *machine) image() *api.ImageRef {
	for _, r := range m.boots {
		if r.State == api.Enrolled && r.ServerUUID == m.uuid && r.AssignedImage != nil {
			return r.AssignedImage
		}
	}
	return m.reg.AssignedImage
}

// holder returns the registered machine that owns a NIC which m reports for the first
// time, along with the affected NICs. It returns nil if there is none.
func (t *tx) holder(m *machine, sh *inventory.Shared, what said, but ...string) (*machine, []string, inventory.Verdict, error) {
	new := slices.DeleteFunc(sh.Evidence(what.facts).MACs, func(mac string) bool { return slices.Contains(m.reg.MACs, mac) })
	h, v, err := t.rival(m.uuid, sh, inventory.Evidence{UUID: m.uuid, MACs: new}, but...)
	if err != nil || h == nil {
		return nil, nil, v, err
	}
	cards := slices.DeleteFunc(new, func(mac string) bool { return !slices.Contains(h.reg.MACs, mac) })
	v.Case, v.Reason = inventory.NICTwice, fmt.Sprintf("NIC %s belongs to machine %s, but registered machine %s also reports it; the NIC or dongle was moved, or two machines share a MAC address",
		cards[0], h.uuid, m.uuid)
	return h, cards, v, nil
}

// withhold removes NICs owned by other machines from a machine's report, until an
// operator decides who owns them. It returns the resulting anomaly.
func (t *tx) withhold(m *machine, sh *inventory.Shared, what *said) (odd inventory.Verdict, err error) {
	for {
		h, cards, v, err := t.holder(m, sh, *what)
		if err != nil || h == nil {
			return odd, err
		}
		if odd.Case == "" {
			odd = v
		}
		theirs := func(mac string) bool { return slices.Contains(cards, mac) }
		what.facts.MACs = slices.DeleteFunc(slices.Clone(what.facts.MACs), theirs)
		if theirs(what.facts.AdminMAC) {
			what.facts.AdminMAC = ""
		}
		m.boots = slices.DeleteFunc(m.boots, func(r *record) bool { return theirs(r.MAC) && r.ServerUUID != m.uuid })
	}
}

// odd records identity anomalies of a machine that authenticated with its key: the key
// is used on different hardware (the key is stronger evidence, so the machine is still
// accepted), or the machine reports another machine's NICs.
func (t *tx) odd(m *machine, what *said) error {
	if len(what.redacted) == 0 {
		return nil
	}
	sh, err := t.shared()
	if err != nil {
		return err
	}
	known, now := sh.EvidenceOf(m.reg.Registration), sh.Evidence(what.facts)
	known.Key, now.Key = m.reg.BoundKeyID, m.reg.BoundKeyID
	odd, err := t.withhold(m, sh, what)
	if err != nil {
		return err
	}
	if v := inventory.Judge(known, now); v.Outcome == inventory.SameKeyNewHardware {
		odd = v
	}
	return t.noteOddity(m.uuid, odd, what.facts)
}

// noteOddity stores a registered machine's identity anomaly. A duplicate NIC anomaly
// clears when the machine stops reporting the NIC; other anomalies need an operator.
func (t *tx) noteOddity(uuid string, v inventory.Verdict, f inventory.Facts) error {
	n, err := findHardware(t, machineOf, uuid)
	if err != nil || n == nil || n.Case == string(v.Case) && n.Reason == v.Reason || v.Case == "" && n.Case != string(inventory.NICTwice) {
		return err
	}
	if v.Case == "" {
		v.Reason = ""
	}
	seq, err := t.record("hardware_changed", "machine-of/"+uuid, detail{"case": v.Case, "reason": v.Reason, "serial": f.Serial, "macs": f.MACs})
	if err != nil {
		return err
	}
	_, err = t.exec(setOddity, uuid, string(v.Case), v.Reason, seq)
	return err
}

// twice uses a registered machine's latest sysinfo to find the other machine whose NICs
// it reports, and those NICs. It returns an empty machine if the other one no longer
// exists.
func (t *tx) twice(n *api.Machine, sh *inventory.Shared) (*machine, []string, error) {
	none := &machine{reg: &registration{}}
	var document string
	found, err := t.get(getSysinfo, []any{n.ServerUUID}, &document)
	if err != nil || !found {
		return none, nil, err
	}
	f, err := inventory.Parse([]byte(document))
	if err != nil {
		return none, nil, err
	}
	m, err := t.load(n.ServerUUID)
	if err != nil {
		return none, nil, err
	}
	h, cards, _, err := t.holder(m, sh, said{facts: f})
	if h == nil {
		h = none
	}
	return h, cards, err
}
