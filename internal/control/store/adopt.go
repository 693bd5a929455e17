package store

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

var (
	disksByIdentity = define("disks/identity", `
SELECT disk_id, node_id, state FROM disks WHERE identity = $1 ORDER BY created_at DESC, disk_id DESC`)
	setMinimum = define("firmware/set", `
INSERT INTO firmware_minimums (vendor, part, version, set_at, set_by) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (vendor, part) DO UPDATE SET version = excluded.version, set_at = excluded.set_at, set_by = excluded.set_by`)
	allMinimums = define("firmware/list", `SELECT vendor, part, version, set_at, set_by FROM firmware_minimums ORDER BY vendor, part`)
	dropMinimum = define("firmware/drop", `DELETE FROM firmware_minimums WHERE vendor = $1 AND part = $2`)
)

// Audit actions for firmware minimums.
const (
	ActionMinimum   = "set_firmware_minimum"
	ActionNoMinimum = "remove_firmware_minimum"
)

// AdoptDisk adds a disk reported by a node's agent to the fleet. A previously
// decommissioned disk gets a new ID.
func (s *Store) AdoptDisk(ctx context.Context, now time.Time, by api.Caller, nodeID string, a api.AdoptDiskRequest) (out api.AdoptedDisk, err error) {
	err = s.write(ctx, "adopting a disk", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		last, err := findNewest(t, m.uuid)
		if err != nil {
			return err
		}
		if last.source != api.SourceHost {
			return api.Problemf(api.CodeConflict, "node %s has not reported its disks yet; wait for its agent to connect", m.node.Title())
		}
		h, err := last.hardware()
		if err != nil {
			return err
		}
		d, err := pluggedAs(m.node, h, a.Disk)
		if err != nil {
			return err
		}
		serves := slices.ContainsFunc(m.disks, func(k *disk) bool { return k.identity == d.Identity() && k.state == api.DiskInService })
		if why := inventory.Occupied(d.Disk); why != "" && !serves { // the data on an in-service disk is muster's own
			return api.Problemf(api.CodeConflict, "cannot adopt disk %s of node %s: %s", d.Describe(), m.node.Title(), why)
		}
		id, err := t.adopt(m, d)
		if err != nil {
			return err
		}
		if out.NodeDisk, err = diskOf(t, id); err != nil {
			return err
		}
		minimums, err := findMinimums(t)
		out.Warnings = inventory.BelowMinimum(api.Hardware{Disks: []api.HardwareDisk{d}}, minimums)
		return err
	})
	return out, err
}

