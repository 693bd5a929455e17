package registration

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// The condition ensures that a node moves from its old machine only once.
var transferNodeQuery = db.Define("nodes/transfer", `
UPDATE nodes SET server_uuid = $2, state = $4, seq = $5, joined_seq = $5
WHERE node_id = $1 AND server_uuid = $3 AND state <> 'decommissioned'`)

// The static addresses of a cloud image are on the disk that moves with the node.
var inheritAddressesQuery = db.Define("registrations/inherit-static", `
UPDATE registrations SET static_addresses = (SELECT r.static_addresses FROM registrations r WHERE r.server_uuid = $2)
WHERE server_uuid = $1`)

// takeOver enrolls different hardware as the node that its token names. The old machine
// is removed in the same transaction, so the two are never both that node. A rejection
// is returned separately from err when its side effects must be committed.
func takeOver(t *store.Tx, old, m *store.Machine, sh *inventory.Shared, e enrollmentToken, q api.EnrollRequest, info store.Sysinfo) (reply api.EnrollReply, rejection, err error) {
	// Ignore conflicts with the replaced machine: a new board may carry all its NICs
	// and disks.
	existing, verdict, err := checkIdentity(t, m, sh, info, old.UUID)
	if err != nil {
		return reply, nil, err
	}
	f := lifecycle.Facts{TokenValid: true, MayReplace: true, SameMachine: existing == nil,
		InheritsRemoval:     old.Node.Policy == api.PolicyGracefulRemove,
		InheritsQuiesce:     old.Node.Policy == api.PolicyQuiesce,
		InheritsNoProvision: old.Node.Policy == api.PolicyNoProvision}
	next, _, err := m.Transition(lifecycle.TakeOver, f)
	if err != nil {
		if existing != nil && m.BlockedOnlyByEvidence(lifecycle.TakeOver, f) {
			return reply, explainConflict(err, verdict), recordConflict(t, existing, m.UUID, info, verdict, bootMACOf(info), t.Caller.Source)
		}
		return reply, nil, explainTakeoverRefusal(m, e, old, err)
	}
	if err := checkOldMachineStopped(t, old, e); err != nil {
		return reply, nil, err
	}
	if old.ConfirmedOff, err = confirmsOff(t, e); err != nil {
		return reply, nil, err
	}
	if err := t.Store.ControlPlane.GuardTakeover(t, old); err != nil {
		return reply, nil, err
	}
	if err := clearOwnConflict(t, m, bootMACOf(info)); err != nil {
		return reply, nil, err
	}
	if old, err = t.LoadMachine(old.UUID); err != nil { // reload: its conflict entry may have been removed
		return reply, nil, err
	}
	outcome := api.EnrollmentOutcome{Outcome: string(lifecycle.AsReplacement), NodeID: e.AsNode,
		Reason: fmt.Sprintf("it is now node %s, with its placements, disks and labels; the node's previous machine %s has left the fleet and its key is revoked", e.AsNode, old.UUID)}
	prev, layout := old.UUID, old.Registration.DiskLayout
	n := old.Node
	if err := supersedeMachine(t, old, f, m.UUID, e, info); err != nil {
		return reply, nil, err
	}
	n.ServerUUID, n.State = m.UUID, next.NodeState
	m.Node, m.Disks = n, nil // the disks move with their node, unchanged
	m.Registration.NodeID, m.Registration.DiskLayout, m.Registration.RefreshedAt = n.ID, layout, nil
	reply, err = completeRedemption(t, m, next, redemption{event: lifecycle.TakeOver, token: e, request: q, info: info, outcome: outcome, replaces: prev})
	if err == nil {
		_, err = t.Exec(inheritAddressesQuery, m.UUID, prev)
	}
	return reply, nil, err
}

// supersedeMachine detaches a node from its old machine and revokes that machine's access.
func supersedeMachine(t *store.Tx, old *store.Machine, f lifecycle.Facts, by string, e enrollmentToken, info store.Sysinfo) error {
	next, _, err := old.Transition(lifecycle.Supersede, f)
	if err != nil {
		return err
	}
	d := db.Detail{"from": old.StoredState, "to": next.Registration, "node_id": old.Node.ID, "taken_over_by": by, "serial": old.Registration.Serial, "token": e.ID, "issued_by": e.CreatedBy}
	if old.Registration.BoundKeyID != "" {
		d["revoked_key"] = old.Registration.BoundKeyID
	}
	if _, err := t.Audit(string(lifecycle.Supersede), store.NodeSubject(old.Node.ID), db.Detail{"from_machine": old.UUID, "to_machine": by, "token": e.ID, "issued_by": e.CreatedBy}); err != nil {
		return err
	}
	seq, err := t.Audit(string(lifecycle.Supersede), store.RegistrationSubject(old.UUID), d)
	if err != nil {
		return err
	}
	if err := t.UpdateOne(transferNodeQuery, old.Node.ID, by, old.UUID, string(api.NodeInitializing), seq); err != nil {
		return err
	}
	if err := t.UpdateOne(store.CountTakeoverQuery, old.Node.ID, t.Now); err != nil {
		return err
	}
	if err := t.EndMembership(old.UUID); err != nil {
		return err
	}
	if err := selfhost.EndKeyHolder(t, old.Node.ID); err != nil { // the admin chose the old machine
		return err
	}
	if err := t.ExposeSecretsOfReplaced(old.Node.ID); err != nil {
		return err
	}
	keyID, nodeID := old.Registration.BoundKeyID, old.Node.ID
	old.Node, old.Disks = api.Node{}, nil
	old.Registration.NodeID, old.Registration.DiskLayout = "", nil
	moved := releaseEvidence(old, info)
	if err := t.SaveMachine(old, next, seq); err != nil {
		return err
	}
	if err := markReplaced(t, keyID, nodeID); err != nil {
		return err
	}
	for _, mac := range moved {
		if err := resetBootRecord(t, mac, old.UUID); err != nil {
			return err
		}
	}
	return nil
}

// releaseEvidence removes the NICs and disks that the replacement hardware reports from
// the old machine's identifiers, so that the two do not conflict later. It returns the
// removed NICs.
func releaseEvidence(m *store.Machine, info store.Sysinfo) (cards []string) {
	for _, mac := range info.Facts.MACs {
		if i := m.BootRecordIndex(mac); slices.Contains(m.Registration.MACs, mac) || i >= 0 && m.BootRecords[i].ServerUUID == m.UUID {
			cards = append(cards, mac)
		}
	}
	m.Registration.MACs = slices.DeleteFunc(slices.Clone(m.Registration.MACs), func(mac string) bool { return slices.Contains(cards, mac) })
	moved := store.DiskIdentities(info.Facts.Disks)
	m.Registration.Disks = slices.DeleteFunc(slices.Clone(m.Registration.Disks), func(d api.Disk) bool { return slices.Contains(moved, d.Identity()) })
	return cards
}

// explainTakeoverRefusal explains why a machine that is already a live node cannot take
// over another node with an enrollment token.
func explainTakeoverRefusal(m *store.Machine, e enrollmentToken, old *store.Machine, err error) error {
	if m.Node.ID == "" || m.Node.State == api.NodeDecommissioned {
		return err
	}
	p := api.Problemf(api.CodeConflict, "enrollment token %s is for node %s (machine %s), but this machine, %s, is already live node %s; decommission node %s first, or redeem a token for that node (muster auth token issue --as %s)",
		e.ID, old.Node.Title(), old.UUID, m.UUID, m.Node.Title(), m.Node.Title(), m.Node.ID)
	p.State = string(m.StoredState)
	return p
}
