package nodes

import (
	"context"
	"encoding/json"
	"fmt"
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

// UnadoptedDisks returns the disks that are attached to nodes but are not part of the
// fleet.
func (s *Service) UnadoptedDisks(ctx context.Context) (all []api.UnadoptedDisk, err error) {
	err = s.Snapshot(ctx, "listing unadopted disks", func(r *db.ReadTx) error {
		all = []api.UnadoptedDisk{}
		return r.Each(latestCollectionsQuery, nil, func(scan func(...any) error) error {
			var node, hostname, document string
			if err := scan(&node, &hostname, &document); err != nil {
				return err
			}
			var h api.Hardware
			if err := json.Unmarshal([]byte(document), &h); err != nil {
				return fmt.Errorf("inventory of node %s: %w", node, err)
			}
			for _, d := range h.Disks {
				all = append(all, api.UnadoptedDisk{NodeID: node, Hostname: hostname, Disk: d, Refused: inventory.AdoptionBlocker(d.Disk)})
			}
			return nil
		})
	})
	if err != nil {
		return nil, err
	}
	adopted, err := s.Disks(ctx)
	if err != nil {
		return nil, err
	}
	return filterUnadopted(all, adopted), nil
}

// filterUnadopted filters out in-service disks, and annotates disks that were adopted before
// or are in service elsewhere.
func filterUnadopted(seen []api.UnadoptedDisk, adopted []api.NodeDisk) []api.UnadoptedDisk {
	type key struct{ node, identity string }
	live, before, elsewhere := map[key]bool{}, map[key]string{}, map[string]api.NodeDisk{}
	for _, d := range adopted {
		k := key{d.NodeID, d.Disk.Identity()}
		if before[k] = d.ID; d.State == api.DiskInService {
			live[k], elsewhere[k.identity] = true, d
		}
	}
	all := []api.UnadoptedDisk{}
	for _, u := range seen {
		identity := u.Disk.Identity()
		k := key{u.NodeID, identity}
		if identity != "" && live[k] {
			continue
		}
		u.PreviousDiskID = before[k]
		if d, ok := elsewhere[identity]; ok && identity != "" && u.Refused == "" {
			u.Refused = fmt.Sprintf("it is still in service on node %s, as disk %s", d.NodeID, d.ID)
		}
		all = append(all, u)
	}
	return all
}

// UnadoptedMachines returns the machines that are known but are not part of the fleet.
func (s *Service) UnadoptedMachines(ctx context.Context) ([]api.UnadoptedMachine, error) {
	all := []api.UnadoptedMachine{}
	for after := ""; ; {
		rs, err := s.Registrations(ctx, api.RegistrationFilter{After: after})
		if err != nil {
			return nil, err
		}
		for _, r := range rs {
			if after = r.ServerUUID; r.State == api.Approved || r.State == api.Disabled {
				continue
			}
			all = append(all, api.UnadoptedMachine{ServerUUID: r.ServerUUID, Vendor: r.Manufacturer, Part: r.Product, Serial: r.Serial, Hostname: r.Hostname,
				State: string(r.State), LastSeen: r.LastSeen, Next: nextEnrollmentStep[r.State]})
		}
		if len(rs) < db.PageLimit(0) {
			break
		}
	}
	waiting, err := s.Machines(ctx, api.MachineFilter{State: api.MachineConflict})
	for _, m := range waiting {
		all = append(all, api.UnadoptedMachine{ServerUUID: m.UUID, Part: m.Product, Serial: m.Serial, State: string(m.State), LastSeen: m.LastSeen,
			Next: "muster machine show " + m.ID})
	}
	return all, err
}

// nextEnrollmentStep maps a registration state to the next step that brings the machine into the
// fleet.
var nextEnrollmentStep = map[api.RegistrationState]string{
	api.Pending:       "muster registration approve CODE, with the code the machine displays",
	api.AwaitingSetup: "muster registration approve-setup",
	api.SettingUp:     "wait for its setup to finish",
}

func collapseSpaces(s string) string { return strings.Join(strings.Fields(s), " ") }
