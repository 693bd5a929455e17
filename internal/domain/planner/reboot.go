package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// This file runs reboot rollouts. The planner only changes each node's step. The control
// plane assigns boot images and queues or cancels drained reboots to match, in the
// transaction that stores the blueprint. reboot_start.go begins a node's turn, and
// reboot_follow.go follows it to its end.

// A Booter is a booter's input to reboot rollouts.
type Booter struct {
	Name          string
	Running       bool
	Networks      []string          // the names of those that it serves
	Offline       bool              // it is running, but cannot serve
	Seq           int64             // change feed position that it has applied
	Staged        []string          // digests of the images that it can serve
	StagingErrors map[string]string // by the digest of the image
}

// A Boot is a node's input to reboot rollouts.
type Boot struct {
	ID                string       // the kernel's boot ID
	Running           api.ImageRef // zero if the agent does not report it
	Assigned          api.ImageRef // zero if the machine boots an installed system
	OnDisk            api.ImageRef // what it boots when no booter answers; zero if nothing
	Unserved          bool         // it runs one of muster's images, but no boot record assigns it one
	RecordSeq         int64        // change feed position of the last change to its boot records
	Networks          []string     // of its boot records
	Queued, Delivered bool         // the state of its drained reboot command
	Completed         int64        // number of drained reboots that it has completed
	ApplyFailed       bool         // the agent's last apply failed
	RestartedAt       time.Time    // when it last completed a forced reboot, or its power was cut
	OtherWork         string       // describes the work for which its turn has to wait, or is ""
	Patch             PatchCommand

	FailedResources []resource.Ref // in that apply
	Services        Services
}

// changesImage reports whether the node's next boot uses another image, and so another root.
func (b *Boot) changesImage() bool {
	return b.Running.Digest != "" && b.Assigned.Digest != "" && b.Assigned.Digest != b.Running.Digest
}

// findNode returns the node with this ID, or nil if it is not in the database.
func (p *plan) findNode(id string) *node {
	i, found := slices.BinarySearchFunc(p.nodes, id, func(n node, id string) int { return strings.Compare(n.now.ID, id) })
	if !found || p.nodes[i].in == nil {
		return nil
	}
	return &p.nodes[i]
}

// markRebooting follows the nodes whose turn has begun, and marks those that still hold a
// share of the budget.
func (p *plan) markRebooting() {
	if n := p.findNode(p.in.assumeRebooting); n != nil {
		n.rebooting = true
	}
	for _, r := range p.rollouts {
		if r.State == api.RolloutRolledBack {
			p.startRebootRollback(r)
		}
	}
	for i := range p.rollouts {
		r := &p.rollouts[i]
		p.reportLeftAlone(r)
		if r.State.Ended() {
			continue
		}
		if !p.in.assumeVerified { // a preview does not simulate reboots
			r.Nodes = slices.Clone(r.Nodes)
			b := &reboot{plan: p, r: r}
			b.followNodes()
			p.reboots = append(p.reboots, b)
		}
		for k := range r.Nodes {
			if entry := &r.Nodes[k]; entry.Step.InFlight() {
				if n := p.findNode(entry.ID); n != nil {
					n.rebooting, n.forcedReboot = true, r.Forced
				}
			}
		}
	}
}

// advanceReboots gives waiting nodes their turn, and completes or stalls the rollouts.
func (p *plan) advanceReboots() {
	for _, b := range p.reboots {
		b.startNodes()
		b.wakeAtEndOfWindow()
		b.recordProgress()
	}
}

// startRebootRollback starts the rollout that returns the nodes of an undone upgrade to
// their previous images, unless it exists.
func (p *plan) startRebootRollback(undone api.Rollout) {
	if !undone.ChangedImages() || slices.ContainsFunc(p.rollouts, func(r api.Rollout) bool { return r.RollbackOf == undone.ID }) {
		return
	}
	r := api.Rollout{ID: deriveID(p.in.Seed, 0, p.in.ID+"/"+undone.ID), Kind: api.RolloutReboot, State: api.RolloutProgressing, RollbackOf: undone.ID,
		StartedAt: p.in.CreatedAt, ProgressAt: p.in.CreatedAt, DeadlineSeconds: undone.DeadlineSeconds}
	for _, entry := range undone.Nodes {
		if entry.ChangedImage() {
			r.Nodes = append(r.Nodes, api.RolloutNode{ID: entry.ID, Title: entry.Title, Step: api.RebootPending, Image: entry.Previous})
		}
	}
	r.Total = len(r.Nodes)
	p.rollouts, p.rolloutsChanged = append(p.rollouts, r), true
	p.reportDone(subject{}, "%s starts: it returns %s to the previous image", describeRollout(&r), api.Count(r.Total, "node"))
}

