package store

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

// MaxConflictingMachines limits how many machines the whole fleet records as blocked by an identity conflict.
const MaxConflictingMachines = 1000

// evidenceText encodes a registration's hardware identifiers as one string, for change
// detection.
func (r *Registration) evidenceText() string {
	var ids []string
	for _, d := range r.Disks {
		ids = append(ids, d.Identity())
	}
	return strings.Join([]string{
		r.ServerUUID, r.Serial, strings.Join(r.MACs, " "), strings.Join(ids, "\x00"),
		r.BoundKeyID, r.Product, r.AnnouncedMAC, r.SourceAddress,
	}, "\x01")
}

// DiskIdentities returns the distinct identities of the disks. It skips removable disks, and disks
// without an identity.
func DiskIdentities(ds []api.Disk) []string {
	ids := []string{}
	for _, d := range ds {
		if id := d.Identity(); id != "" && !d.Removable && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}

// saveEvidence copies a registration's hardware identifiers, if they have changed, to its row in the
// table machines. Each registration has exactly one such row, which is created if it is missing.
func (t *Tx) saveEvidence(r *Registration) error {
	evidence := r.evidenceText()
	if evidence == r.StoredEvidence {
		return nil
	}
	r.StoredEvidence = evidence
	m, err := FindHardware(t, HardwareByUUIDQuery, r.ServerUUID)
	if err != nil {
		return err
	}
	isNew := m == nil
	if isNew {
		id, err := t.Store.NewUUID(t.Now.UnixMilli())
		if err != nil {
			return err
		}
		m = &api.Machine{ID: id, State: api.MachineKnown, ServerUUID: r.ServerUUID, FirstSeen: r.RegisteredAt}
	}
	m.UUID, m.Serial, m.Product = r.ServerUUID, r.Serial, r.Product
	m.MACs, m.BootMAC = r.MACs, r.AnnouncedMAC
	m.Disks = DiskIdentities(r.Disks)
	m.KeyID = r.BoundKeyID
	m.Source, m.LastSeen = r.SourceAddress, r.LastSeen
	if err := t.PutHardware(m, r.Seq, isNew); err != nil {
		return err
	}
	return t.matchImported(m.ID, r)
}

// deleteEvidence deletes the machine row of a registration that is being deleted. It also deletes the
// rows of the machines that conflicted with it, which can then register at their next announcement.
func (t *Tx) deleteEvidence(uuid string) error {
	m, err := FindHardware(t, HardwareByUUIDQuery, uuid)
	if err != nil {
		return err
	}
	waiting, err := ListHardware(t, ConflictsWithQuery, uuid)
	if err != nil {
		return err
	}
	if m != nil {
		waiting = append(waiting, *m)
	}
	for _, m := range waiting {
		if err := t.DeleteHardware(m.ID); err != nil {
			return err
		}
	}
	if _, err = t.Exec(DeleteSeparationsQuery, uuid); err != nil {
		return err
	}
	_, err = t.Exec(UnmatchExpectedQuery, uuid)
	return err
}

var listSharedIdentitiesQuery = db.Define("shared/list", `SELECT kind, value, vendor, comment, added_by, added_at FROM shared_identities ORDER BY kind, value`)

// FindSharedIdentities returns the stored identities that several machines may share.
func FindSharedIdentities(from db.Querier) ([]api.SharedIdentity, error) {
	return db.Select[api.SharedIdentity](from, listSharedIdentitiesQuery)
}

// SharedEvidence returns the UUIDs, serial numbers and MAC addresses that many machines
// share, which are not used to identify a machine.
func (t *Tx) SharedEvidence() (*inventory.Shared, error) {
	rows, err := FindSharedIdentities(t)
	return inventory.BuiltinShared().With(rows), err
}
