package netboot

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Anyone on a boot network can send a request in the name of any NIC. Once the NIC's machine is
// admitted, a sighting therefore goes to recordClaim, and never to the boot policy.

// Notes of an admitted machine's NIC that is not served.
const (
	ownSystemNote = "it is a node that runs its own operating system"
	otherNICNote  = "it belongs to an admitted machine, and boots that machine's image once its firmware sends the machine's UUID"
)

// FindAdmittedOwner returns the registration of the admitted machine that has the NIC, or nil. Among
// machines that share the MAC address, the claimed UUID selects one.
func FindAdmittedOwner(t *store.Tx, shared *inventory.Shared, r *store.BootRecord, claimedUUID string) (*store.Registration, error) {
	holders := []string{r.ServerUUID}
	if r.ServerUUID == "" {
		if _, isShared := shared.MAC(r.MAC); isShared {
			return nil, nil
		}
		var err error
		if holders, err = db.Select[string](t, store.EvidenceHoldersQuery, "mac", r.MAC); err != nil {
			return nil, err
		}
	}
	if i := slices.IndexFunc(holders, func(uuid string) bool { return api.SameUUID(uuid, claimedUUID) }); i >= 0 {
		holders = holders[i : i+1]
	}
	for _, uuid := range holders {
		owner, err := store.FindRegistration(t, uuid)
		if err != nil {
			return nil, err
		}
		admitted, err := isAdmitted(t, owner)
		if err != nil {
			return nil, err
		}
		if admitted {
			return owner, nil
		}
	}
	return nil, nil
}

// isAdmitted reports whether a machine is being set up, is a node, or is being erased. r may be nil.
func isAdmitted(t *store.Tx, r *store.Registration) (bool, error) {
	if r == nil || r.State == api.AwaitingSetup {
		return false, nil
	}
	if r.State == api.Approved || r.State == api.SettingUp {
		return true, nil
	}
	node, err := store.FindNode(t, r.ServerUUID)
	if err != nil {
		return false, err
	}
	if m := (store.Machine{Node: node}); m.HasLiveNode() && !m.HasLeft() {
		return true, nil // it is disabled, and may return
	}
	erasure, err := store.FindOpenMachineErasure(t, r.ServerUUID)
	return erasure != nil, err
}

// recordClaim applies a sighting of an admitted machine's NIC. One that disagrees with what is known
// about the machine is only noted as a conflict.
func (a *admission) recordClaim(owner *store.Registration, r *store.BootRecord, v api.Sighting) error {
	bound, err := store.FindBootRecords(a.Tx, store.RecordsOfMachineQuery, owner.ServerUUID)
	if err != nil {
		return err
	}
	if err := a.explainNotServed(owner, r); err != nil {
		return err
	}
	// A machine with an assigned UUID has firmware that sends another, which was recorded before its approval.
	sentBefore := func(o *store.BootRecord) bool { return api.SameUUID(o.SeenUUID, v.UUID) }
	isOwnUUID := v.UUID != "" && (api.SameUUID(owner.ServerUUID, v.UUID) || slices.ContainsFunc(bound, sentBefore))
	_, isSharedUUID := a.Shared.UUID(v.UUID)
	identifiesNoOther := v.UUID == "" || isSharedUUID || sentBefore(r)
	serial := a.Shared.Serial(v.ServiceTag)
	isOwnSerial := strings.EqualFold(serial, a.Shared.Serial(owner.Serial)) || strings.EqualFold(v.ServiceTag, r.ServiceTag)
	net := a.selectNetwork(v)
	switch {
	case !isOwnUUID && !identifiesNoOther:
		return a.recordConflict(owner.ServerUUID, r, net, v.UUID, "had the UUID "+v.UUID+", which is not its machine's")
	case !isOwnSerial && serial != "":
		return a.recordConflict(owner.ServerUUID, r, net, "", fmt.Sprintf("had the serial number %q, which is not its machine's", serial))
	}
	if r.LastSeen == nil {
		r.Arch = v.Arch
	}
	if r.LastSeen == nil || r.LastSeen.Before(v.At) {
		r.LastSeen = &v.At
	}
	if isOwnUUID && r.SeenUUID == "" {
		r.SeenUUID = v.UUID
	}
	if _, err := a.Tx.Exec(touchRecordQuery, r.MAC, *r.LastSeen, r.Arch, r.SeenUUID); err != nil {
		return err
	}
	// The UUID must agree. Otherwise a NIC that was moved to a new machine, or one that a node
	// merely claims to have, would make that machine boot as this node.
	first := slices.IndexFunc(bound, func(o *store.BootRecord) bool { return o.State == api.Enrolled && !o.Erase })
	isUnused := r.ServerUUID == "" && r.State != api.BootDecommissioned
	canJoin := isOwnUUID && isUnused && owner.State == api.Approved
	if !canJoin || first < 0 || net == nil {
		return nil
	}
	if r.Address == "" && !slices.ContainsFunc(bound, func(o *store.BootRecord) bool { return o.Network == net.Name }) {
		return a.recordConflict(owner.ServerUUID, r, net, "", "came from network "+net.Name+", but its machine boots from "+bound[first].Network)
	}
	return a.joinMachine(r, bound[first], net)
}

