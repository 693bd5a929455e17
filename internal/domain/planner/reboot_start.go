package planner

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api"
)

// This file decides when a node's turn in a reboot rollout begins.

// maxRebootProbes limits how many waiting nodes a rollout probes in one plan.
const maxRebootProbes = 8

// booterRecheck is how soon a rollout that waits for a booter is planned again. Booters
// may report to another replica of the control plane.
const booterRecheck = 5 * time.Second

// startNodes begins the turn of each pending node that the canary and the budget allow.
func (b *reboot) startNodes() {
	r := b.r
	preparing := b.prepareNodes()
	passed := map[string]bool{} // each set of package sources has a canary of its own
	for i := range r.Nodes {
		if r.Nodes[i].Step == api.RebootDone {
			passed[r.Nodes[i].Patch.Sources] = true
		}
	}
	busy, blocked := b.count(api.RebootStep.InFlight) > 0, false
	for i := 0; r.State.Running() && i < len(r.Nodes); i++ {
		entry := &r.Nodes[i]
		if entry.Step != api.RebootPending {
			continue
		}
		n := b.findNode(entry.ID)
		if d := b.deferral(n); d != entry.Deferral {
			entry.Deferral, entry.Reason, b.rolloutsChanged = d, d.Describe(), true
			b.reportDone(subject{node: entry.ID}, "node %s in %s: %s", entry.Title, describeRollout(r), cmp.Or(entry.Reason, "it is reachable again"))
		}
		switch boot := &n.in.Boot; {
		case entry.Deferral != "", b.turnOf(entry).unprepared:
		case preparing && len(passed) == 0: // a fault on any node halts the rollout before it has disturbed one
		case n.rebooting || boot.Queued:
			b.wait(entry, "has not finished an earlier reboot; power-cycle it if it is stuck")
		case boot.OtherWork != "" && entry.Patch.Stage == "": // a retry replaces the node's own installation
			b.wait(entry, "cannot %s yet: %s", b.turnOf(entry).verb, boot.OtherWork)
		case entry.Image.Digest != "" && entry.Image.Digest == boot.Running.Digest && entry.Previous.Digest == "":
			b.setStep(entry, api.RebootUnchanged, "it already runs "+entry.Image.Name)
		case busy && !r.Forced && !passed[entry.Patch.Sources]:
		default:
			if w := b.reserveNode(entry, n); w.reason == "" {
				b.startNode(entry, n)
				busy = true
			} else if !blocked && entry.Step == api.RebootPending { // one line is enough for a large fleet
				b.wait(entry, "cannot %s yet: %s", b.turnOf(entry).verb, w.reason)
				b.report.Waits[len(b.report.Waits)-1].Rollout = w.rollout
				blocked = true
			}
		}
	}
	if !r.State.Running() { // a node may have halted it after others had begun
		b.withdrawDrains()
	}
}

// deferral returns why a node is left out of the rollout for now, or "".
func (b *reboot) deferral(n *node) api.Deferral {
	switch {
	case n.in.Boot.Delivered && b.r.RollbackOf != "" && !b.hasMissed(b.r.StartedAt, b.r.Deadline()):
		return "" // it may still return with the image that is being rolled back
	case n.isFrozen():
		return api.DeferredNotApproved
	case n.in.Disconnected:
		return api.DeferredDisconnected
	case n.in.Held:
		return api.DeferredHeld
	case n.in.State == api.NodeInitializing || n.in.Seen == nil:
		return api.DeferredNotInService
	}
	return ""
}

