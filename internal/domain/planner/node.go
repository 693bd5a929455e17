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
	if n.input != nil {
		serial = n.input.Serial
	}
	return api.NodeTitle(n.planned.ID, n.planned.Hostname, serial)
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

// editPlacement returns the node's placement at the given index for modification, and marks the node
// as changed. On first use it copies the list of placements, which the parent blueprint shares.
// Pointers obtained before that still point to the parent's placements.
func (n *node) editPlacement(at int) *api.BlueprintPlacement {
	if !n.copied {
		n.planned.Placements, n.copied = slices.Clone(n.planned.Placements), true
	}
	n.changed = true
	return &n.planned.Placements[at]
}

// bumpGeneration returns the generation of the node's new declaration, allocating it on
// first use. The result exceeds every generation that the agent may have received, so that the agent
// accepts the declaration even after the database was restored from a backup.
func (n *node) bumpGeneration() int64 {
	if n.newGeneration == 0 {
		n.newGeneration, n.changed = max(n.planned.Generation, n.generationFloor())+1, true
	}
	return n.newGeneration
}

// generationFloor returns the newest declaration generation that the node's agent may
// have received.
func (n *node) generationFloor() int64 {
	if n.input == nil {
		return 0
	}
	if s := n.input.Seen; s != nil {
		return max(n.input.Floor, s.CurrentGeneration, s.Reconciled)
	}
	return n.input.Floor
}

// seen returns the node's observed state, or nil if the node is not in the database or its agent has
// never reported.
func (n *node) seen() *Seen {
	if n.input == nil {
		return nil
	}
	return n.input.Seen
}

// isUnapproved reports whether the node is missing from the database, or its registration is not
// approved. Such a node gets no declarations, and its workloads keep running.
func (n *node) isUnapproved() bool { return n.input == nil || n.input.Registration != api.Approved }

// mustKeepPlacements reports whether this pass must leave the node's placements unchanged, because the
// node is missing from the database or its new declaration would be invalid.
func (n *node) mustKeepPlacements() bool {
	return n.input == nil || n.fallback.level >= fallbackPlacements
}

// mustKeepModule reports whether this pass must not place or update the named module on the node,
// because the node is missing from the database or its new declaration would be invalid.
func (n *node) mustKeepModule(name string) bool {
	return n.mustKeepPlacements() || n.fallback.modules[name]
}

// awaitsRecovery reports whether the database was restored from a backup, and the node may still be
// running a declaration that the database has lost. The node must be in the database.
func (n *node) awaitsRecovery() bool { return n.input.Held || n.input.Unchecked }

// hasLeftFleet reports whether the node is expunged or decommissioned.
func (n *node) hasLeftFleet() bool {
	return n.input != nil && (n.input.Policy == api.PolicyExpunged || n.input.State == api.NodeDecommissioned)
}

// findPlacement returns the observed state of the placement with the given ID, or nil. placementIndex is
// the placement's index among the node's placements in the blueprint. That index is tried first, because
// s.Placements usually has the same order as the blueprint.
func (s *Seen) findPlacement(id string, placementIndex int) *SeenPlacement {
	if placementIndex < len(s.Placements) && s.Placements[placementIndex].ID == id {
		return &s.Placements[placementIndex]
	}
	i := slices.IndexFunc(s.Placements, func(o SeenPlacement) bool { return o.ID == id })
	if i < 0 {
		return nil
	}
	return &s.Placements[i]
}

