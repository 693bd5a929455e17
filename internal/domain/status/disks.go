package status

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
)

// Storage describes the disks of a node in full, with their health and slots.
type Storage struct {
	Pool      *inventory.Pool // nil if it is unknown
	Disks     []api.NodeDisk  // including decommissioned disks, which the pool may still list as missing
	Unadopted []api.UnadoptedDisk
	Erased    map[string]bool // marks the failing disks in Unadopted that have been erased, by PreviousDiskID
	// SingleSystemDisk is set if the node runs a cloud image from one disk. That disk counts as a pool
	// member, although the node has no pool.
	SingleSystemDisk bool
}

// checkDisks adds to l the attention items for a node's pool, its overdue scrubs, and its faulty disks. The
// argument name is how the suggested commands refer to the node.
func (f *fleetFacts) checkDisks(l *itemList, n *api.Node, node subject, name string, connected bool) {
	s, found := f.Storage[n.ID]
	if !found {
		s.Disks = f.Nodes[n.ID].Disks
	}
	r := repairs{Storage: s, node: name, leaving: n.Policy == api.PolicyGracefulRemove, spares: map[string]string{}}

	// For an unhealthy pool, name the disk that is to blame, if there is one.
	if health := f.Health.Nodes[n.ID]; connected && health.PoolNeedsAttention {
		message, command := "its pool is "+health.Pool, "machine inventory --profile "+name
		if d, lacks := r.firstLackedMember(); lacks {
			advice, replace := r.advise(d)
			message += "; it lacks " + diskSubject(d.Disk, d.ID, "").text + inSlot(d.Slot) + advice
			command = replace
		} else if i := slices.IndexFunc(s.Disks, r.hasPoolErrors); i >= 0 {
			d := s.Disks[i]
			advice, replace := r.advise(d)
			message += "; the errors are on " + diskSubject(d.Disk, d.ID, "").text + inSlot(d.Slot) + advice
			command = replace
		} else if s.Pool != nil && len(s.Pool.Dropped) > 0 {
			message += "; pull or erase that disk, so that the machine cannot boot from it"
		}
		l.add(api.AttentionPoolUnhealthy, node, message, command)
	}
	if overdue := f.overdueScrubs(n.ID); connected && len(overdue) > 0 {
		message := overdue[0]
		if len(overdue) > 1 {
			message += " (and " + api.Count(len(overdue)-1, "more overdue scrub") + ")"
		}
		l.add(api.AttentionScrubOverdue, node, message, "machine inventory --profile "+name)
	}

	for _, d := range s.Disks {
		disk, where := diskSubject(d.Disk, d.ID, d.ID), "node "+name+inSlot(d.Slot)
		missing := "no longer visible to " + where
		if reason := display.WhyUnusable(d); reason != "" {
			missing = "unusable in " + where + ": " + reason
		}
		switch {
		case d.State != api.DiskInService || d.Policy == api.DiskPolicyExpunged: // the disk is no longer used
		case diskStatus(d) == diskMissing && d.Member:
			advice, command := r.advise(d)
			l.add(api.AttentionDiskMissing, disk, missing+advice, command)
		case diskStatus(d) == diskMissing:
			l.add(api.AttentionDiskMissing, disk, missing, "disk explain "+display.DiskRef(d))
		case d.Health.Failing():
			advice, command := r.advise(d)
			l.add(api.AttentionDiskFailing, disk, describeFailure(where, d.Health)+advice, command)
		case d.Health.Faulty() && !r.hasPoolErrors(d): // the pool's item above covers pool errors
			advice, command := r.advise(d)
			l.add(api.AttentionDiskWarning, disk, describeFailure(where, d.Health)+advice, command)
		}
	}

	for _, u := range s.Unadopted {
		if u.Health.Failing() {
			disk := subject{diskSubject(u.Disk.Disk, u.Disk.Path, "").text, node.object}
			advice, command := "muster does not use it", "disk ls --unadopted --node "+name
			if s.Erased[u.PreviousDiskID] {
				advice = "it has been erased, so pull it"
				command = "disk erasure certificate " + CommandArgument(u.Name, "DISK")
			} else if u.PreviousDiskID != "" { // the disk was in use before, and may still hold data
				advice = "it is no longer used, so pull it once it is erased"
				command = "disk erase " + name + " " + CommandArgument(u.Name, "DISK")
			}
			l.add(api.AttentionUnusedDiskFailing, disk, describeFailure("node "+name+inSlot(u.Disk.Slot), u.Health)+"; "+advice, command)
		}
	}
}

// overdueScrubs describes the overdue scrubs of a node's pool and data disks, in that order.
func (f *fleetFacts) overdueScrubs(nodeID string) (all []string) {
	check := func(what string, s *api.Scrub) {
		if inventory.ScrubOverdue(s, f.AsOf) {
			all = append(all, fmt.Sprintf("the scrub of %.200s is overdue: %.500s", what, inventory.DescribeScrub(*s)))
		}
	}
	check("its pool", f.Health.Nodes[nodeID].Scrub)
	disks := f.Nodes[nodeID].DiskScrubs
	for _, disk := range slices.Sorted(maps.Keys(disks)) {
		check(disk, new(disks[disk]))
	}
	return all
}

