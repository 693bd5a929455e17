package hardware

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// AdoptDisk adds a disk reported by a node's agent to the fleet. A previously
// decommissioned disk gets a new ID.
func (op Operations) AdoptDisk(ctx context.Context, nodeID string, a api.AdoptDiskRequest) (out api.AdoptedDisk, err error) {
	err = op.Write(ctx, "adopting a disk", op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		attached, err := FindReportedDisks(t, m.Node)
		if err != nil {
			return err
		}
		d, err := FindAttachedDisk(m.Node, attached, a.Disk)
		if err != nil {
			return err
		}
		reason, err := adoptionBlocker(t, m, d)
		if err != nil {
			return err
		}
		// Ignore the reason for a disk that is already in service. Such a disk holds data, which would
		// block an adoption, but muster put the data there.
		if reason != "" && !d.InService() {
			return api.Problemf(api.CodeConflict, "cannot adopt disk %s of node %s: %s", d.Disk.Name(), m.Node.Title(), reason)
		}
		id, err := adoptDisk(t, m, d)
		if err != nil {
			return err
		}
		if out.NodeDisk, err = store.FindDiskByID(t, id); err != nil {
			return err
		}
		_, out.Warnings, err = inspectDisk(t, nodeID, d)
		return err
	})
	return out, err
}

// inspectDisk returns the health of an attached disk, and the warnings about adopting it.
func inspectDisk(from db.Querier, nodeID string, d disklayout.Attached) (api.DiskHealth, []string, error) {
	rows, err := store.FindDiskHealth(from, nodeID)
	if err != nil {
		return api.DiskHealth{}, nil, err
	}
	health := rows.Of(nodeID, d.Disk).DiskHealth
	minimums, err := store.FindFirmwareMinimums(from)
	return health, inventory.AdoptionWarnings(d.Hardware(), health, minimums), err
}

// FindReportedDisks returns the disks that a node's agent last reported.
func FindReportedDisks(from db.Querier, n api.Node) ([]disklayout.Attached, error) {
	last, err := store.FindLatestCollection(from, n.ServerUUID)
	if err != nil {
		return nil, err
	}
	if last.Source != api.SourceHost {
		return nil, api.Problemf(api.CodeConflict, "node %s has not reported its disks yet; wait for its agent to connect", n.Title())
	}
	h, err := last.Hardware()
	if err != nil {
		return nil, err
	}
	return recognizeDisks(from, n.ID, h)
}

func recognizeDisks(from db.Querier, nodeID string, h api.Hardware) ([]disklayout.Attached, error) {
	records, err := store.FindNodeDisks(from, nodeID)
	return disklayout.Recognize(h.Disks, records), err
}

// FindAttachedDisk finds an attached disk by serial number, WWN, identity or path.
func FindAttachedDisk(n api.Node, attached []disklayout.Attached, name string) (d disklayout.Attached, err error) {
	var names []string
	for _, a := range attached {
		if a.HasName(name) {
			d = a
			names = append(names, a.Name)
		}
	}
	switch len(names) {
	case 1:
		return d, nil
	case 0:
		return d, api.Problemf(api.CodeNotFound,
			"node %s has no disk with the serial number, WWN or path %.80q; see muster disk ls --unadopted", n.Title(), name)
	}
	return d, api.Problemf(api.CodeConflict, "%.80q matches %d disks of node %s; name one of them as %s",
		name, len(names), n.Title(), strings.Join(names, " or "))
}

// adoptionBlocker returns the reason why a node cannot take a disk into use, or "". It first checks
// whether the disk is in service on another node. The other reasons advise erasing the disk, which
// would destroy that node's data.
func adoptionBlocker(t *store.Tx, m *store.Machine, d disklayout.Attached) (string, error) {
	fleet, err := store.FindDisksInService(t, d.Disk)
	if err != nil {
		return "", err
	}
	if record, found := fleet.Elsewhere(d.Disk, m.Node.ID); found {
		return store.DescribeMisplaced(record), nil
	}
	erasing, err := DescribeErasures(t, d.Disk)
	return cmp.Or(erasing[d.PreciseIdentity()], d.Reserved, inventory.AdoptionBlocker(d.Identified)), err
}

// adoptDisk puts an attached disk into service on m's node, and returns the disk's ID. The caller must
// have checked adoptionBlocker. It fails if the state of the node or the disk forbids an adoption.
func adoptDisk(t *store.Tx, m *store.Machine, d disklayout.Attached) (id string, err error) {
	fleet, err := store.FindDisksInService(t, d.Disk)
	if err != nil {
		return "", err
	}
	identity := d.Identity()
	if !d.InService() && len(fleet[identity]) > 0 { // another node has a different disk with this WWN
		identity = d.PreciseIdentity()
	}
	at := slices.IndexFunc(m.Disks, func(k *store.Disk) bool { return k.Identity == identity })
	if at < 0 {
		at = len(m.Disks)
		m.Disks = append(m.Disks, &store.Disk{Identity: identity})
	}
	old := m.State()
	next, err := lifecycle.Apply(old, lifecycle.AdoptDisk, at, lifecycle.Facts{})
	if err != nil {
		return "", store.RefusalProblem(err, "disk "+d.Disk.Name()+" of node "+m.Node.Title())
	}
	if next.Equal(old) {
		return m.Disks[at].ID, nil // the disk is already in service
	}

	// A disk that the node has had before gets a new ID, and the audit entry names its former ID.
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

// adoptByPolicy adopts a node's new disks if the boot policy enables automatic adoption. It skips disks
// that this node held before: they were removed for a reason, so only an operator may adopt them again.
// It also leaves to an operator the disks that are failing or have outdated firmware.
func adoptByPolicy(t *store.Tx, m *store.Machine, attached []disklayout.Attached) error {
	p, err := store.FindBootPolicy(t)
	if err != nil {
		return err
	}
	if p.AdoptDisks != api.AdoptAuto {
		return nil
	}
	for _, d := range attached {
		if d.Record.ID != "" || d.Removable || d.Remote {
			continue
		}
		health, warnings, err := inspectDisk(t, m.Node.ID, d)
		if err != nil {
			return err
		}
		if len(warnings) > 0 || health.Condition == api.DiskPending {
			continue
		}
		// A disk whose erasure was approved may be about to leave the fleet. If the erasure failed, the
		// disk may look blank and still hold data.
		hasErasure, err := wasEverApprovedForErasure(t, m.Node.ID, d.Disk)
		if err != nil {
			return err
		}
		if hasErasure {
			continue
		}
		reason, err := adoptionBlocker(t, m, d)
		if err != nil {
			return err
		}
		if reason != "" {
			continue
		}
		if _, err := adoptDisk(t, m, d); err != nil && !api.IsCode(err, api.CodeConflict) {
			return err
		}
	}
	return nil
}

func collapseSpaces(s string) string { return strings.Join(strings.Fields(s), " ") }