// explainNotServed saves why a discovered NIC of an admitted machine stays so. It creates the record of a new one.
func (a *admission) explainNotServed(owner *store.Registration, r *store.BootRecord) error {
	cause, note := api.NoteOwnSystem, ownSystemNote
	if owner.EnrollmentMethod == api.EnrollByNetboot {
		cause, note = "", otherNICNote
	}
	if r.State != api.Discovered || r.Note == note {
		return nil
	}
	r.SetNote(cause, note)
	return a.saveRecord(r, lifecycle.Sight)
}

// recordConflict notes a boot request that disagrees with the NIC's machine. net may be nil.
func (a *admission) recordConflict(serverUUID string, r *store.BootRecord, net *api.AdminNetwork, uuid, difference string) error {
	c := api.BootConflict{UUID: uuid, Reason: fmt.Sprintf("a boot request from NIC %s at booter %s %s", r.MAC, a.Booter, difference)}
	if net != nil {
		c.Network = net.Name
	}
	return a.Tx.RecordBootConflict(serverUUID, r, c)
}

// recordStrays notes as conflicts the requests that a booter saw from the NICs of other networks. Otherwise
// nothing would tell why a machine that was moved does not boot.
func (op Operations) recordStrays(ctx context.Context, strays []api.Sighting) error {
	if len(strays) == 0 {
		return nil
	}
	return op.Write(ctx, "recording sightings from other networks", op.Now(), op.by, func(t *store.Tx) error {
		policy, err := store.FindBootPolicy(t)
		if err != nil {
			return err
		}
		a := &admission{Tx: t, Policy: policy, Booter: op.by.Booter}
		for _, v := range strays {
			r, err := store.FindBootRecord(t, v.MAC)
			if err != nil {
				return err
			}
			net := a.selectNetwork(v)
			hasMoved := net != nil && r.Network != "" && r.Network != net.Name
			if !hasMoved || r.Conflict.IsCurrent(t.Now) { // it must not replace what the NIC's own booter reported
				continue
			}
			if err := a.recordConflict(r.ServerUUID, r, net, "", "came from network "+net.Name+", but the NIC belongs to "+r.Network); err != nil {
				return err
			}
		}
		return nil
	})
}

// joinMachine lets a node boot from another of its NICs, such as the second member of a bond, as it does
// from first. The machine's approval covers the NIC, so the boot policy is not asked.
func (a *admission) joinMachine(r, first *store.BootRecord, net *api.AdminNetwork) error {
	soleOwner, err := a.machineForNIC(r.MAC)
	if err != nil {
		return err
	}
	if soleOwner == "" {
		return nil
	}
	m, err := a.Tx.LoadMachine(soleOwner, r.MAC)
	if err != nil {
		return err
	}
	next := *r
	if next.Address == "" {
		free, err := a.lowestFreeAddress(net)
		if err != nil {
			return err
		}
		if !free.IsValid() {
			return nil // the status names the network
		}
		next.ReserveAddress(net, free)
	}
	c := &BootRecordChange{Tx: a.Tx, Machine: m, Index: m.BootRecordIndex(r.MAC), Record: &next}
	m.BootRecords[c.Index] = &next
	if _, err := c.Transition(lifecycle.JoinNIC, lifecycle.Facts{}); err != nil {
		return err
	}
	if next.State != api.Enrolled {
		return nil
	}
	next.AssignedImage, next.KernelArgs, next.AssignedUUID = first.AssignedImage, first.KernelArgs, first.AssignedUUID
	next.Arch, next.ServiceTag, next.AwaitsUUID = first.Arch, first.ServiceTag, false
	next.ClearNote()
	if next.Mode == api.NormalMode { // a node in rescue mode must not start its workloads through another NIC
		next.Mode, next.RescueUntil = first.Mode, first.RescueUntil
	}
	*r, a.reserved = next, nil // the reserved addresses are read again
	return a.saveRecord(r, lifecycle.JoinNIC)
}

// ProtectOwnSystem undoes what the boot policy did to the NICs of a node before that enrolled with its own
// operating system. If its firmware tries the network first, the enrollment image would keep that system from starting.
func ProtectOwnSystem(t *store.Tx, m *store.Machine) error {
	if m.Registration.EnrollmentMethod == api.EnrollByNetboot {
		return nil
	}
	for _, r := range m.BootRecords {
		isServed := r.State == api.Enrolling || r.Probe
		if !isServed || r.Touched || r.ServerUUID != "" {
			continue
		}
		shared, err := t.SharedEvidence()
		if err != nil {
			return err
		}
		if _, isShared := shared.MAC(r.MAC); isShared {
			continue
		}
		for _, e := range []api.Event{lifecycle.Decommission, lifecycle.Reactivate} {
			next, err := r.Transition(e, lifecycle.Facts{})
			if err != nil {
				return err
			}
			r.ApplyState(next, "", nil)
		}
		r.SetNote(api.NoteOwnSystem, ownSystemNote)
		seq, err := t.Audit(string(lifecycle.Dismiss), store.BootRecordSubject(r.MAC), db.Detail{"state": r.State, "note": r.Note})
		if err != nil {
			return err
		}
		if err := t.PutBootRecord(r, seq); err != nil {
			return err
		}
	}
	return nil
}
