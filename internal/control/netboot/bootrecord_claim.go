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

// Anyone on a boot network can send a boot request with any NIC's MAC address. If the NIC belongs to an
// admitted machine, that is, one that is being set up, is a node or is being erased, the request is
// therefore not trusted. recordClaim compares it with what is known about the machine, and the boot
// policy's rules for new machines are never applied to it.

// Notes on a boot record that explain why the booter does not serve a NIC of an admitted machine.
const (
	ownSystemNote = "it is a node that runs its own operating system"
	otherNICNote  = "it belongs to an admitted machine, and boots that machine's image once its firmware sends the machine's UUID"
	settingUpNote = "its machine is being set up through another NIC; to use this one, run muster machine cancel-setup, " +
		"boot the machine and approve it again"
)

// FindAdmittedOwner returns the registration of the machine that has the NIC of r, if that machine is
// being set up, is a node or is being erased. Otherwise it returns nil. If several machines have
// reported the MAC address, claimedUUID selects one of them. sharedMACs lists the MAC addresses that
// many machines have, and that therefore identify none.
func FindAdmittedOwner(t *store.Tx, sharedMACs *inventory.Shared, r *store.BootRecord, claimedUUID string) (*store.Registration, error) {
	holders := []string{r.ServerUUID}
	if r.ServerUUID == "" {
		if _, isShared := sharedMACs.MAC(r.MAC); isShared {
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
		return true, nil // the registration is disabled, but the node is still in the fleet and may return
	}
	erasure, err := store.FindOpenMachineErasure(t, r.ServerUUID)
	return erasure != nil, err
}

// recordClaim handles a boot request v from a NIC whose machine is being set up, is a node or is being
// erased. The argument owner is the machine's registration, and r is the NIC's boot record. If the request
// disagrees with what is known about the machine, it is only noted as a conflict. Otherwise r is marked as
// seen. If the node has not booted from this NIC before, the NIC may be added to those that boot the node.
func (a *admission) recordClaim(owner *store.Registration, r *store.BootRecord, v api.Sighting) error {
	bound, err := store.FindBootRecords(a.Tx, store.RecordsOfMachineQuery, owner.ServerUUID)
	if err != nil {
		return err
	}
	if err := a.explainNotServed(owner, r); err != nil {
		return err
	}

	// Compare the request's UUID and serial number with the machine's. If muster assigned the machine's
	// UUID, the firmware sends a different one, which the boot records have kept from before the approval.
	sentBefore := func(o *store.BootRecord) bool { return api.SameUUID(o.SeenUUID, v.UUID) }
	isOwnUUID := v.UUID != "" && (api.SameUUID(owner.ServerUUID, v.UUID) || slices.ContainsFunc(bound, sentBefore))
	_, isSharedUUID := a.Shared.UUID(v.UUID) // a UUID that many machines have, and that identifies none
	isHarmlessUUID := v.UUID == "" || isSharedUUID || sentBefore(r)
	serial := a.Shared.Serial(v.ServiceTag)
	isOwnSerial := strings.EqualFold(serial, a.Shared.Serial(owner.Serial)) || strings.EqualFold(v.ServiceTag, r.ServiceTag)
	net := a.selectNetwork(v)
	switch {
	case !isOwnUUID && !isHarmlessUUID:
		return a.recordConflict(owner.ServerUUID, r, net, v.UUID, "had the UUID "+v.UUID+", which is not its machine's")
	case !isOwnSerial && serial != "":
		return a.recordConflict(owner.ServerUUID, r, net, "",
			fmt.Sprintf("had the serial number %q, which is not its machine's", serial))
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

	// An unused NIC joins its node only if the request has the node's UUID. Otherwise a NIC that was moved
	// to a new machine, or one that a node merely claims to have, would make that machine boot as this node.
	first := slices.IndexFunc(bound, func(o *store.BootRecord) bool { return o.State == api.Enrolled && !o.Erase })
	isUnused := r.ServerUUID == "" && r.State != api.BootDecommissioned
	canJoin := isOwnUUID && isUnused && owner.State == api.Approved
	if !canJoin || first < 0 || net == nil {
		return nil
	}
	isInSameNetwork := func(o *store.BootRecord) bool { return o.Network == net.Name }
	if r.Address == "" && !slices.ContainsFunc(bound, isInSameNetwork) {
		return a.recordConflict(owner.ServerUUID, r, net, "",
			"came from network "+net.Name+", but its machine boots from "+bound[first].Network)
	}
	return a.joinMachine(r, bound[first], net)
}

// explainNotServed notes on a boot record in the discovered state why booters do not answer its NIC. The
// argument owner is the registration of the NIC's machine. If the NIC has just been seen for the first
// time, saving the note also creates its record.
func (a *admission) explainNotServed(owner *store.Registration, r *store.BootRecord) error {
	cause, note := api.NoteOwnSystem, ownSystemNote
	if owner.EnrollmentMethod == api.EnrollByNetboot {
		cause, note = "", otherNICNote
	}
	if owner.State == api.SettingUp {
		cause, note = "", settingUpNote
	}
	if r.State != api.Discovered || r.Note == note {
		return nil
	}
	r.SetNote(cause, note)
	return a.saveRecord(r, lifecycle.Sight)
}

// recordConflict notes on r that a boot request disagreed with what is known about the NIC's machine.
// The argument net is the network that the request came from, or nil. The argument uuid is the UUID in the
// request if it was not the machine's, and otherwise "". The argument difference completes the sentence
// "a boot request from NIC ... at booter ...".
func (a *admission) recordConflict(serverUUID string, r *store.BootRecord, net *api.AdminNetwork, uuid, difference string) error {
	c := api.BootConflict{
		UUID:   uuid,
		Reason: fmt.Sprintf("a boot request from NIC %s at booter %s %s", r.MAC, a.Booter, difference),
	}
	if net != nil {
		c.Network = net.Name
	}
	return a.Tx.RecordBootConflict(serverUUID, r, c)
}

// recordForeignSightings notes a conflict for each boot request that came from a different network than the
// one in its NIC's boot record.
// Otherwise nothing would tell the operator why a machine that was moved to another network does not boot.
func (op Operations) recordForeignSightings(ctx context.Context, foreignSightings []api.Sighting) error {
	if len(foreignSightings) == 0 {
		return nil
	}
	return op.Write(ctx, "recording sightings from other networks", op.Now(), op.by, func(t *store.Tx) error {
		policy, err := store.FindBootPolicy(t)
		if err != nil {
			return err
		}
		a := &admission{Tx: t, Policy: policy, Booter: op.by.Booter}
		for _, v := range foreignSightings {
			r, err := store.FindBootRecord(t, v.MAC)
			if err != nil {
				return err
			}
			net := a.selectNetwork(v)
			hasMoved := net != nil && r.Network != "" && r.Network != net.Name
			// Do not overwrite a conflict that is still current, because it may have been reported by the
			// booter of the NIC's own network.
			if !hasMoved || r.Conflict.IsCurrent(t.Now) {
				continue
			}
			difference := "came from network " + net.Name + ", but the NIC belongs to " + r.Network
			if err := a.recordConflict(r.ServerUUID, r, net, "", difference); err != nil {
				return err
			}
		}
		return nil
	})
}

// joinMachine lets a node boot from a further NIC, such as the second member of a bond. That NIC's boot
// record r gets its settings from existingRecord, a boot record from which the node already boots. The
// machine's approval covers the NIC, so the boot policy is not applied.
func (a *admission) joinMachine(r, existingRecord *store.BootRecord, net *api.AdminNetwork) error {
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
	next := *r // r stays unchanged unless the NIC joins
	if next.Address == "" {
		free, err := a.freeAddress(net, r.MAC)
		if err != nil {
			return err
		}
		if !free.IsValid() {
			return nil // the fleet's status warns that the network has no free address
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
	next.AssignedImage, next.KernelArgs = existingRecord.AssignedImage, existingRecord.KernelArgs
	next.AssignedUUID, next.AwaitsUUID = existingRecord.AssignedUUID, false
	next.Arch, next.ServiceTag = existingRecord.Arch, existingRecord.ServiceTag
	next.ClearNote()
	// The mode is copied too, so that a node in rescue mode cannot start its workloads through this NIC.
	if next.Mode == api.NormalMode {
		next.Mode, next.RescueUntil = existingRecord.Mode, existingRecord.RescueUntil
	}
	*r = next
	a.held = nil // the NIC may have taken an address
	return a.saveRecord(r, lifecycle.JoinNIC)
}

// ProtectOwnSystem stops serving the NICs of a node that has enrolled with its own operating system. The
// boot policy may have admitted those NICs earlier. If the firmware tries the network first, the machine
// would then boot the enrollment image instead of its own system. Records that an operator has changed
// are left alone.
func ProtectOwnSystem(t *store.Tx, m *store.Machine) error {
	if m.Registration.EnrollmentMethod == api.EnrollByNetboot {
		return nil
	}
	for _, r := range m.BootRecords {
		isServed := r.State == api.Enrolling || r.Probe
		if !isServed || r.Touched || r.ServerUUID != "" { // Touched means that an operator has changed the record
			continue
		}
		shared, err := t.SharedEvidence()
		if err != nil {
			return err
		}
		if _, isShared := shared.MAC(r.MAC); isShared {
			continue // many machines have this MAC address, so its record is not this node's alone
		}
		// These two events return the record to the discovered state.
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