// A reboot advances one reboot rollout during one plan.
type reboot struct {
	*plan
	r        *api.Rollout
	obstacle string // the first thing that the rollout waits for
	probes   int    // waiting nodes that were asked to confirm that they are alive
}

// A turn holds what differs between a turn that only reboots a node and one that installs its updates.
type turn struct {
	verb             string         // as in "cannot reboot yet"
	change           string         // as in "healthy after its reboot"
	mayReboot        bool           // it can end in a reboot
	unprepared       bool           // the node has yet to select its updates
	firstInstruction api.PatchStage // given when the turn begins, or ""
	follow           func(*reboot, *api.RolloutNode, *node)
}

// turnOf returns the kind of a node's turn. A patch only reboots a node whose updates come with an image.
func (b *reboot) turnOf(entry *api.RolloutNode) turn {
	if !b.r.Patches(*entry) {
		return turn{verb: "reboot", change: "its reboot", mayReboot: true, follow: (*reboot).followReboot}
	}
	return turn{verb: "be patched", change: "its updates", mayReboot: !b.r.Patch.NoReboot,
		unprepared: entry.Patch.Sources == "", firstInstruction: api.PatchInstall, follow: (*reboot).followPatch}
}

func (b *reboot) setStep(entry *api.RolloutNode, step api.RebootStep, reason string) {
	if !keepsInstruction(entry.Step, step) {
		entry.Patch.Stage = ""
	}
	entry.Step, entry.StepAt, entry.Reason, entry.HealthyAt = step, b.in.CreatedAt, reason, time.Time{}
	entry.Deferral, entry.Difference, entry.LastStart = "", nil, 0
	b.r.ProgressAt, b.rolloutsChanged = b.in.CreatedAt, true
	b.reportDone(subject{node: entry.ID}, "node %s is %s in %s%s", entry.Title, step, describeRollout(b.r), reasonSuffix(reason))
	b.transition(b.r, lifecycle.AdvanceRollout, "")
}

// deferNode takes a node back to the pending ones, where the rollout passes over it.
func (b *reboot) deferNode(entry *api.RolloutNode, d api.Deferral) {
	b.setStep(entry, api.RebootPending, d.Describe())
	entry.Deferral = d
}

func (b *reboot) wait(entry *api.RolloutNode, format string, args ...any) {
	text := "node " + entry.Title + " " + fmt.Sprintf(format, args...)
	b.obstacle = cmp.Or(b.obstacle, text)
	b.reportWait(subject{node: entry.ID}, "%s", text)
}

func (b *reboot) fail(entry *api.RolloutNode, format string, args ...any) {
	b.setStep(entry, api.RebootFailed, fmt.Sprintf(format, args...))
	entry.Repair = !b.turnOf(entry).unprepared // a failed download has disturbed nothing
	if b.r.Forced {
		return
	}
	reason := "node " + entry.Title + " failed: " + entry.Reason
	if entry.ChangedImage() {
		reason += "; its next boot uses " + entry.Previous.Name + " again"
	}
	b.transition(b.r, lifecycle.HaltRollout, reason)
}

// withdrawDrains cancels the reboots that no agent has received, so that a paused or
// halted rollout spreads no further.
func (b *reboot) withdrawDrains() {
	for i := range b.r.Nodes {
		if entry := &b.r.Nodes[i]; entry.Step == api.RebootDraining {
			b.setStep(entry, api.RebootPending, "")
		}
	}
}

func (b *reboot) count(match func(api.RebootStep) bool) (n int) {
	for i := range b.r.Nodes {
		if match(b.r.Nodes[i].Step) {
			n++
		}
	}
	return n
}

