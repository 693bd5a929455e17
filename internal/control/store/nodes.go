package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

const diskColumns = `disk_id, node_id, document, policy, state, created_at, labels, member, missing_since, replaced_by, instead_of`

var (
	diskByID   = define("disks/get", `SELECT `+diskColumns+` FROM disks WHERE disk_id = $1`)
	disksShown = define("disks/shown", `SELECT `+diskColumns+` FROM disks WHERE node_id = $1 ORDER BY created_at, disk_id`)
	disksAll   = define("disks/list", `SELECT `+diskColumns+` FROM disks ORDER BY node_id, created_at, disk_id`)
)

func nodeSubject(id string) string { return "node/" + id }

// onNode loads a node's machine. It fails if the machine has since become a different
// node.
func (t *tx) onNode(nodeID string) (*machine, error) {
	n, err := nodeOf(t, nodeID)
	if err != nil {
		return nil, err
	}
	m, err := t.load(n.ServerUUID)
	if err == nil && m.node.ID != nodeID {
		p := api.Problemf(api.CodeConflict, "node %s is permanently decommissioned: its machine %s is now node %s", n.Title(), n.ServerUUID, m.node.ID)
		p.State = string(n.State)
		return nil, p
	}
	return m, err
}

func nodeOf(from source, nodeID string) (n api.Node, err error) {
	found := false
	err = from.each(nodeByID, []any{nodeID}, func(scan func(...any) error) error {
		found = true
		n, err = scanNode(scan)
		return err
	})
	if err == nil && !found {
		err = api.Problemf(api.CodeNotFound, "there is no node %.64q", nodeID)
	}
	return n, err
}

// titleOf returns a node's display name for error messages, or its ID if the node
// cannot be read.
func titleOf(from source, nodeID string) string {
	if n, err := nodeOf(from, nodeID); err == nil {
		return n.Title()
	}
	return nodeID
}

// diskTitleOf returns a disk's display name for error messages, or its ID if the disk
// cannot be read.
func diskTitleOf(from source, diskID string) string {
	if d, err := diskOf(from, diskID); err == nil {
		return d.Title()
	}
	return diskID
}

// raiseNode returns the lifecycle state that results from an event. Its errors name the
// node rather than the machine.
func (m *machine) raiseNode(e api.Event, f lifecycle.Facts) (next lifecycle.State, changed bool, err error) {
	old := m.look()
	next, err = lifecycle.Apply(old, e, -1, f)
	return next, err == nil && !next.Equal(old), refusal(err, "node "+m.node.Title())
}

var nodeEvents = []api.Event{lifecycle.NoProvision, lifecycle.Quiesce, lifecycle.Resume, lifecycle.GracefulRemove}

// RaiseNode applies an operator event that takes no parameters to a node.
func (s *Store) RaiseNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, e api.Event) (api.Node, error) {
	var n api.Node
	if !slices.Contains(nodeEvents, e) {
		return n, api.Problemf(api.CodeNotFound, "a node has no parameterless event %s", e)
	}
	err := s.write(ctx, string(e), now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if e == lifecycle.Resume {
			if err := t.resumable(m.node); err != nil {
				return err
			}
		}
		n, err = m.node, t.moveNode(m, e, lifecycle.Facts{})
		if err == nil && e == lifecycle.Resume {
			err = t.keepRecords(m, false) // that option applied only to the canceled removal
		}
		if err == nil {
			n = m.node
		}
		return err
	})
	return n, err
}

// moveNode applies, audits and saves an event that changes a node's policy or state.
func (t *tx) moveNode(m *machine, e api.Event, f lifecycle.Facts) error {
	next, changed, err := m.raiseNode(e, f)
	if err != nil || !changed {
		return err
	}
	d := detail{"server_uuid": m.uuid, "from": m.node.Policy, "to": next.NodePolicy}
	if next.NodeState != m.node.State {
		d["from"], d["to"] = m.node.State, next.NodeState
	}
	if m.reg.BoundKeyID != "" && next.Credential == lifecycle.NoCredential {
		d["revoked_key"] = m.reg.BoundKeyID
	}
	seq, err := t.record(string(e), nodeSubject(m.node.ID), d)
	if err != nil {
		return err
	}
	if e == lifecycle.DecommissionNode {
		if err := t.leave(m, api.PlacementRemoved); err != nil {
			return err
		}
		if seq, err = t.record(string(e), subject(m.uuid), detail{"node_id": m.node.ID, "from": m.had, "to": next.Registration}); err != nil {
			return err
		}
	}
	return t.save(m, next, seq)
}

