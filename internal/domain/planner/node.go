package planner

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// title returns the node's display name.
func (n *node) title() string {
	serial := ""
	if n.in != nil {
		serial = n.in.Serial
	}
	return api.NodeTitle(n.now.ID, n.now.Hostname, serial)
}

// title returns the disk's display name.
func (d *Disk) title() string { return cmp.Or(d.Title, d.ID) }

// diskTitle returns the display name of one of the node's disks.
func (n *node) diskTitle(id string) string {
	if d := n.disk(id); d != nil {
		return d.title()
	}
	return id
}

// editPlacement returns a writable placement, copying the parent blueprint's list on
// first use.
func (n *node) editPlacement(at int) *api.BlueprintPlacement {
	if !n.copied {
		n.now.Placements, n.copied = slices.Clone(n.now.Placements), true
	}
	n.changed = true
	return &n.now.Placements[at]
}

// bumpGeneration returns the generation of the node's new declaration, allocating it on
// first use. It exceeds every generation the agent may have received, so that even a
// restored blueprint is accepted.
func (n *node) bumpGeneration() int64 {
	if n.newGeneration == 0 {
		n.newGeneration, n.changed = max(n.now.Generation, n.generationFloor())+1, true
	}
	return n.newGeneration
}

// generationFloor returns the newest declaration generation that the node's agent may
// have received.
func (n *node) generationFloor() int64 {
	if n.in == nil {
		return 0
	}
	if s := n.in.Seen; s != nil {
		return max(n.in.Floor, s.CurrentGeneration, s.Reconciled)
	}
	return n.in.Floor
}

func (n *node) seen() *Seen {
	if n.in == nil {
		return nil
	}
	return n.in.Seen
}

// isFrozen reports whether the node is unknown or not approved. It gets no
// declarations, and its workloads keep running.
func (n *node) isFrozen() bool { return n.in == nil || n.in.Registration != api.Approved }

// keepsPlacements reports whether this plan must leave the node's placements unchanged.
func (n *node) keepsPlacements() bool { return n.in == nil || n.fallback.level >= fallbackPlacements }

// isGone reports whether the node is expunged or decommissioned.
func (n *node) isGone() bool {
	return n.in != nil && (n.in.Policy == api.PolicyExpunged || n.in.State == api.NodeDecommissioned)
}

// findPlacement returns a placement's observed state, or nil. at is a hint: both lists
// usually have the same order.
func (s *Seen) findPlacement(id string, at int) *SeenPlacement {
	if at < len(s.Placements) && s.Placements[at].ID == id {
		return &s.Placements[at]
	}
	i := slices.IndexFunc(s.Placements, func(o SeenPlacement) bool { return o.ID == id })
	if i < 0 {
		return nil
	}
	return &s.Placements[i]
}

// disk returns the adopted disk with the given ID, or nil.
func (n *node) disk(id string) *Disk {
	if n.in == nil || id == "" {
		return nil
	}
	for i := range n.in.Disks {
		if n.in.Disks[i].ID == id {
			return &n.in.Disks[i]
		}
	}
	return nil
}

// diskIdentity returns the hardware identity of an adopted disk.
func (n *node) diskIdentity(id string) string {
	if d := n.disk(id); d != nil {
		return d.Identity
	}
	return ""
}

// diskAttached reports whether the agent sees the disk.
func (n *node) diskAttached(id string) bool {
	s := n.seen()
	return s != nil && slices.ContainsFunc(s.Disks, func(d SeenDisk) bool { return d.ID == id })
}

// diskInService reports whether the node has the disk, and is to keep it.
func (n *node) diskInService(id string) bool {
	d := n.disk(id)
	return d != nil && d.Policy == api.DiskPolicyInService
}

// diskUsable reports whether d can take new placements.
func (n *node) diskUsable(d *Disk) bool { return n.diskOffered(d) && !d.Failing }

// diskOffered is like diskUsable, but ignores the disk's health.
func (n *node) diskOffered(d *Disk) bool {
	return d.Policy == api.DiskPolicyInService && d.State == api.DiskInService && !d.Member && n.diskAttached(d.ID)
}

// isAvailable reports whether a placement is declared and was seen healthy in an
// inventory no older than that declaration.
func (n *node) isAvailable(pl *api.BlueprintPlacement, at int) bool {
	if !pl.Declared() || !n.isReachable() || pl.IsIncoming() {
		return false
	}
	s := n.in.Seen
	if s == nil || s.Reconciled < pl.Since || n.lacksStart(pl) {
		return false
	}
	o := s.findPlacement(pl.ID, at)
	return o != nil && o.Healthy && o.CaughtUp && (!o.Outdated || pl.Since == 0) && n.canRun(pl, o)
}

// canRun reports whether a placement has its disks, and its guest, if any, has not stopped.
func (n *node) canRun(pl *api.BlueprintPlacement, o *SeenPlacement) bool {
	return (o.Guest == nil || o.Guest.State != resource.GuestStopped) &&
		(pl.Disk == "" || n.diskAttached(pl.Disk)) && (pl.Transient == "" || n.diskAttached(pl.Transient))
}

// isDoubtful reports whether a placement that has been up is not healthy, but not known to be down either.
func (n *node) isDoubtful(at int) bool {
	pl, s := &n.now.Placements[at], n.seen()
	wasUp := pl.State != api.PlacementReserved || pl.Unverified != nil && pl.Unverified.Restarted
	if !wasUp || !pl.Declared() || pl.IsIncoming() || s == nil || !n.isReachable() {
		return false
	}
	o := s.findPlacement(pl.ID, at)
	return o != nil && o.Doubtful && n.canRun(pl, o)
}

