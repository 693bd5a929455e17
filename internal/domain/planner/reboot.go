package planner

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// This file runs reboot rollouts. The planner only changes each node's step. The control
// plane assigns boot images and queues or cancels drained reboots to match, in the
// transaction that stores the blueprint.

// maxRebootProbes limits how many waiting nodes a rollout probes in one plan.
const maxRebootProbes = 8

// booterRecheck is how soon a rollout that waits for a booter is planned again. Booters
// may report to another replica of the control plane.
const booterRecheck = 5 * time.Second

// A Booter is a booter's input to reboot rollouts.
type Booter struct {
	Name    string
	Running bool
	Offline bool     // it is running, but cannot serve
	Seq     int64    // change feed position that it has applied
	Staged  []string // digests of the images that it can serve
	Errors  []string // a staging error contains its image's digest
}

// A Boot is a node's input to reboot rollouts.
type Boot struct {
	ID                string       // the kernel's boot ID
	Running           api.ImageRef // zero if the agent does not report it
	Assigned          api.ImageRef // zero if the machine boots an installed system
	OnDisk            api.ImageRef // what it boots when no booter answers; zero if nothing
	Unserved          bool         // it runs one of muster's images, but no boot record assigns it one
	RecordSeq         int64        // change feed position of the last change to its boot records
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

func (b *reboot) followNodes() {
	// A failure halts the rollout, so a running one has been resumed since.
	retry := b.r.State.Running() && !b.r.Forced
	for i := range b.r.Nodes {
		entry := &b.r.Nodes[i]
		if retry && entry.Step == api.RebootFailed {
			b.retry(entry, b.findNode(entry.ID))
		}
		if !entry.Step.Finished() {
			b.followNode(entry, b.findNode(entry.ID))
		}
	}
	if !b.r.State.Running() {
		b.withdrawDrains()
	}
	b.withdrawLateDrains()
}

func (b *reboot) setStep(entry *api.RolloutNode, step api.RebootStep, reason string) {
	if !keepsInstruction(entry.Step, step) {
		entry.Patch.Stage = ""
	}
	entry.Step, entry.StepAt, entry.Reason, entry.HealthyAt = step, b.in.CreatedAt, reason, time.Time{}
	entry.Difference, entry.LastStart = nil, 0
	b.r.ProgressAt, b.rolloutsChanged = b.in.CreatedAt, true
	b.reportDone(subject{node: entry.ID}, "node %s is %s in %s%s", entry.Title, step, describeRollout(b.r), reasonSuffix(reason))
	b.transition(b.r, lifecycle.AdvanceRollout, "")
}

func (b *reboot) wait(entry *api.RolloutNode, format string, args ...any) {
	text := "node " + entry.Title + " " + fmt.Sprintf(format, args...)
	b.obstacle = cmp.Or(b.obstacle, text)
	b.reportWait(subject{node: entry.ID}, "%s", text)
}

func (b *reboot) fail(entry *api.RolloutNode, format string, args ...any) {
	b.setStep(entry, api.RebootFailed, fmt.Sprintf(format, args...))
	entry.Repair = !b.isUnprepared(entry) // a failed download has disturbed nothing
	if b.r.Forced {
		return
	}
	reason := "node " + entry.Title + " failed: " + entry.Reason
	if entry.ChangedImage() {
		reason += "; its next boot uses " + entry.Previous.Name + " again"
	}
	b.transition(b.r, lifecycle.HaltRollout, reason)
}

// isOverdue reports whether a node has been at its step for longer than the deadline.
func (b *reboot) isOverdue(entry *api.RolloutNode) bool {
	return b.hasMissed(entry.StepAt, b.r.Deadline()) && b.hasMissed(b.r.ResumedAt, b.r.Deadline())
}

// followNode moves a node whose turn has begun through its steps. n may be nil.
func (b *reboot) followNode(entry *api.RolloutNode, n *node) {
	if n == nil || n.isGone() || n.in.Policy == api.PolicyGracefulRemove && !n.in.Boot.Delivered {
		b.setStep(entry, api.RebootSkipped, "it is leaving the fleet")
		return
	}
	boot := &n.in.Boot
	if b.wasRestartedInstead(entry, boot) {
		if entry.Step == api.RebootPending || boot.ID != entry.BootID {
			b.setStep(entry, api.RebootSkipped, "it was restarted with --now or through its BMC instead")
			return
		}
		if entry.Step == api.RebootDraining { // its command is canceled, but it keeps its share of the budget until it returns
			b.setStep(entry, api.RebootRebooting, "")
		}
	}
	if entry.Step == api.RebootDraining {
		stale := slices.IndexFunc(b.in.Booters, func(booter Booter) bool { return booter.Running && booter.Seq < boot.RecordSeq })
		patches, patch := b.r.Patches(*entry), b.commandOf(entry, n)
		switch {
		case patch.Delivered:
			b.setStep(entry, api.RebootInstalling, "")
		case !patches && (boot.Delivered || boot.Completed > entry.Reboots):
			b.setStep(entry, api.RebootRebooting, "")
		case !boot.Queued && patch.ID == "" && b.hasPassed(entry.StepAt.Add(time.Microsecond)): // the command is queued with the plan that begins the turn
			b.setStep(entry, api.RebootSkipped, "its drain was canceled")
		case !n.isReachable():
			b.setStep(entry, api.RebootPending, "it disconnected while draining")
		case patches:
			b.wait(entry, "is draining before its updates; see muster machine explain %s", entry.ID)
		case n.in.State == api.NodeQuiesced && stale >= 0: // the control plane withholds the command
			b.wait(entry, "cannot reboot yet: booter %s has not applied its boot record; see muster boot booter ls", b.in.Booters[stale].Name)
		case n.in.State == api.NodeQuiesced && boot.OnDisk.Digest == "" && b.booterBlocker(boot, boot.Assigned) != "": // it withholds the command here too
			b.wait(entry, "cannot reboot yet: %s", b.booterBlocker(boot, boot.Assigned))
		default:
			b.wait(entry, "is draining before its reboot; see muster machine explain %s", entry.ID)
		}
	}
	if b.r.Patches(*entry) {
		b.followPatch(entry, n)
	}
	if entry.Step == api.RebootRebooting {
		b.awaitReturn(entry, n)
	}
	if entry.Step == api.RebootVerifying && (!b.r.Patches(*entry) || b.isPatchVerified(entry, n)) {
		b.verifyNode(entry, n)
	}
}

// wasRestartedInstead reports whether the reboot that a node is waiting for has lost its purpose.
func (b *reboot) wasRestartedInstead(entry *api.RolloutNode, boot *Boot) bool {
	onlyReboots := b.r.Patch == nil && entry.Image.Digest == "" && !entry.Repair
	received := boot.Delivered || boot.Completed > entry.Reboots
	hasBegun := entry.Step == api.RebootDraining || entry.Step == api.RebootRebooting
	waits := entry.Step == api.RebootPending || hasBegun && !received
	restarted := boot.RestartedAt.After(b.r.StartedAt) && !clock.IsFuture(boot.RestartedAt, b.in.CreatedAt)
	return onlyReboots && waits && restarted
}

// awaitReturn waits for a node to connect from a new boot, and checks its image.
func (b *reboot) awaitReturn(entry *api.RolloutNode, n *node) {
	boot, want := &n.in.Boot, entry.Image
	switch returned := boot.Completed > entry.Reboots && boot.ID != entry.BootID; {
	case boot.Queued && !boot.Delivered && b.isOverdue(entry): // a patched node is at this step before the delivery
		b.fail(entry, "its reboot could not begin within %v; see muster boot booter ls, and muster machine explain %s", b.r.Deadline(), entry.ID)
	case !returned && b.isOverdue(entry):
		b.fail(entry, "it did not return within %v; check its screen and power-cycle it", b.r.Deadline())
	case !returned:
		b.wait(entry, "has not returned from its reboot yet")
	case b.r.Patches(*entry):
		b.setStep(entry, api.RebootVerifying, "")
		b.instruct(entry, api.PatchVerify)
	case want.Digest == "" || boot.Running.Digest == want.Digest:
		b.setStep(entry, api.RebootVerifying, "")
	case boot.Running.Digest == "":
		b.fail(entry, "it returned without reporting its image, so %s is not confirmed; see muster boot explain", want.Name)
	default:
		b.fail(entry, "it returned with image %s (%s) instead of %s (%s); see muster boot explain",
			boot.Running.Name, display.ShortDigest(boot.Running.Digest), want.Name, display.ShortDigest(want.Digest))
	}
}

// verifyNode finishes a node's turn once it has stayed healthy for the minimum time. The
// placements that were paused have their own verification, but its other resources do not.
func (b *reboot) verifyNode(entry *api.RolloutNode, n *node) {
	problem, unverified := n.rebootProblem(entry)
	change := "its reboot"
	if b.r.Patches(*entry) {
		change = "its updates"
	}
	services := b.checkServices(entry, n)
	if b.failForServices(entry, n, services, change) {
		return
	}
	if services.restarted { // the minimum healthy time begins again
		b.reportDone(subject{node: entry.ID}, "node %s after %s: %s", entry.Title, change, services.problem)
		entry.HealthyAt, b.rolloutsChanged = time.Time{}, true
		services = serviceVerdict{lastStart: services.lastStart}
	}
	if problem != "" && len(services.units) > 0 {
		problem += "; " + services.problem
	}
	problem = cmp.Or(problem, services.problem)
	if healthy := problem == ""; healthy == entry.HealthyAt.IsZero() {
		if entry.HealthyAt, b.rolloutsChanged = (time.Time{}), true; healthy {
			entry.HealthyAt, entry.LastStart = b.in.CreatedAt, services.lastStart
		}
		b.reportDone(subject{node: entry.ID}, "node %s after %s: %s", entry.Title, change, cmp.Or(problem, "healthy"))
	}
	due := entry.HealthyAt.Add(time.Duration(b.in.Budget.MinHealthySeconds) * time.Second)
	switch {
	case problem != "" && b.isOverdue(entry):
		b.fail(entry, "it was not healthy within %v of returning: %s", b.r.Deadline(), problem)
	case problem != "":
		b.wait(entry, "is not healthy after %s yet: %s", change, problem)
	case unverified != nil:
		if m := b.versionOf(unverified); m != nil && unverified.Unverified.Interruptions >= maxInterruptions {
			b.fail(entry, "%s keeps restarting or failing its check", unverified.Name)
			return
		}
		b.wait(entry, "is waiting for %s to be verified", unverified.Name)
	case !b.hasPassed(due):
		b.wait(entry, "must stay healthy for %v after %s", due.Sub(entry.HealthyAt), change)
	case b.in.Budget.MinHealthySeconds > 0 && b.in.CreatedAt.Add(-n.in.Seen.Age).Before(due):
		b.requestProbe(n)
		b.wait(entry, "has to confirm its health")
	default:
		b.setStep(entry, api.RebootDone, verifiedReason(n))
	}
}

// rebootProblem returns what is wrong with a node that was not wrong before its reboot.
// If nothing is, it returns a placement that is not verified yet, or nil.
func (n *node) rebootProblem(entry *api.RolloutNode) (problem string, unverified *api.BlueprintPlacement) {
	drained := n.in.Policy == api.PolicyQuiesce
	switch {
	case !n.isReachable() || n.in.Seen == nil:
		return "it is disconnected", nil
	case !drained && n.in.State == api.NodeQuiesced:
		return "it has not returned to service", nil
	}
	for at := range n.now.Placements {
		switch pl := &n.now.Placements[at]; {
		case !pl.Declared() && (!pl.Suspended || drained || n.keepsStopped(pl)), slices.Contains(entry.AlreadyDown, pl.ID):
		case !n.up[at]:
			return pl.Name + " is not up: " + n.unavailableReason(pl, at), nil
		case !n.isVerified(at):
			unverified = pl
		}
	}
	if n.in.Boot.ApplyFailed && !entry.ApplyFailed && !n.in.Boot.failsOnlyIn(entry.GivenUp) {
		return "its declaration could not be applied; see muster machine config report", nil
	}
	return "", unverified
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
		if reason := b.deferReason(n); reason != entry.Reason {
			entry.Reason, b.rolloutsChanged = reason, true
			b.reportDone(subject{node: entry.ID}, "node %s in %s: %s", entry.Title, describeRollout(r), cmp.Or(reason, "it is reachable again"))
		}
		switch boot := &n.in.Boot; {
		case entry.Reason != "", b.isUnprepared(entry):
		case preparing && len(passed) == 0: // a fault on any node halts the rollout before it has disturbed one
		case n.rebooting || boot.Queued:
			b.wait(entry, "has not finished an earlier reboot; power-cycle it if it is stuck")
		case boot.OtherWork != "" && entry.Patch.Stage == "": // a retry replaces the node's own installation
			b.wait(entry, "cannot %s yet: %s", b.verb(entry), boot.OtherWork)
		case entry.Image.Digest != "" && entry.Image.Digest == boot.Running.Digest && entry.Previous.Digest == "":
			b.setStep(entry, api.RebootUnchanged, "it already runs "+entry.Image.Name)
		case busy && !r.Forced && !passed[entry.Patch.Sources]:
		default:
			if reason := b.reserveNode(entry, n); reason == "" {
				b.startNode(entry, n)
				busy = true
			} else if !blocked && entry.Step == api.RebootPending { // one line is enough for a large fleet
				b.wait(entry, "cannot %s yet: %s", b.verb(entry), reason)
				blocked = true
			}
		}
	}
	if !r.State.Running() { // a node may have halted it after others had begun
		b.withdrawDrains()
	}
}

