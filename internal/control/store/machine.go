package store

import (
	"errors"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// machine is the aggregate that the lifecycle rules operate on: a machine's
// registration, boot records, node, disks and tombstone, as loaded in the current
// transaction. Package lifecycle decides which transitions are allowed.
type machine struct {
	uuid  string
	reg   *registration
	had   api.RegistrationState // stored state; lifecycle.NoRegistration if there is no row
	boots []*record
	node  api.Node
	disks []*disk
	tomb  *tombstone // nil unless the machine is expunged

	reason string // reason for the expunge being saved
	// The tail of the setup script's output, for the install log.
	stdout, stderr string
}

// load reads a machine with its bound boot records, the records of the MACs it
// reported, and the records of macs.
func (t *tx) load(uuid string, macs ...string) (*machine, error) {
	m, err := findMachine(t, uuid, macs...)
	if err == nil && m.had == lifecycle.NoRegistration {
		m.reg.RegisteredAt = t.now
	}
	return m, err
}

func findMachine(from source, uuid string, macs ...string) (*machine, error) {
	m := &machine{uuid: uuid}
	reg, err := registered(from, uuid)
	if err != nil {
		return nil, err
	}
	if reg != nil {
		uuid, m.uuid = reg.ServerUUID, reg.ServerUUID
	} else {
		// A tombstone outlives its registration and applies to both byte orders of the
		// UUID.
		other := api.SwapUUID(uuid)
		buried, err := findTombstone(from, other)
		if err != nil {
			return nil, err
		}
		if buried != nil {
			uuid, m.uuid = other, other
		}
		reg = &registration{Registration: api.Registration{ServerUUID: uuid}}
	}
	m.reg, m.had = reg, reg.State
	if m.boots, err = records(from, recordsOfMachine, uuid); err != nil {
		return nil, err
	}
	for _, mac := range slices.Concat(reg.MACs, macs) {
		if m.boot(mac) >= 0 {
			continue
		}
		r, err := findRecord(from, mac)
		if err != nil {
			return nil, err
		}
		m.boots = append(m.boots, r)
	}
	if m.tomb, err = findTombstone(from, uuid); err != nil {
		return nil, err
	}
	if m.node, err = findNode(from, uuid); err != nil {
		return nil, err
	}
	m.disks, err = findDisks(from, m.node.ID, reg.DiskLayout)
	return m, err
}

func (m *machine) boot(mac string) int {
	return slices.IndexFunc(m.boots, func(r *record) bool { return r.MAC == mac })
}

// look returns the machine's lifecycle state.
func (m *machine) look() lifecycle.State {
	s := lifecycle.State{
		Registration: m.had,
		Credential:   m.reg.credential,
		Bundle:       m.reg.bundle,
		NodePolicy:   m.node.Policy,
		NodeState:    m.node.State,
	}
	if m.had != lifecycle.NoRegistration {
		s.Machine = api.MachineKnown
	}
	if len(m.reg.claimHash) > 0 {
		s.Claim = lifecycle.ClaimOpen
	}
	if m.reg.wasDisabled {
		s.Past = lifecycle.WasDisabled
	}
	if m.tomb != nil {
		s.Tombstone = lifecycle.Tombstoned
	}
	if m.reg.AssignedImage != nil {
		s.Image = lifecycle.Assigned
	}
	for _, r := range m.boots {
		s.Boots = append(s.Boots, r.look(m.uuid))
	}
	for _, d := range m.disks {
		s.Disks = append(s.Disks, lifecycle.Disk{Policy: d.policy, State: d.state, Planned: d.planned != nil})
	}
	return s
}

// raise returns the lifecycle state that results from an event, without saving it.
// changed is false if the event has no effect.
func (m *machine) raise(e api.Event, f lifecycle.Facts) (next lifecycle.State, changed bool, err error) {
	old := m.look()
	next, err = lifecycle.Apply(old, e, -1, f)
	return next, err == nil && !next.Equal(old), refusal(err, "machine "+m.uuid)
}

// refusal converts a lifecycle rejection into an API problem about subject.
func refusal(err error, subject string) error {
	var r *lifecycle.Refusal
	if !errors.As(err, &r) {
		return err
	}
	r.Subject = subject
	return r.Problem()
}

// save writes the transition from the machine's current state to next, along with any
// other changes to its registration, at feed position seq.
func (t *tx) save(m *machine, next lifecycle.State, seq int64) error {
	old := m.look()
	if err := t.saveTombstone(m, next, seq); err != nil {
		return err
	}
	if leaves(old, next) {
		if _, err := t.exec(dropRootPassword, m.uuid); err != nil {
			return err
		}
	}
	for i, r := range m.boots {
		if next.Boots[i] == old.Boots[i] {
			continue
		}
		r.settle(next.Boots[i], m.uuid, m.reg.AssignedImage)
		if err := t.putRecord(r, seq); err != nil {
			return err
		}
	}
	if err := t.putNode(m, next, seq); err != nil {
		return err
	}
	if err := t.putDisks(m, next, seq); err != nil {
		return err
	}
	was := m.had
	if err := t.saveRegistration(m, next, seq); err != nil {
		return err
	}
	return t.logSetup(m, was, next.Registration)
}

// leaves reports whether a transition ends the machine's membership in the fleet. If
// the machine returns, it must not inherit its old root password.
func leaves(old, next lifecycle.State) bool {
	return next.Registration == lifecycle.NoRegistration ||
		next.Registration == api.AwaitingSetup && (old.Registration == api.Approved || old.Registration == api.Disabled) ||
		old.NodeState != api.NodeDecommissioned && next.NodeState == api.NodeDecommissioned ||
		old.Tombstone != next.Tombstone
}

func (t *tx) saveRegistration(m *machine, next lifecycle.State, seq int64) error {
	r := m.reg
	if r.credential != lifecycle.NoCredential && next.Credential == lifecycle.NoCredential {
		// Remember the revoked key of an approved machine: if the machine is expunged
		// later, a request with that key must get the expunged error.
		if m.had == api.Approved {
			if _, err := t.exec(buryKey, m.uuid, micro(t.now)); err != nil {
				return err
			}
		}
		if err := t.dropCredential(m.uuid); err != nil {
			return err
		}
		r.BoundKeyID = ""
	}
	r.State, r.credential, r.bundle = next.Registration, next.Credential, next.Bundle
	r.BundleTaken, r.wasDisabled = r.bundle == lifecycle.BundleTaken, next.Past == lifecycle.WasDisabled
	if next.Claim == lifecycle.NoClaim {
		r.claimHash, r.ClaimCodeExpires = nil, nil
	}
	if next.Bundle == lifecycle.NoBundle {
		r.SetupDeadline = nil
	}
	if next.Image == lifecycle.NoImage {
		r.AssignedImage = nil
	}
	if r.State == api.Approved && m.had != api.Approved {
		r.ApprovedAt, r.LastSetupError = &t.now, ""
	}
	if r.State == api.Pending || r.State == api.AwaitingSetup {
		r.ApprovedAt = nil
	}
	r.seq = seq
	t.countWaiting(m.had, r.State)
	if m.tomb != nil {
		if _, err := t.exec(expungeKeys, m.uuid); err != nil {
			return err
		}
	}
	if r.State == lifecycle.NoRegistration {
		if m.had == lifecycle.NoRegistration {
			return nil
		}
		for _, q := range []*query{dropForeign, forgetKeys, dropCollections, dropPlaces} {
			if _, err := t.exec(q, m.uuid); err != nil {
				return err
			}
		}
		if _, err := t.exec(dropSysinfo, m.uuid); err != nil {
			return err
		}
		if err := t.dropMachine(m.uuid); err != nil {
			return err
		}
		return t.change(dropRegistration, m.uuid, r.rev, string(m.had))
	}
	was := m.had
	m.had = r.State
	return t.putRegistration(r, was)
}

// countWaiting updates the count of unapproved machines.
func (t *tx) countWaiting(was, is api.RegistrationState) {
	waits := func(s api.RegistrationState) int {
		if s == api.Pending || s == api.AwaitingSetup {
			return 1
		}
		return 0
	}
	t.addWaitingMachines(waits(is) - waits(was))
}

// dropCredential deletes a machine's agent key and ticket keys, which are invalid from
// the commit on.
func (t *tx) dropCredential(uuid string) error {
	if _, err := t.exec(dropAgentKey, uuid); err != nil {
		return err
	}
	_, err := t.exec(dropTickets, uuid)
	return err
}

func subject(uuid string) string      { return "registration/" + uuid }
func recordSubject(mac string) string { return "boot-record/" + mac }