// Node returns a node with its disks, placements, moves, claims and commands.
func (s *Store) Node(ctx context.Context, nodeID string) (api.NodeDetail, error) {
	var d api.NodeDetail
	err := s.snapshot(ctx, "reading a node", func(r *reading) error {
		n, err := nodeOf(r, nodeID)
		if err != nil {
			return err
		}
		d = api.NodeDetail{Node: n, Disks: []api.NodeDisk{}, Placements: []api.Placement{}, Moves: []api.Move{}, Foreign: []api.ForeignWorkload{}, Commands: []api.NodeCommand{}, Claims: []api.Claim{}}
		if at, ok := s.LastHeard(n.ServerUUID); ok && n.State != api.NodeDecommissioned {
			d.LastSeen = &at
		}
		if d.Link, err = findLink(r, nodeID); err != nil {
			return err
		}
		if err := r.each(disksShown, []any{nodeID}, func(scan func(...any) error) error {
			k, err := scanNodeDisk(scan)
			d.Disks = append(d.Disks, k)
			return err
		}); err != nil {
			return err
		}
		claims, err := findClaims(r, claimsOf, nodeID)
		if err != nil {
			return err
		}
		d.Claims = waitedFor(claims, "", n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned)
		for i := range d.Disks {
			k := &d.Disks[i]
			k.Claims = waitedFor(claims, k.ID, k.Policy == api.DiskPolicyExpunged || k.State == api.DiskDecommissioned)
		}
		m, err := findMachine(r, n.ServerUUID)
		if err != nil {
			return err
		}
		var h holdings
		if err := h.ofNode(r, nodeID); err != nil {
			return err
		}
		d.Placements, d.Moves = h.placements, h.moves
		if m.node.ID == nodeID && n.State != api.NodeDecommissioned {
			if h, err = findHoldings(r, m); err != nil {
				return err
			}
			d.Foreign = h.foreign
			if n.Policy != api.PolicyExpunged {
				images, err := findInitrdOnlyImages(r, machineImages, n.ServerUUID)
				if err != nil {
					return err
				}
				d.InitrdOnlyImage = images[n.ServerUUID]
			}
			orders, err := findOrders(r, ordersOf, nodeID)
			if err != nil {
				return err
			}
			d.Commands = append(d.Commands, orders...)
			if d.DeliveryFailure, err = untoldOf(r, nodeID); err != nil {
				return err
			}
		}
		if m.tomb != nil && m.tomb.nodeID == nodeID {
			x := m.tomb.Expunged
			d.Expunged = &x
			x.Booters, err = s.confirmations(r, x.Seq)
		}
		return err
	})
	return d, err
}

func diskOf(from source, diskID string) (d api.NodeDisk, err error) {
	found := false
	err = from.each(diskByID, []any{diskID}, func(scan func(...any) error) (err error) {
		found = true
		d, err = scanNodeDisk(scan)
		return err
	})
	if err == nil && !found {
		err = api.Problemf(api.CodeNotFound, "there is no disk %.64q", diskID)
	}
	return d, err
}

func scanNodeDisk(scan func(...any) error) (d api.NodeDisk, err error) {
	var document, labels, insteadOf string
	var created int64
	var missing *int64
	if err := scan(&d.ID, &d.NodeID, &document, &d.Policy, &d.State, &created, &labels, &d.Member, &missing, &d.ReplacedBy, &insteadOf); err != nil {
		return d, err
	}
	d.CreatedAt = fromMicro(created)
	if d.State == api.DiskInService {
		d.MissingSince, d.Replaces = fromMicroPtr(missing), insteadOf
	}
	if err := errors.Join(json.Unmarshal([]byte(document), &d.Disk), json.Unmarshal([]byte(labels), &d.Labels)); err != nil {
		return d, fmt.Errorf("disk %s: %w", d.ID, err)
	}
	return d, nil
}

