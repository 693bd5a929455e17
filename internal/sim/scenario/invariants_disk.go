package scenario

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/sim"
)

// diskInvariants tracks adopted disks and checks that each change to one has a cause.
type diskInvariants struct {
	tracked         map[string]trackedDisk // by disk ID
	reported        map[string][]string    // by node: the disk identities that its agent last reported
	mayChangePolicy map[string]bool        // by disk or node ID: an audit entry since the last check explains a new disk policy
	mayChangeState  map[string]bool        // by disk or node ID: an audit entry since the last check explains a new disk state
	placementDisk   map[string]string      // disk ID by placement ID
	dirty           bool                   // whether the audit log has advanced since the last check
}

// A trackedDisk is an adopted disk as of the last check.
type trackedDisk struct {
	name string
	disk api.NodeDisk
}

func newDiskInvariants() diskInvariants {
	return diskInvariants{
		tracked: map[string]trackedDisk{}, reported: map[string][]string{}, placementDisk: map[string]string{},
		mayChangePolicy: map[string]bool{}, mayChangeState: map[string]bool{},
	}
}

// onHardwareReport records the disks that an agent reported.
func (b *diskInvariants) onHardwareReport(node string, h api.Hardware) {
	b.reported[node] = nil
	for _, d := range h.Disks {
		b.reported[node] = append(b.reported[node], d.Identity())
	}
}

// onAuditEntry records which disk changes the entry permits.
func (b *diskInvariants) onAuditEntry(w *simulation, e api.AuditEntry) {
	b.dirty = true
	kind, id, _ := strings.Cut(e.Subject, "/")
	switch kind {
	case "disk":
		switch api.Event(e.Action) {
		case lifecycle.DecommissionDisk:
			b.mayChangeState[id] = true
		case lifecycle.AdoptDisk:
			for _, d := range w.allDisks() {
				if _, known := b.tracked[d.ID]; !known {
					b.tracked[d.ID] = trackedDisk{w.diskName(d), d}
				}
			}
		case lifecycle.RemoveDisk, lifecycle.KeepDisk, lifecycle.ExpungeDisk:
			if strings.HasPrefix(e.Actor, "operator:") {
				b.mayChangePolicy[id] = true
			}
		}
	case "node":
		switch api.Event(e.Action) {
		case lifecycle.Expunge:
			b.mayChangePolicy[id] = true
		case lifecycle.DecommissionNode:
			b.mayChangePolicy[id] = true
			b.mayChangeState[id] = true
		}
	}
}

// checkChanges fails the scenario if a disk's policy or state has changed since the last check, and no
// audit entry explains the change. Unplugging a disk must change neither.
func (b *diskInvariants) checkChanges(w *simulation) {
	if !b.dirty || len(b.tracked) == 0 {
		return
	}
	b.dirty = false
	for _, d := range w.allDisks() {
		was := b.tracked[d.ID]
		if d.Policy != was.disk.Policy && !b.mayChangePolicy[d.ID] && !b.mayChangePolicy[d.NodeID] {
			w.fail("disk %s has policy %s, previously %s, without an operator request", d.ID, d.Policy, was.disk.Policy)
		}
		if d.State != was.disk.State && !b.mayChangeState[d.ID] && !b.mayChangeState[d.NodeID] {
			w.fail("disk %s has state %s, previously %s, without a cause", d.ID, d.State, was.disk.State)
		}
		if d.State != was.disk.State && d.State == api.DiskDecommissioned {
			b.checkUnused(w, d)
		}
		was.disk = d
		b.tracked[d.ID] = was
	}
	clear(b.mayChangePolicy)
	clear(b.mayChangeState)
}

// allDisks returns every disk that was ever adopted.
func (w *simulation) allDisks() []api.NodeDisk {
	all, err := api.All(w.ctx, w.plane.observer.Hardware.ListDisks, api.DiskFilter{})
	w.must(err)
	return all
}

// diskName returns the name that scenarios use for an adopted disk, such as n2.1, or else the disk's ID.
func (w *simulation) diskName(d api.NodeDisk) string {
	for name, k := range w.drives {
		if k.disk.Identity() == d.Disk.Identity() {
			return name
		}
	}
	return d.ID
}