// disk returns the adopted disk with the given ID, or nil.
func (n *node) disk(id string) *Disk {
	if n.input == nil || id == "" {
		return nil
	}
	for i := range n.input.Disks {
		if n.input.Disks[i].ID == id {
			return &n.input.Disks[i]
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

// diskOffered reports whether d could take new placements if it were healthy: it is in service,
// attached, and not in the node's pool.
func (n *node) diskOffered(d *Disk) bool {
	return d.isFreeInService() && n.diskAttached(d.ID)
}

// isFreeInService reports whether the disk is in service, is to stay so, and is not a member of the
// node's pool.
func (d *Disk) isFreeInService() bool {
	return d.Policy == api.DiskPolicyInService && d.State == api.DiskInService && !d.Member
}

// isAvailable reports whether placement pl is declared as running, and its agent has applied that
// declaration and reports it as healthy and caught up. placementIndex is pl's index on the node.
func (n *node) isAvailable(pl *api.BlueprintPlacement, placementIndex int) bool {
	if !pl.Declared() || !n.isReachable() || pl.IsIncoming() {
		return false
	}
	s := n.input.Seen
	if s == nil || s.Reconciled < pl.Since || n.isStartReverted(pl) {
		return false
	}
	seen := s.findPlacement(pl.ID, placementIndex)
	if seen == nil || !seen.Healthy || !seen.CaughtUp {
		return false
	}
	// A health probe from before the placement's latest change does not count, unless the caller has set
	// pl.Since to 0, as wasLastSeenHealthy does.
	return (!seen.Outdated || pl.Since == 0) && n.canRun(pl, seen)
}

// canRun reports whether a placement's disks are attached, and its virtual machine, if it has
// one, has not stopped.
func (n *node) canRun(pl *api.BlueprintPlacement, seen *SeenPlacement) bool {
	if seen.Guest != nil && seen.Guest.State == resource.GuestStopped {
		return false
	}
	if pl.Disk != "" && !n.diskAttached(pl.Disk) {
		return false
	}
	return pl.Transient == "" || n.diskAttached(pl.Transient)
}

// isDoubtful reports whether the node's placement at the given index has been up, and is now neither
// healthy nor known to be down. For example, one of its files could not be changed, but its process
// still runs.
func (n *node) isDoubtful(at int) bool {
	pl, s := &n.planned.Placements[at], n.seen()
	wasUp := pl.State != api.PlacementReserved || isUnverifiedRestart(pl)
	if !wasUp || !pl.Declared() || pl.IsIncoming() {
		return false
	}
	if s == nil || !n.isReachable() {
		return false
	}
	seen := s.findPlacement(pl.ID, at)
	return seen != nil && seen.Doubtful && n.canRun(pl, seen)
}

// servesInRevertedForm reports whether the agent has reverted the latest change to a placement, and the
// placement works in its earlier form. Such a placement does not count as available, but may
// be stopped only if the disruption budget allows.
func (n *node) servesInRevertedForm(at int) bool {
	pl := &n.planned.Placements[at]
	return n.isStartReverted(pl) && n.wasLastSeenHealthy(pl, at)
}

// isDoubtfulButPassing reports whether the node's placement at the given index has passed its latest
// health probe, although its state is unclear (see isDoubtful) or the agent has reverted its latest change.
func (n *node) isDoubtfulButPassing(at int) bool {
	if n.servesInRevertedForm(at) {
		return !n.seen().findPlacement(n.planned.Placements[at].ID, at).Failing
	}
	seen := n.currentReport(at)
	return seen != nil && seen.Answers && n.isDoubtful(at)
}

// wasLastSeenHealthy reports whether a placement that has been up was healthy when last seen, even if its
// agent has not yet applied and probed its latest change. The planner neither relies on such a
// placement nor treats it as down.
func (n *node) wasLastSeenHealthy(pl *api.BlueprintPlacement, at int) bool {
	before := *pl
	before.Since = 0 // makes isAvailable accept a report about any revision
	return pl.State != api.PlacementReserved && n.isAvailable(&before, at)
}

const heldReason = "its node is held; see muster admin recovery show"

// unavailableReason returns why a placement is not available.
func (n *node) unavailableReason(pl *api.BlueprintPlacement, at int) string {
	_, text := n.unavailability(pl, at)
	return text
}

// unavailability returns why a placement is not available, as a code and as text. The control plane
// uses the code to time how long the same reason has lasted.
func (n *node) unavailability(pl *api.BlueprintPlacement, at int) (code api.PlanReason, text string) {
	switch s := n.seen(); {
	case n.input == nil:
		return reasonNodeUnknown, "its node is not in the database"
	case n.isStoppedByOperator(pl):
		return reasonStoppedByOperator, stoppedByOperator
	case pl.RunState == api.RunPaused:
		return reasonStoppedForDrain, "it was stopped for its node's drain"
	case pl.DeclaredStopped():
		return reasonStoppingForDrain, "it is being stopped for its node's drain"
	case pl.IsSuspended():
		return reasonNotStarted, "it has not been started yet"
	case n.isUnapproved():
		return reasonNodeNotApproved, fmt.Sprintf("its node's registration is %s", n.input.Registration)
	case n.input.Disconnected:
		return reasonNodeDisconnected, "its node is disconnected"
	case n.input.Held:
		return reasonNodeHeld, heldReason
	case s == nil:
		return reasonNoReport, "the agent has not reported yet"
	case s.Unknown != "":
		return reasonHealthUnknown, s.Unknown.String()
	case s.Reconciled < pl.Since:
		return reasonNotApplied, n.lagReason(pl.Since)
	case n.isStartReverted(pl):
		return api.PlanChangeReverted, describeRevert(n.revertOf(pl))
	case pl.Disk != "" && !n.diskAttached(pl.Disk):
		return reasonDiskMissing, fmt.Sprintf("its disk %s is not attached", n.diskTitle(pl.Disk))
	case pl.Transient != "" && !n.diskAttached(pl.Transient):
		return reasonTransientDiskMissing, fmt.Sprintf("its transient disk %s is not attached", n.diskTitle(pl.Transient))
	default:
		seen := s.findPlacement(pl.ID, at)
		switch {
		case seen == nil:
			return reasonNotReported, "the agent does not report it"
		case seen.Outdated && seen.InProgress != "":
			return reasonNotApplied, "the agent is applying " + seen.InProgress
		case seen.Outdated:
			return reasonNotProbed, "its agent has not probed it since the last apply"
		case !seen.Healthy:
			return api.PlanUnhealthy, "it is unhealthy" + reasonSuffix(seen.Reason)
		case seen.Guest != nil && seen.Guest.State == resource.GuestStopped:
			return reasonGuestStopped, "its guest is not running"
		}
		return reasonNotCaughtUp, "it has not caught up" + reasonSuffix(seen.Reason)
	}
}

// lagReason explains why the agent has not applied the given generation of the node's declaration.
func (n *node) lagReason(generation int64) string {
	switch s := n.seen(); {
	case n.isUnapproved():
		return "its node's registration is not approved, so it gets no declarations"
	case n.input.Held:
		return heldReason
	case n.input.Disconnected:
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

// nextID returns the ID for the node's next placement, of the named module. The ID is derived from a
// per-node counter and the module's name. The counter alone would repeat after the database is restored
// from a backup, and an agent could then mistake a new placement for an earlier one of another module.
func (n *node) nextID(seed uint64, moduleName string) string {
	n.planned.IDCounter++
	return deriveID(seed, n.planned.IDCounter, n.planned.ID+"/"+moduleName)
}

// deriveID returns a version 8 UUID (RFC 9562, section 5.8) that depends only on its
// arguments.
func deriveID(seed uint64, counter int64, name string) string {
	b := binary.BigEndian.AppendUint64(nil, seed)
	b = binary.BigEndian.AppendUint64(b, uint64(counter))
	sum := sha256.Sum256(append(b, name...))
	sum[6] = sum[6]&0x0f | 0x80 // version 8
	sum[8] = sum[8]&0x3f | 0x80 // variant 10

	// Format it as 8-4-4-4-12 hex digits, with fewer allocations than fmt would make.
	id := make([]byte, 0, 36)
	for i, group := range [][]byte{sum[:4], sum[4:6], sum[6:8], sum[8:10], sum[10:16]} {
		if i > 0 {
			id = append(id, '-')
		}
		id = hex.AppendEncode(id, group)
	}
	return string(id)
}
