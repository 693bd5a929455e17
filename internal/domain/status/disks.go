package status

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/inventory"
)

// Storage describes the disks of a node in full, with their health and slots.
type Storage struct {
	Pool      *inventory.Pool // nil if it is unknown
	Disks     []api.NodeDisk  // including decommissioned ones, whose places the pool may keep
	Unadopted []api.UnadoptedDisk
	Erased    map[string]bool // the former IDs of the failing unadopted disks that were erased after their use
	// CloudImage is set if the node runs one. Its system disk then counts as a member, but there is no pool.
	CloudImage bool
}

// checkDisks adds the items for a node's pool and disks. name is the node's.
func (f *fleetFacts) checkDisks(l *itemList, n *api.Node, node subject, name string, connected bool) {
	s, found := f.Storage[n.ID]
	if !found {
		s.Disks = f.Nodes[n.ID].Disks
	}
	r := repairs{Storage: s, node: name, leaving: n.Policy == api.PolicyGracefulRemove, spares: map[string]string{}}
	if pool := f.Health.Nodes[n.ID].Pool; connected && pool != "" && pool != "healthy" {
		message, command := "its pool is "+pool, "machine inventory --profile "+name
		if d, lacks := r.firstLackedMember(); lacks {
			advice, replace := r.advise(d)
			message, command = message+"; it lacks "+diskSubject(d.Disk, d.ID, "").text+inSlot(d.Slot)+advice, replace
		} else if i := slices.IndexFunc(s.Disks, r.hasPoolErrors); i >= 0 {
			d := s.Disks[i]
			advice, replace := r.advise(d)
			message += "; the errors are on " + diskSubject(d.Disk, d.ID, "").text + inSlot(d.Slot) + advice
			command = replace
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
		case d.State != api.DiskInService || d.Policy == api.DiskPolicyExpunged:
		case diskStatus(d) == diskMissing && d.Member:
			advice, command := r.advise(d)
			l.add(api.AttentionDiskMissing, disk, missing+advice, command)
		case diskStatus(d) == diskMissing:
			l.add(api.AttentionDiskMissing, disk, missing, "disk explain "+display.DiskRef(d))
		case d.Health.Failing():
			advice, command := r.advise(d)
			l.add(api.AttentionDiskFailing, disk, describeFailure(where, d.Health)+advice, command)
		case d.Health.Faulty() && !r.hasPoolErrors(d):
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
			} else if u.PreviousDiskID != "" { // it has had data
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
	for _, at := range slices.Sorted(maps.Keys(disks)) {
		check(at, new(disks[at]))
	}
	return all
}

func diskSubject(d api.Disk, otherName, id string) subject {
	return newSubject("disk "+cmp.Or(d.Name(), otherName), api.RefDisk, id)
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

// repairs chooses the commands for the faulty disks of one node.
type repairs struct {
	Storage
	node    string            // its name in a command
	leaving bool              // the node is being removed
	spares  map[string]string // the ID of the disk that each proposed spare would replace
}

// firstLackedMember returns a member that the pool lacks, preferring one in service and then
// the newest.
func (r *repairs) firstLackedMember() (lacked api.NodeDisk, found bool) {
	for _, d := range r.Disks {
		if r.Pool != nil && d.Member && r.Pool.Lacks(d) && lacked.State != api.DiskInService {
			lacked, found = d, true
		}
	}
	return lacked, found
}

// hasPoolErrors reports whether d is a member on which the pool has counted errors.
func (r *repairs) hasPoolErrors(d api.NodeDisk) bool {
	return r.Pool != nil && d.Member && d.State == api.DiskInService && r.Pool.ErrorsOn(d.Disk).Any()
}

// advise returns the command that takes d out of use, and what to add to the message.
func (r *repairs) advise(d api.NodeDisk) (advice, command string) {
	command = explain.ReplacementCommand(d, explain.NewDisk)
	switch {
	case !strings.HasSuffix(command, explain.NewDisk):
		return "", command
	case r.leaving:
		return "; the node is being removed, so the disk cannot be replaced", "machine explain " + r.node
	case r.CloudImage:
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
	}
	if spare := r.takeSpare(d); spare != "" {
		return "", explain.ReplacementCommand(d, spare)
	}
	return "; attach a blank disk at least as large (" + display.Size(d.Disk.Size) + ")", command
}

// takeSpare returns the name of the smallest unadopted disk that can replace d and is not
// proposed for another, or "".
func (r *repairs) takeSpare(d api.NodeDisk) string {
	var best *api.UnadoptedDisk
	for i := range r.Unadopted {
		u := &r.Unadopted[i]
		sharesDevice := slices.ContainsFunc(r.Disks, func(o api.NodeDisk) bool {
			return o.Member && o.State == api.DiskInService && o.Disk.RealSerial() != "" && o.Disk.RealSerial() == u.Disk.RealSerial()
		})
		unsuitable := u.Refused != "" || len(u.Warnings) > 0 || u.PreviousDiskID != "" || u.Disk.Removable || u.Disk.Remote || u.Disk.Size < d.Disk.Size || sharesDevice
		if !unsuitable && spareName(u) != "" && cmp.Or(r.spares[spareName(u)], d.ID) == d.ID && (best == nil || u.Disk.Size < best.Disk.Size) {
			best = u
		}
	}
	if best == nil {
		return ""
	}
	r.spares[spareName(best)] = d.ID
	return spareName(best)
}

// spareName returns a name that is safe to paste, or "". A path is not, because it may refer
// to another disk by then.
func spareName(u *api.UnadoptedDisk) string { return CommandArgument(u.Name, "") }
