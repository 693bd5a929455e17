package nodes

import (
	"context"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var disksByIdentityQuery = db.Define("disks/identity", `
SELECT disk_id, node_id, state FROM disks WHERE identity = $1 ORDER BY created_at DESC, disk_id DESC`)

// AdoptDisk adds a disk reported by a node's agent to the fleet. A previously
// decommissioned disk gets a new ID.
func (s *Service) AdoptDisk(ctx context.Context, now time.Time, by api.Caller, nodeID string, a api.AdoptDiskRequest) (out api.AdoptedDisk, err error) {
	err = s.Write(ctx, "adopting a disk", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		last, err := store.FindLatestCollection(t, m.UUID)
		if err != nil {
			return err
		}
		if last.Source != api.SourceHost {
			return api.Problemf(api.CodeConflict, "node %s has not reported its disks yet; wait for its agent to connect", m.Node.Title())
		}
		h, err := last.Hardware()
		if err != nil {
			return err
		}
		d, err := findAttachedDisk(m.Node, h, a.Disk)
		if err != nil {
			return err
		}
		inService := slices.ContainsFunc(m.Disks, func(k *store.Disk) bool { return k.Identity == d.Identity() && k.State == api.DiskInService })
		if reason := inventory.AdoptionBlocker(d.Disk); reason != "" && !inService { // the data on an in-service disk is muster's own
			return api.Problemf(api.CodeConflict, "cannot adopt disk %s of node %s: %s", d.Describe(), m.Node.Title(), reason)
		}
		id, err := adoptDisk(t, m, d)
		if err != nil {
			return err
		}
		if out.NodeDisk, err = store.FindDiskByID(t, id); err != nil {
			return err
		}
		minimums, err := store.FindFirmwareMinimums(t)
		out.Warnings = inventory.BelowMinimum(api.Hardware{Disks: []api.HardwareDisk{d}}, minimums)
		return err
	})
	return out, err
}

// findAttachedDisk finds an attached disk by serial number, WWN, identity or path.
func findAttachedDisk(n api.Node, h api.Hardware, name string) (d api.HardwareDisk, err error) {
	var found []api.HardwareDisk
	for _, d := range h.Disks {
		for _, id := range []string{d.Serial, d.WWN, d.Identity(), d.Path} {
			if id != "" && strings.EqualFold(id, strings.TrimSpace(name)) {
				found = append(found, d)
				break
			}
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return d, api.Problemf(api.CodeNotFound, "node %s has no disk with the serial number, WWN or path %.80q; see muster disk ls --unadopted", n.Title(), name)
	}
	return d, api.Problemf(api.CodeConflict, "%.80q matches %d disks of node %s; use the WWN or path instead", name, len(found), n.Title())
}

// adoptDisk applies the adopt event to a disk that the caller has found to be unoccupied.
// It fails if the transition table forbids the event or the disk is in service on
// another node.
func adoptDisk(t *store.Tx, m *store.Machine, d api.HardwareDisk) (id string, err error) {
	identity := d.Identity()
	other, err := findInServiceElsewhere(t, identity, m.Node.ID)
	if err != nil {
		return "", err
	}
	if other != "" {
		return "", api.Problemf(api.CodeConflict, "disk %s is still in service on another node, as disk %s; expunge it there first, or put it back", d.Describe(), diskTitle(t, other))
	}
	at := slices.IndexFunc(m.Disks, func(k *store.Disk) bool { return k.Identity == identity })
	if at < 0 {
		at = len(m.Disks)
		m.Disks = append(m.Disks, &store.Disk{Identity: identity})
	}
	old := m.State()
	next, err := lifecycle.Apply(old, lifecycle.AdoptDisk, at, lifecycle.Facts{})
	if err != nil {
		return "", store.RefusalProblem(err, "disk "+d.Describe()+" of node "+m.Node.ID)
	}
	if next.Equal(old) {
		return m.Disks[at].ID, nil
	}
	prev := m.Disks[at].ID
	m.Disks[at].ToAdopt = &d.Disk
	detail := db.Detail{"node_id": m.Node.ID, "server_uuid": m.UUID, "serial": d.Serial, "disk": d.Describe()}
	if prev != "" {
		detail["before"] = prev
	}
	if id, err = t.Store.NewUUID(t.Now.UnixMilli()); err != nil {
		return "", err
	}
	seq, err := t.Audit(string(lifecycle.AdoptDisk), "disk/"+id, detail)
	if err != nil {
		return "", err
	}
	m.Disks[at].NextID = id
	return id, t.PutDisks(m, next, seq)
}

// findInServiceElsewhere returns the ID of an in-service disk with the same identity on another
// node, or "".
func findInServiceElsewhere(from db.Querier, identity, except string) (id string, err error) {
	err = from.Each(disksByIdentityQuery, []any{identity}, func(scan func(...any) error) error {
		var disk, node string
		var state api.DiskState
		err := scan(&disk, &node, &state)
		if node != except && state == api.DiskInService {
			id = disk
		}
		return err
	})
	return id, err
}

// adoptByPolicy adopts new disks if the boot policy enables automatic adoption. It
// skips disks that this node held before: they were removed for a reason, so only an
// operator may adopt them again.
func adoptByPolicy(t *store.Tx, m *store.Machine, h api.Hardware) error {
	p, err := store.FindBootPolicy(t)
	if err != nil || p.AdoptDisks != api.AdoptAuto {
		return err
	}
	for _, d := range h.Disks {
		known := slices.ContainsFunc(m.Disks, func(k *store.Disk) bool { return k.Identity == d.Identity() })
		if known || d.Removable || inventory.AdoptionBlocker(d.Disk) != "" {
			continue
		}
		if _, err := adoptDisk(t, m, d); err != nil && !api.IsCode(err, api.CodeConflict) {
			return err
		}
	}
	return nil
}

func collapseSpaces(s string) string { return strings.Join(strings.Fields(s), " ") }
