package store

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// The condition ensures that a node moves from its old machine only once.
var handNode = define("nodes/hand", `
UPDATE nodes SET server_uuid = $2, state = $4, seq = $5 WHERE node_id = $1 AND server_uuid = $3 AND state <> 'decommissioned'`)

// takeOver enrolls different hardware as the node that its token names. The old machine
// is removed in the same transaction, so the two are never both that node. A rejection
// is returned separately from err when its side effects must be committed.
func (t *tx) takeOver(old, m *machine, sh *inventory.Shared, e enrolment, q api.EnrollRequest, what said) (reply api.EnrollReply, refused, err error) {
	// Ignore conflicts with the replaced machine: a new board may carry all its NICs
	// and disks.
	incumbent, verdict, err := t.judge(m, sh, what, old.uuid)
	if err != nil {
		return reply, nil, err
	}
	f := lifecycle.Facts{TokenValid: true, MayReplace: true, SameMachine: incumbent == nil,
		InheritsRemoval:     old.node.Policy == api.PolicyGracefulRemove,
		InheritsQuiesce:     old.node.Policy == api.PolicyQuiesce,
		InheritsNoProvision: old.node.Policy == api.PolicyNoProvision}
	next, _, err := m.raise(lifecycle.TakeOver, f)
	if err != nil {
		if incumbent != nil && m.onlyEvidence(lifecycle.TakeOver, f) {
			return reply, waiting(err, verdict), t.contest(incumbent, m.uuid, what, verdict, bootMACOf(what), t.by.Source)
		}
		return reply, nil, m.busy(e, old, err)
	}
	if m.had == lifecycle.NoRegistration {
		if err := t.roomForMachine(""); err != nil {
			return reply, nil, err
		}
	}
	if err := t.settledIn(m, bootMACOf(what)); err != nil {
		return reply, nil, err
	}
	if old, err = t.load(old.uuid); err != nil { // reload: its conflict entry may have been removed
		return reply, nil, err
	}
	as := api.EnrollmentOutcome{Outcome: string(lifecycle.AsReplacement), NodeID: e.AsNode,
		Reason: fmt.Sprintf("it is now node %s, with its placements, disks and labels; the node's previous machine %s has left the fleet and its key is revoked", e.AsNode, old.uuid)}
	was, layout := old.uuid, old.reg.DiskLayout
	n := old.node
	if err := t.supersede(old, f, m.uuid, e, what); err != nil {
		return reply, nil, err
	}
	n.ServerUUID, n.State = m.uuid, next.NodeState
	m.node, m.disks = n, nil // the disks move with their node, unchanged
	m.reg.NodeID, m.reg.DiskLayout, m.reg.RefreshedAt = n.ID, layout, nil
	reply, err = t.redeem(m, next, redemption{event: lifecycle.TakeOver, token: e, request: q, what: what, as: as, replaces: was})
	return reply, nil, err
}

// supersede detaches a node from its old machine and revokes that machine's access.
func (t *tx) supersede(old *machine, f lifecycle.Facts, by string, e enrolment, what said) error {
	next, _, err := old.raise(lifecycle.Supersede, f)
	if err != nil {
		return err
	}
	d := detail{"from": old.had, "to": next.Registration, "node_id": old.node.ID, "taken_over_by": by, "serial": old.reg.Serial, "token": e.ID, "issued_by": e.CreatedBy}
	if old.reg.BoundKeyID != "" {
		d["revoked_key"] = old.reg.BoundKeyID
	}
	if _, err := t.record(string(lifecycle.Supersede), nodeSubject(old.node.ID), detail{"from_machine": old.uuid, "to_machine": by, "token": e.ID, "issued_by": e.CreatedBy}); err != nil {
		return err
	}
	seq, err := t.record(string(lifecycle.Supersede), subject(old.uuid), d)
	if err != nil {
		return err
	}
	if err := t.change(handNode, old.node.ID, by, old.uuid, string(api.NodeInitializing), seq); err != nil {
		return err
	}
	if _, err := t.exec(dropRootPassword, old.uuid); err != nil {
		return err
	}
	old.node, old.disks = api.Node{}, nil
	old.reg.NodeID, old.reg.DiskLayout = "", nil
	moved := old.giveUp(what)
	if err := t.save(old, next, seq); err != nil {
		return err
	}
	for _, mac := range moved {
		if err := t.startOver(mac, old.uuid); err != nil {
			return err
		}
	}
	return nil
}

// giveUp removes the NICs and disks that the replacement hardware reports from a
// machine's evidence, so that the two do not conflict later. It returns the removed
// NICs.
func (m *machine) giveUp(what said) (cards []string) {
	for _, mac := range what.facts.MACs {
		if i := m.boot(mac); slices.Contains(m.reg.MACs, mac) || i >= 0 && m.boots[i].ServerUUID == m.uuid {
			cards = append(cards, mac)
		}
	}
	m.reg.MACs = slices.DeleteFunc(slices.Clone(m.reg.MACs), func(mac string) bool { return slices.Contains(cards, mac) })
	theirs := diskIdentities(what.facts.Disks)
	m.reg.Disks = slices.DeleteFunc(slices.Clone(m.reg.Disks), func(d api.Disk) bool { return slices.Contains(theirs, d.Identity()) })
	return cards
}

// busy explains a rejected takeover by a machine that is already a live node.
func (m *machine) busy(e enrolment, old *machine, err error) error {
	if m.node.ID == "" || m.node.State == api.NodeDecommissioned {
		return err
	}
	p := api.Problemf(api.CodeConflict, "enrollment token %s is for node %s (machine %s), but this machine, %s, is already live node %s; decommission node %s first, or redeem a token for that node (muster token issue --as %s)",
		e.ID, old.node.Title(), old.uuid, m.uuid, m.node.Title(), m.node.Title(), api.ShortID(m.node.ID))
	p.State = string(m.had)
	return p
}