// checkUnused fails if a decommissioned disk is still in use on a machine in the fleet.
func (b *diskInvariants) checkUnused(w *simulation, d api.NodeDisk) {
	m := w.nodes[d.NodeID]
	if m == nil || m.nodeID != d.NodeID || m.hasLeftFleet {
		return
	}
	for ref, t := range m.node.Resources.Entries {
		if ref.Kind() == resource.KindDisk && t.State[resource.FieldID] == d.ID {
			w.fail("disk %s is decommissioned but still mounted on %s", d.ID, m.name)
		}
		if c := runningContainer(t); c != nil && b.placementDisk[c.Environment["PLACEMENT"]] == d.ID {
			w.fail("disk %s is decommissioned but still used by %s on %s", d.ID, c.Name, m.name)
		}
	}
}

// checkDiskUse fails if the changed resource mounts a decommissioned disk, or if a process of the
// module that needs a disk to itself (wholeDiskModule) now shares its disk with another process.
func (m *machine) checkDiskUse(changed sim.Entry) {
	w := m.w
	if changed.From == nil || m.hasLeftFleet || w.recovering {
		return
	}
	mount := changed.From.Disk
	if mount != nil && w.invariants.disks.tracked[mount.ID].disk.State == api.DiskDecommissioned {
		w.fail("%s mounts disk %s, which is decommissioned", m.name, mount.ID)
	}
	all := m.sortedProcesses()
	for _, p := range all {
		if p.module == wholeDiskModule && slices.ContainsFunc(all, func(o *process) bool { return o != p && o.disk == p.disk }) {
			w.fail("%s on %s shares disk %s, which it claims whole", p.name, m.name, p.disk)
		}
	}
}

// checkPlacement fails if a placement is assigned to a disk that is not in service or
// is missing from the agent's last report.
func (b *diskInvariants) checkPlacement(w *simulation, node string, p *api.BlueprintPlacement) {
	if p.Disk == "" || !p.Declared() || b.placementDisk[p.ID] == p.Disk {
		return
	}
	b.placementDisk[p.ID] = p.Disk
	all := w.allDisks()
	i := slices.IndexFunc(all, func(d api.NodeDisk) bool { return d.ID == p.Disk && d.NodeID == node })
	switch {
	case i < 0:
		w.fail("%s is placed on disk %s, which %s does not have", p.Name, p.Disk, node)
	case all[i].Policy != api.DiskPolicyInService || all[i].State != api.DiskInService:
		w.fail("%s is placed on disk %s, which has policy %s and state %s", p.Name, p.Disk, all[i].Policy, all[i].State)
	case !slices.Contains(b.reported[node], all[i].Disk.Identity()):
		w.fail("%s is placed on disk %s, which is missing", p.Name, p.Disk)
	}
}

// checkDisksConverged compares the final state of the disks with their policies.
func (w *simulation) checkDisksConverged(nodes []api.Node, target *api.Blueprint, report api.PlanReport) {
	for _, d := range w.allDisks() {
		i := slices.IndexFunc(nodes, func(n api.Node) bool { return n.ID == d.NodeID })
		if i < 0 || nodes[i].State == api.NodeDecommissioned {
			continue
		}
		if slices.ContainsFunc(report.Refused, func(l api.PlanLine) bool { return l.Node == d.NodeID }) {
			continue // the planner has refused a change to this node, which needs an operator
		}
		want := api.DiskDecommissioned
		if d.Policy == api.DiskPolicyInService {
			want = api.DiskInService
		}
		if d.State != want {
			w.fail("disk %s is %s, but its policy is %s", d.ID, d.State, d.Policy)
		}
		isUsable := d.State == api.DiskInService && d.MissingSince == nil && nodes[i].State == api.NodeInService
		if isUsable && target != nil && w.invariants.desired["volume"] != nil {
			w.checkHasVolume(d, target, report)
		}
	}
}

// checkHasVolume fails unless the module "volume", which runs once per disk, has a placement on disk d.
// If the plan says that it skipped the disk, wholeDiskModule must have a placement there instead.
func (w *simulation) checkHasVolume(d api.NodeDisk, target *api.Blueprint, report api.PlanReport) {
	holder := "volume"
	if slices.ContainsFunc(report.Notes, func(l api.PlanLine) bool { return l.Module == "volume" && l.Disk == d.ID }) {
		// The plan notes that it has skipped this disk. That is right only if another module needs
		// the whole disk.
		holder = wholeDiskModule
	}
	for _, n := range target.Nodes {
		for _, p := range n.Placements {
			if p.Module == holder && p.Disk == d.ID && p.State == api.PlacementPlaced {
				return
			}
		}
	}
	w.fail("disk %s has no volume, and the plan gives no reason", d.ID)
}