// servesAsBefore reports whether a placement works in the form that its node reverted it to. Like
// a doubtful one, it is not available, but not free to stop either.
func (n *node) servesAsBefore(at int) bool {
	pl := &n.now.Placements[at]
	return n.lacksStart(pl) && n.mayServe(pl, at)
}

// answers reports whether a placement is doubtful or reverted, but has passed a probe since its last start.
func (n *node) answers(at int) bool {
	if n.servesAsBefore(at) {
		return !n.seen().findPlacement(n.now.Placements[at].ID, at).Failing
	}
	seen := n.currentState(at)
	return seen != nil && seen.Answers && n.isDoubtful(at)
}

// mayServe reports whether a placement was healthy when last seen and is unavailable
// only because the agent has not applied its latest declaration. The planner neither
// relies on it nor treats it as down.
func (n *node) mayServe(pl *api.BlueprintPlacement, at int) bool {
	before := *pl
	before.Since = 0
	return pl.State != api.PlacementReserved && n.isAvailable(&before, at)
}

const heldReason = "its node is held; see muster admin recovery show"

// unavailableReason returns why a placement is not available.
func (n *node) unavailableReason(pl *api.BlueprintPlacement, at int) string {
	_, text := n.unavailability(pl, at)
	return text
}

// unavailability is unavailableReason with a code for the report. The control plane times how long a
// placement keeps the same code.
func (n *node) unavailability(pl *api.BlueprintPlacement, at int) (code api.PlanReason, text string) {
	switch s := n.seen(); {
	case n.in == nil:
		return "node_unknown", "its node is not in the database"
	case n.keepsStopped(pl):
		return "stopped_by_operator", stoppedByOperator
	case pl.RunState == api.RunPaused:
		return "stopped_for_drain", "it was stopped for its node's drain"
	case pl.DeclaredStopped():
		return "stopping_for_drain", "it is being stopped for its node's drain"
	case pl.IsSuspended():
		return "not_started", "it has not been started yet"
	case n.isFrozen():
		return "node_not_approved", fmt.Sprintf("its node's registration is %s", n.in.Registration)
	case n.in.Disconnected:
		return "node_disconnected", "its node is disconnected"
	case n.in.Held:
		return "node_held", heldReason
	case s == nil:
		return "no_report", "the agent has not reported yet"
	case s.Unknown != "":
		return "health_unknown", s.Unknown.String()
	case s.Reconciled < pl.Since:
		return "not_applied", n.lagReason(pl.Since)
	case n.lacksStart(pl):
		return api.PlanChangeReverted, describeRevert(n.revertOf(pl))
	case pl.Disk != "" && !n.diskAttached(pl.Disk):
		return "disk_missing", fmt.Sprintf("its disk %s is not attached", n.diskTitle(pl.Disk))
	case pl.Transient != "" && !n.diskAttached(pl.Transient):
		return "transient_disk_missing", fmt.Sprintf("its transient disk %s is not attached", n.diskTitle(pl.Transient))
	default:
		o := s.findPlacement(pl.ID, at)
		switch {
		case o == nil:
			return "not_reported", "the agent does not report it"
		case o.Outdated:
			return "not_probed", "its agent has not probed it since the last apply"
		case !o.Healthy:
			return "unhealthy", "it is unhealthy" + reasonSuffix(o.Reason)
		case o.Guest != nil && o.Guest.State == resource.GuestStopped:
			return "guest_stopped", "its guest is not running"
		}
		return "not_caught_up", "it has not caught up" + reasonSuffix(o.Reason)
	}
}

// lagReason explains why the agent has not reconciled the given generation.
func (n *node) lagReason(generation int64) string {
	switch s := n.seen(); {
	case n.isFrozen():
		return "its node's registration is not approved, so it gets no declarations"
	case n.in.Held:
		return heldReason
	case n.in.Disconnected:
		return "its node is disconnected"
	case s == nil:
		return "the agent has not reported yet"
	case s.CurrentGeneration >= generation:
		return "the agent is applying the change"
	default:
		return "the agent has not received the change yet"
	}
}

func reasonSuffix(reason string) string {
	if reason == "" {
		return ""
	}
	return ": " + reason
}

// nextID returns the ID of the node's next placement. A restore sets the counter back, so the module
// counts too: an agent must not take a new placement for a change to one that the database lost.
func (n *node) nextID(seed uint64, module string) string {
	n.now.IDCounter++
	return deriveID(seed, n.now.IDCounter, n.now.ID+"/"+module)
}

// deriveID returns a version 8 UUID (RFC 9562, section 5.8) that depends only on its
// arguments.
func deriveID(seed uint64, counter int64, name string) string {
	b := binary.BigEndian.AppendUint64(nil, seed)
	b = binary.BigEndian.AppendUint64(b, uint64(counter))
	sum := sha256.Sum256(append(b, name...))
	sum[6], sum[8] = sum[6]&0x0f|0x80, sum[8]&0x3f|0x80
	id := make([]byte, 36)
	for i, part := range [][2]int{{0, 4}, {4, 6}, {6, 8}, {8, 10}, {10, 16}} {
		hex.Encode(id[2*part[0]+i:], sum[part[0]:part[1]])
		if i < 4 {
			id[2*part[1]+i] = '-'
		}
	}
	return string(id)
}