// AcknowledgeForeign records that the unmanaged workloads on a node may be lost.
func (s *Store) AcknowledgeForeign(ctx context.Context, now time.Time, by api.Caller, nodeID string) (api.NodeDetail, error) {
	err := s.write(ctx, "acknowledging foreign workloads", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		h, err := findHoldings(t, m)
		names := h.unacknowledged()
		if err != nil || len(names) == 0 {
			return err
		}
		if _, err := t.exec(acknowledge, m.uuid, micro(t.now), by.String()); err != nil {
			return err
		}
		_, err = t.record("acknowledge_foreign", nodeSubject(nodeID), detail{"server_uuid": m.uuid, "workloads": names})
		return err
	})
	if err != nil {
		return api.NodeDetail{}, err
	}
	return s.Node(ctx, nodeID)
}

var diskEvents = []api.Event{lifecycle.RemoveDisk, lifecycle.KeepDisk, lifecycle.ExpungeDisk}

// RaiseDisk applies an operator event to a disk. An expunge requires confirm, which
// must hold the disk's serial number or ID.
func (s *Store) RaiseDisk(ctx context.Context, now time.Time, by api.Caller, diskID string, e api.Event, confirm *api.ExpungeRequest) (api.NodeDisk, error) {
	var d api.NodeDisk
	if !slices.Contains(diskEvents, e) || (e == lifecycle.ExpungeDisk) != (confirm != nil) {
		return d, api.Problemf(api.CodeNotFound, "a disk has no parameterless event %s", e)
	}
	err := s.write(ctx, string(e), now, by, func(t *tx) (err error) {
		d, err = t.moveDisk(diskID, e, confirm)
		return err
	})
	return d, err
}

// disk loads a disk, its machine, and its index in the machine's disk list.
func (t *tx) disk(diskID string) (d api.NodeDisk, m *machine, at int, err error) {
	if d, err = diskOf(t, diskID); err != nil {
		return d, nil, 0, err
	}
	if m, err = t.onNode(d.NodeID); err != nil {
		return d, nil, 0, err
	}
	at = slices.IndexFunc(m.disks, func(k *disk) bool { return k.id == diskID })
	if at < 0 {
		return d, nil, 0, api.Problemf(api.CodeConflict, "disk %s has since been adopted again under a new ID", d.Title())
	}
	return d, m, at, nil
}

func (t *tx) moveDisk(diskID string, e api.Event, confirm *api.ExpungeRequest) (d api.NodeDisk, err error) {
	d, m, at, err := t.disk(diskID)
	if err != nil {
		return d, err
	}
	said := detail{"node_id": d.NodeID, "server_uuid": m.uuid, "serial": d.Disk.Serial, "from": d.Policy}
	if confirm != nil {
		if confirm.Confirm != diskID && (d.Disk.Serial == "" || confirm.Confirm != d.Disk.Serial) {
			return d, api.Invalid("confirm", "this is not the serial number of disk %s", api.ShortID(diskID))
		}
		if err := checkReason(confirm.Reason); err != nil {
			return d, err
		}
		said["reason"] = confirm.Reason
	}
	if withdrawn(d) && e != lifecycle.RemoveDisk {
		p := api.Problemf(api.CodeConflict, "cannot keep or expunge disk %s: %s", d.Title(), takesPlace(t, d))
		p.State = string(d.State)
		return d, p
	}
	why := ""
	if takesOut(e) {
		if why, err = poolNeeds(t, d); err != nil {
			return d, err
		}
	}
	if e == lifecycle.KeepDisk && d.ReplacedBy != "" && d.State == api.DiskInService {
		if err := t.takeBack(m, d); err != nil {
			return d, err
		}
		d.ReplacedBy = ""
	}
	old := m.look()
	next, err := lifecycle.Apply(old, e, at, lifecycle.Facts{PoolSpares: why == ""})
	switch {
	case err != nil:
		return d, needed(refusal(err, "disk "+d.Title()), why)
	case next.Equal(old) && confirm != nil:
		return d, t.expungedAgain(e, "disk/"+diskID, confirm.Reason)
	case next.Equal(old):
		return d, nil
	}
	said["to"] = next.Disks[at].Policy
	seq, err := t.record(string(e), "disk/"+diskID, said)
	if err != nil {
		return d, err
	}
	d.Policy, d.State = next.Disks[at].Policy, next.Disks[at].State
	if err := t.putDisks(m, next, seq); err != nil {
		return d, err
	}
	if d.Member {
		if err := t.tellPool(m); err != nil {
			return d, err
		}
	}
	claims, err := findClaims(t, claimsOf, d.NodeID)
	d.Claims = waitedFor(claims, diskID, confirm != nil)
	return d, err
}