func (b *reboot) verb(entry *api.RolloutNode) string {
	if b.r.Patches(*entry) {
		return "be patched"
	}
	return "reboot"
}

// deferReason returns why a node is left out of the rollout for now, or "".
func (b *reboot) deferReason(n *node) string {
	switch {
	case n.in.Boot.Delivered && b.r.RollbackOf != "" && !b.hasMissed(b.r.StartedAt, b.r.Deadline()):
		return "" // it may still return with the image that is being rolled back
	case n.isFrozen():
		return "its registration is not approved"
	case n.in.Disconnected:
		return "it is disconnected"
	case n.in.Held:
		return "it is held; see muster admin recovery show"
	case n.in.State == api.NodeInitializing || n.in.Seen == nil:
		return "it is not in service yet"
	}
	return ""
}

// reserveNode takes the budget for the turn of a reachable node, or returns why not yet.
func (b *reboot) reserveNode(entry *api.RolloutNode, n *node) string {
	// Even a forced rollout waits for the booters: the node would not come back.
	image := cmp.Or(entry.Image, n.in.Boot.Assigned)
	if reason := b.booterBlocker(&n.in.Boot, image); reason != "" && (image.Digest == "" || image.Digest != n.in.Boot.OnDisk.Digest) {
		b.retryAt(b.in.CreatedAt.Add(booterRecheck))
		return reason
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
	return b.requestStop(stop{cause: cause, n: n, at: stopping, ready: ready}).reason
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
// running booter may be the one that serves the node, so all of them need the image.
func (b *reboot) booterBlocker(boot *Boot, image api.ImageRef) string {
	if boot.Unserved && boot.OnDisk.Digest == "" {
		return "it has no enrolled boot record with an image; see muster status"
	}
	if image.Digest == "" || len(b.in.Booters) == 0 {
		return ""
	}
	reason := "no booter is running; see muster boot booter ls"
	for _, booter := range b.in.Booters {
		if !booter.Running {
			continue
		}
		if booter.Offline {
			return "booter " + booter.Name + " is offline; see muster boot booter ls, and repair or stop it"
		}
		if reason = ""; slices.Contains(booter.Staged, image.Digest) {
			continue
		}
		if i := slices.IndexFunc(booter.Errors, func(e string) bool { return strings.Contains(e, image.Digest) }); i >= 0 {
			return "booter " + booter.Name + ": " + booter.Errors[i]
		}
		return "booter " + booter.Name + " has not staged image " + image.Name + " yet"
	}
	return reason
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
			if !pl.Gone() && !n.isServing(at) && pl.Unverified == nil && (!pl.Suspended || n.in.Policy != api.PolicyQuiesce) {
				entry.AlreadyDown = append(entry.AlreadyDown, pl.ID)
			}
		}
	}
	entry.BootID, entry.Reboots = boot.ID, boot.Completed
	if b.setStep(entry, api.RebootDraining, ""); b.r.Patches(*entry) {
		b.instruct(entry, api.PatchInstall)
	}
}

// recordProgress records the rollout's progress, and completes or stalls it.
func (b *reboot) recordProgress() {
	r, left := b.r, 0
	r.Updated, r.Verified, r.Deferred = 0, 0, nil
	for i := range r.Nodes {
		switch entry := &r.Nodes[i]; {
		case entry.Step == api.RebootDone || entry.Step == api.RebootUnchanged:
			r.Updated, r.Verified = r.Updated+1, r.Verified+1
		case entry.Step == api.RebootPending && entry.Reason != "":
			r.Deferred = append(r.Deferred, entry.ID)
			b.obstacle = cmp.Or(b.obstacle, "node "+entry.Title+" is deferred: "+entry.Reason)
		case entry.Step == api.RebootPending || entry.Step == api.RebootPreparing || entry.Step == api.RebootDraining:
			left++
		case entry.Step == api.RebootFailed && b.isUnprepared(entry) && !r.Forced:
			left++
		case entry.Step != api.RebootSkipped:
			if r.Updated++; entry.Step != api.RebootFailed || !r.Forced {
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
		var about subject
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