// recordProgress records the rollout's progress, and completes or stalls it.
func (b *reboot) recordProgress() {
	r, left := b.r, 0
	r.Started, r.Verified, r.Deferred = 0, 0, nil
	for i := range r.Nodes {
		switch entry := &r.Nodes[i]; {
		case entry.Step == api.RebootDone || entry.Step == api.RebootUnchanged:
			r.Started, r.Verified = r.Started+1, r.Verified+1
		case entry.Deferral != "":
			r.Deferred = append(r.Deferred, entry.ID)
			b.obstacle = cmp.Or(b.obstacle, "node "+entry.Title+" is deferred: "+entry.Reason)
		case entry.Step == api.RebootPending || entry.Step == api.RebootPreparing || entry.Step == api.RebootDraining:
			left++
		case entry.Step == api.RebootFailed && b.turnOf(entry).unprepared && !r.Forced:
			left++
		case entry.Step != api.RebootSkipped:
			r.Started++
			if entry.Step != api.RebootFailed || !r.Forced {
				left++
			}
		}
	}
	// A rollback has already restored the boot images of the nodes that it cannot reach.
	untried := r.Verified == 0 && len(r.Deferred) > 0 && r.RollbackOf == ""
	hasDeadline := b.count(func(s api.RebootStep) bool {
		return s == api.RebootPreparing || s.InFlight() && s != api.RebootDraining
	}) > 0
	switch timeout := max(r.Deadline(), minStallTime) + b.maxDNSWait(); {
	case left == 0 && !untried:
		b.transition(r, lifecycle.CompleteRollout, "")
	case left == 0 && r.State.Running() && b.stallReason(timeout) != "": // nobody would expect the turn when the node returns
		b.transition(r, lifecycle.CompleteRollout, "it reached no node, so repeat the request later: "+b.obstacle)
	case r.State == api.RolloutProgressing && !hasDeadline && b.stallReason(timeout) != "":
		b.transition(r, lifecycle.StallRollout, b.stallReason(timeout)+": "+b.obstacle)
	case r.State == api.RolloutHalted:
		about := subject{rollout: r.ID, reason: api.PlanRolloutHalted}
		if i := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return n.Step == api.RebootFailed }); i >= 0 {
			about.node = r.Nodes[i].ID
		}
		advice := "reboot into a corrected image, or"
		if r.Patch != nil {
			advice = "then"
		}
		b.reportRefusal(about, "%s is halted: %s; %s run \"muster rollout resume %s\" or \"muster rollout undo %[4]s\"", describeRollout(r), r.Reason, advice, r.ID)
	}
	b.recordWindowWait()
}

// recordWindowWait gives a rollout a reason while it waits for a maintenance window. That may last for
// days, during which it is listed as progressing.
func (b *reboot) recordWindowWait() {
	r, reason := b.r, ""
	isBusy := func(s api.RebootStep) bool { return s == api.RebootPreparing || s.InFlight() }
	if r.FollowsWindows() && b.in.Window.Closed && b.count(isBusy) == 0 {
		reason = "the maintenance window is " + b.in.Window.String()
	}
	if r.State == api.RolloutProgressing && r.Reason != reason {
		r.Reason, b.rolloutsChanged = reason, true
		b.reportDone(subject{}, "%s: %s", describeRollout(r), cmp.Or(reason, "it no longer waits for a maintenance window"))
	}
}

// stallReason returns how long the rollout has been without progress, or "" if that is not yet too
// long. Waiting for a maintenance window does not count, but letting a whole one pass does.
func (b *reboot) stallReason(timeout time.Duration) string {
	since, window := b.r.ProgressAt, b.in.Window
	if b.r.FollowsWindows() && b.count(api.RebootStep.InFlight) == 0 {
		switch missed := since.Before(window.OpenedAt); {
		case window.Closed && missed:
			return "no progress in the last maintenance window"
		case window.Closed:
			return ""
		case missed:
			since = window.OpenedAt
		}
	}
	if !b.hasMissed(since, timeout) {
		return ""
	}
	return fmt.Sprintf("no progress for %v", timeout)
}

// rebootWaits returns what the next plan waits for on the unfinished nodes of a rollout.
func rebootWaits(in Input, r api.Rollout) []api.PlanLine {
	if r.State.Ended() {
		return nil
	}
	unfinished := map[string]bool{}
	for _, entry := range r.Nodes {
		unfinished[entry.ID] = !entry.Step.Finished()
	}
	_, report := Plan(in)
	return slices.DeleteFunc(report.Waits, func(l api.PlanLine) bool { return !unfinished[l.Node] })
}