// diskSubject returns the subject for a disk with the given ID. fallbackName is used if the disk has no name.
func diskSubject(d api.Disk, fallbackName, id string) subject {
	return newSubject("disk "+cmp.Or(d.Name(), fallbackName), api.RefDisk, id)
}

func inSlot(slot string) string {
	if slot == "" {
		return ""
	}
	return " (slot " + slot + ")"
}

func describeFailure(where string, h api.DiskHealth) string {
	return fmt.Sprintf("%s in %s as of %s UTC: %s", h.Condition, where,
		h.CheckedAt.UTC().Format("2006-01-02 15:04"), h.Reason)
}

// repairs chooses which commands to suggest to an operator for the faulty disks of one node.
type repairs struct {
	Storage
	node    string            // the argument that selects the node in a command
	leaving bool              // the node is being removed
	spares  map[string]string // by the name of each proposed spare, the ID of the disk it would replace
}

// firstLackedMember returns a member disk that is missing from the pool. It prefers the first such disk that is
// in service, and otherwise takes the last in the list.
func (r *repairs) firstLackedMember() (lacked api.NodeDisk, found bool) {
	if r.Pool == nil {
		return lacked, false
	}
	for _, d := range r.Disks {
		if d.Member && r.Pool.Lacks(d) && lacked.State != api.DiskInService {
			lacked, found = d, true
		}
	}
	return lacked, found
}

// hasPoolErrors reports whether d is a member on which the pool has counted errors.
func (r *repairs) hasPoolErrors(d api.NodeDisk) bool {
	isActiveMember := d.Member && d.State == api.DiskInService
	return r.Pool != nil && isActiveMember && r.Pool.ErrorsOn(d.Disk).Any()
}

// advise returns the command that takes the faulty disk d out of use. advice is a clause to append to the item's
// message, and may be empty.
func (r *repairs) advise(d api.NodeDisk) (advice, command string) {
	command = explain.ReplacementCommand(d, explain.NewDisk)
	switch {
	case !d.Member || d.ReplacedBy != "" || d.IsRejoining(): // no new disk has to be found
		return "", command
	case r.leaving:
		return "; the node is being removed, so the disk cannot be replaced", "machine explain " + r.node
	case r.SingleSystemDisk:
		return "; it is the system disk of a cloud image, so drain the node and reinstall it on another disk",
			"machine drain " + r.node
	}
	if r.Pool != nil {
		if g, _ := r.Pool.Find(d.Disk.Identity()); g != nil && (g.Type == "cache" || g.Type == "spare") {
			return "", "disk remove " + display.DiskRef(d)
		}
		if reason := r.Pool.ReplacementBlocker(d.Disk.Identity()); reason != "" {
			return "; it cannot be replaced: " + reason, "disk explain " + display.DiskRef(d)
		}
		switch dropped := r.Pool.FindDropped(d.Disk.Identity()); {
		case dropped == nil:
		case dropped.Reason == inventory.DropDiverged:
			return "; decide which version to keep before you reboot the node", "disk explain " + display.DiskRef(d)
		case dropped.Reason == inventory.DropOutdated && !d.Health.Faulty():
			return "", explain.ReplacementCommand(d, display.DiskRef(d))
		}
	}
	if spare := r.takeSpare(d); spare != "" {
		return "", explain.ReplacementCommand(d, spare)
	}
	return "; attach a blank disk at least as large (" + display.Size(d.Disk.Size) + ")", command
}

// canReplace reports whether the unadopted disk u can be proposed as the replacement of d.
func (r *repairs) canReplace(u *api.UnadoptedDisk, d api.NodeDisk) bool {
	isUnused := u.Refused == "" && len(u.Warnings) == 0 && u.PreviousDiskID == ""
	fits := !u.Disk.Removable && !u.Disk.Remote && r.Pool.FitBlocker(d.Disk, u.Disk.Disk) == ""
	if !isUnused || !fits {
		return false
	}
	name := spareName(u)
	isProposedForOther := r.spares[name] != "" && r.spares[name] != d.ID
	if name == "" || isProposedForOther {
		return false
	}
	// A disk with the serial number of a pool member is part of the same device, and so is no spare.
	serial := u.Disk.RealSerial()
	return serial == "" || !slices.ContainsFunc(r.Disks, func(o api.NodeDisk) bool {
		return o.Member && o.State == api.DiskInService && o.Disk.RealSerial() == serial
	})
}

// takeSpare returns the name of the smallest unadopted disk that can replace d, or "". It reserves that disk, so
// that it is not proposed for another.
func (r *repairs) takeSpare(d api.NodeDisk) string {
	var best *api.UnadoptedDisk
	for i := range r.Unadopted {
		u := &r.Unadopted[i]
		if r.canReplace(u, d) && (best == nil || u.Disk.Size < best.Disk.Size) {
			best = u
		}
	}
	if best == nil {
		return ""
	}
	r.spares[spareName(best)] = d.ID
	return spareName(best)
}

// spareName returns a name of u that is safe to paste into a command, or "". A device path does not qualify,
// because it may refer to another disk by the time the command runs.
func spareName(u *api.UnadoptedDisk) string { return CommandArgument(u.Name, "") }