// pluggedAs finds an attached disk by serial number, WWN, identity or path.
func pluggedAs(n api.Node, h api.Hardware, name string) (d api.HardwareDisk, err error) {
	var found []api.HardwareDisk
	for _, d := range h.Disks {
		for _, word := range []string{d.Serial, d.WWN, d.Identity(), d.Path} {
			if word != "" && strings.EqualFold(word, strings.TrimSpace(name)) {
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

// adopt applies the adopt event to a disk that the caller has found to be unoccupied.
// It fails if the transition table forbids the event or the disk is in service on
// another node.
func (t *tx) adopt(m *machine, d api.HardwareDisk) (id string, err error) {
	identity := d.Identity()
	other, err := heldElsewhere(t, identity, m.node.ID)
	if err != nil {
		return "", err
	}
	if other != "" {
		return "", api.Problemf(api.CodeConflict, "disk %s is still in service on another node, as disk %s; expunge it there first, or put it back", d.Describe(), diskTitleOf(t, other))
	}
	at := slices.IndexFunc(m.disks, func(k *disk) bool { return k.identity == identity })
	if at < 0 {
		at = len(m.disks)
		m.disks = append(m.disks, &disk{identity: identity})
	}
	old := m.look()
	next, err := lifecycle.Apply(old, lifecycle.AdoptDisk, at, lifecycle.Facts{})
	if err != nil {
		return "", refusal(err, "disk "+d.Describe()+" of node "+m.node.ID)
	}
	if next.Equal(old) {
		return m.disks[at].id, nil
	}
	was := m.disks[at].id
	m.disks[at].found = &d.Disk
	said := detail{"node_id": m.node.ID, "server_uuid": m.uuid, "serial": d.Serial, "disk": d.Describe()}
	if was != "" {
		said["before"] = was
	}
	if id, err = t.s.newUUID(t.now.UnixMilli()); err != nil {
		return "", err
	}
	seq, err := t.record(string(lifecycle.AdoptDisk), "disk/"+id, said)
	if err != nil {
		return "", err
	}
	m.disks[at].next = id
	return id, t.putDisks(m, next, seq)
}

// heldElsewhere returns the ID of an in-service disk with the same identity on another
// node, or "".
func heldElsewhere(from source, identity, but string) (id string, err error) {
	err = from.each(disksByIdentity, []any{identity}, func(scan func(...any) error) error {
		var disk, node string
		var state api.DiskState
		err := scan(&disk, &node, &state)
		if node != but && state == api.DiskInService {
			id = disk
		}
		return err
	})
	return id, err
}

// adoptByPolicy adopts new disks if the boot policy enables automatic adoption. It
// skips disks that this node held before: they were removed for a reason, so only an
// operator may adopt them again.
func (t *tx) adoptByPolicy(m *machine, h api.Hardware) error {
	p, err := findPolicy(t)
	if err != nil || p.AdoptDisks != api.AdoptAuto {
		return err
	}
	for _, d := range h.Disks {
		known := slices.ContainsFunc(m.disks, func(k *disk) bool { return k.identity == d.Identity() })
		if known || d.Removable || inventory.Occupied(d.Disk) != "" {
			continue
		}
		if _, err := t.adopt(m, d); err != nil && !api.IsCode(err, api.CodeConflict) {
			return err
		}
	}
	return nil
}

// UnadoptedDisks returns the disks that are attached to nodes but are not part of the
// fleet.
func (s *Store) UnadoptedDisks(ctx context.Context) (all []api.UnadoptedDisk, err error) {
	err = s.snapshot(ctx, "listing unadopted disks", func(r *reading) error {
		all = []api.UnadoptedDisk{}
		return r.each(collectionsNow, nil, func(scan func(...any) error) error {
			var node, hostname, document string
			if err := scan(&node, &hostname, &document); err != nil {
				return err
			}
			var h api.Hardware
			if err := json.Unmarshal([]byte(document), &h); err != nil {
				return fmt.Errorf("inventory of node %s: %w", node, err)
			}
			for _, d := range h.Disks {
				all = append(all, api.UnadoptedDisk{NodeID: node, Hostname: hostname, Disk: d, Refused: inventory.Occupied(d.Disk)})
			}
			return nil
		})
	})
	if err != nil {
		return nil, err
	}
	held, err := s.Disks(ctx)
	if err != nil {
		return nil, err
	}
	return unadopted(all, held), nil
}

// unadopted filters out in-service disks, and annotates disks that were adopted before
// or are in service elsewhere.
func unadopted(seen []api.UnadoptedDisk, held []api.NodeDisk) []api.UnadoptedDisk {
	type key struct{ node, identity string }
	live, before, elsewhere := map[key]bool{}, map[key]string{}, map[string]api.NodeDisk{}
	for _, d := range held {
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
		if d, is := elsewhere[identity]; is && identity != "" && u.Refused == "" {
			u.Refused = fmt.Sprintf("it is still in service on node %s, as disk %s", d.NodeID, d.ID)
		}
		all = append(all, u)
	}
	return all
}

// UnadoptedMachines returns the machines that are known but are not part of the fleet.
func (s *Store) UnadoptedMachines(ctx context.Context) ([]api.UnadoptedMachine, error) {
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
				State: string(r.State), LastSeen: r.LastSeen, Next: wayIn[r.State]})
		}
		if len(rs) < limit(0) {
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

// wayIn maps a registration state to the next step that brings the machine into the
// fleet.
var wayIn = map[api.RegistrationState]string{
	api.Pending:       "muster registration approve CODE, with the code the machine displays",
	api.AwaitingSetup: "muster registration approve-setup",
	api.SettingUp:     "wait for its setup to finish",
}

// FirmwareMinimums returns all configured firmware minimums.
func (s *Store) FirmwareMinimums(ctx context.Context) (all []api.FirmwareMinimum, err error) {
	err = s.read(ctx, "listing firmware minimums", func(r *reading) error {
		all, err = findMinimums(r)
		return err
	})
	return all, err
}

func findMinimums(from source) ([]api.FirmwareMinimum, error) {
	all := []api.FirmwareMinimum{}
	err := from.each(allMinimums, nil, func(scan func(...any) error) error {
		var m api.FirmwareMinimum
		var at int64
		err := scan(&m.Vendor, &m.Part, &m.Version, &at, &m.SetBy)
		m.SetAt = fromMicro(at)
		all = append(all, m)
		return err
	})
	return all, err
}

// SetFirmwareMinimum sets the minimum firmware version for a part. It is idempotent.
func (s *Store) SetFirmwareMinimum(ctx context.Context, now time.Time, by api.Caller, m api.FirmwareMinimum) (api.FirmwareMinimum, error) {
	m.Vendor, m.Part = oneLine(m.Vendor), oneLine(m.Part)
	if err := checkLines("vendor", m.Vendor, "part", m.Part, "version", m.Version); err != nil {
		return m, err
	}
	if m.Part == "" || m.Version == "" || len(m.Vendor)+len(m.Part)+len(m.Version) > 512 {
		return m, api.Invalid("part", "a firmware minimum needs the vendor's part name and a version, at most 512 bytes in total")
	}
	err := s.write(ctx, "setting a firmware minimum", now, by, func(t *tx) error {
		all, err := findMinimums(t)
		if err != nil {
			return err
		}
		for _, old := range all {
			if old.Vendor == m.Vendor && old.Part == m.Part && old.Version == m.Version {
				m = old
				return nil
			}
		}
		m.SetAt, m.SetBy = t.now, by.String()
		if _, err := t.exec(setMinimum, m.Vendor, m.Part, m.Version, micro(t.now), m.SetBy); err != nil {
			return err
		}
		_, err = t.record(ActionMinimum, "firmware", detail{"vendor": m.Vendor, "part": m.Part, "version": m.Version})
		return err
	})
	return m, err
}

func oneLine(s string) string { return strings.Join(strings.Fields(s), " ") }

// RemoveFirmwareMinimum removes the minimum firmware version for a part.
func (s *Store) RemoveFirmwareMinimum(ctx context.Context, now time.Time, by api.Caller, vendor, part string) error {
	vendor, part = oneLine(vendor), oneLine(part)
	return s.write(ctx, "removing a firmware minimum", now, by, func(t *tx) error {
		n, err := t.exec(dropMinimum, vendor, part)
		if err != nil {
			return err
		}
		if n == 0 {
			return api.Problemf(api.CodeNotFound, "no firmware minimum is set for part %.80q of vendor %.80q", part, vendor)
		}
		_, err = t.record(ActionNoMinimum, "firmware", detail{"vendor": vendor, "part": part})
		return err
	})
}