// reserveNode takes the budget for the turn of a reachable node, or returns why not yet.
func (b *reboot) reserveNode(entry *api.RolloutNode, n *node) stopWait {
	// Even a forced rollout waits for the booters: the node would not come back.
	image := cmp.Or(entry.Image, n.in.Boot.Assigned)
	if reason := b.booterBlocker(&n.in.Boot, image); reason != "" && (image.Digest == "" || image.Digest != n.in.Boot.OnDisk.Digest) {
		b.retryAt(b.in.CreatedAt.Add(booterRecheck))
		return stopWait{reason: reason}
	}
	n.forcedReboot = b.r.Forced
	// Guests, and replicas that move off the node first, are checked when they move.
	stopping := n.selectPlacements(func(pl *api.BlueprintPlacement) bool {
		k := b.moduleState(pl.Module)
		m := k.desired
		return pl.Declared() && m != nil && pl.Guest == "" && !(m.Movable() && k.pace().Minimum == m.Place.Replicas)
	})
	cause := forReboot
	if entry.Repair || !b.r.FollowsWindows() {
		cause = forUrgentReboot
	}
	ready := func() string {
		if wait := b.aliveWait(n); wait != "" {
			return wait
		}
		return b.lossBlocker(entry, n) // the answer came with its current services
	}
	return b.requestStop(stop{cause: cause, n: n, at: stopping, rollout: b.r.ID, ready: ready})
}

// aliveWait returns "" if a node has just answered, and otherwise asks it to.
func (b *reboot) aliveWait(n *node) string {
	if b.r.Forced || n.isFresh() {
		return ""
	}
	// A node that died a moment ago still counts as connected.
	if b.probes++; b.probes <= maxRebootProbes {
		b.requestProbe(n)
	}
	return "waiting for its agent to confirm that it is alive"
}

// booterBlocker returns why a node might not get image from the network now, or "". Any
// running booter of its networks may be the one that serves the node, so all of them need the image.
func (b *reboot) booterBlocker(boot *Boot, image api.ImageRef) string {
	if boot.Unserved && boot.OnDisk.Digest == "" {
		return "it has no enrolled boot record with an image; see muster status"
	}
	if image.Digest == "" || len(b.in.Booters) == 0 {
		return ""
	}
	reason := "no booter is running; see muster boot booter ls"
	for _, booter := range b.in.Booters {
		if !booter.mayServe(boot) {
			continue
		}
		if booter.Offline {
			return "booter " + booter.Name + " is offline; see muster boot booter ls, and repair or stop it"
		}
		if reason = ""; slices.Contains(booter.Staged, image.Digest) {
			continue
		}
		if cause, failed := booter.StagingErrors[image.Digest]; failed {
			return "booter " + booter.Name + ": " + cause
		}
		return "booter " + booter.Name + " has not staged image " + image.Name + " yet"
	}
	return reason
}

func (b Booter) mayServe(boot *Boot) bool {
	return b.Running && !api.IsElsewhere(b.Networks, boot.Networks...)
}

func (b *reboot) startNode(entry *api.RolloutNode, n *node) {
	boot := &n.in.Boot
	if entry.Image.Digest == "" && !b.r.KeepsImages && boot.changesImage() {
		entry.Image = boot.Assigned // assigned with "muster boot set"; it needs the same protection
	}
	if entry.Image.Digest != "" && b.r.RollbackOf == "" {
		entry.Previous = cmp.Or(entry.Previous, boot.Running, boot.Assigned)
	}
	// A retry must not excuse what the failed attempt broke. A turn that was withdrawn may be days old, so it begins afresh.
	if entry.BootID == "" || !entry.Repair {
		entry.ApplyFailed, entry.AlreadyDown = boot.ApplyFailed, nil
		for at, pl := range n.now.Placements {
			if !pl.Gone() && !n.isServing(at) && pl.Unverified == nil && (!pl.IsSuspended() || n.in.Policy != api.PolicyQuiesce) {
				entry.AlreadyDown = append(entry.AlreadyDown, pl.ID)
			}
		}
	}
	entry.BootID, entry.Reboots = boot.ID, boot.Completed
	b.setStep(entry, api.RebootDraining, "")
	if stage := b.turnOf(entry).firstInstruction; stage != "" {
		b.instruct(entry, stage)
	}
}
