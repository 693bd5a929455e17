package agent

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"muster.internal/api/resource"
)

// This file decides which steps wait for a job, and what the report says about them. A step that has not
// finished holds the later steps of its own part, and whatever depends on its resource or its module.

const reasonPatching = "waiting for the installation of package updates"

// A part is a placement, or the resources that are declared directly on the node.
type part struct {
	id, module string
	dependsOn  []string // the modules that its module names in "after"
}

// unknownParts holds the resources that were undeclared before the agent started. They keep their order.
var unknownParts = []*part{{}}

// A turn holds the state of one turn of an apply.
type turn struct {
	deadline  time.Time // for the current step; see deadlineFor
	lastParts []*part   // of the previous step's resource

	// The remaining fields start anew with each round through the steps.
	hasEndedJob bool
	// inProgress has the line of each resource with a step that has not finished.
	inProgress map[resource.Ref]resource.Line
	// obstacles lists those of them that other steps may have to wait for.
	obstacles []resource.Ref
	// heldParts lists each part of the obstacles once.
	heldParts []heldPart
	byRef     map[resource.Ref]string // for each of the obstacles, the text for the steps that it holds
}

type heldPart struct {
	*part
	reason string
}

// noteParts updates j.parts for the apply a, and sets a.newParts.
func (j *Jobs) noteParts(a *applier) {
	d, former := a.Declaration, j.parts
	j.parts = make(map[resource.Ref][]*part, len(d.Resources))
	isNewWorkload := func(ref resource.Ref) bool {
		o, known := a.ledger.Get(ref)
		return ref.Kind().IsWorkload() && (!known || o.Pending)
	}
	for _, p := range d.Parts {
		listed := &part{id: p.ID, module: p.Module, dependsOn: d.DependsOn[p.Module]}
		for _, ref := range p.Resources {
			j.parts[ref] = append(j.parts[ref], listed)
		}
		if p.Since > j.generation && slices.ContainsFunc(p.Resources, isNewWorkload) {
			a.newParts = append(a.newParts, listed)
		}
	}
	own := []*part{{id: resource.OwnPart}}
	for ref, r := range a.declared {
		if r.IsPoolMembership() {
			j.parts[ref] = []*part{{id: "pool"}}
		} else if j.parts[ref] == nil {
			j.parts[ref] = own
		}
	}
	for _, o := range a.ledger.All() {
		if a.declared[o.Ref] != nil {
			continue
		}
		j.parts[o.Ref] = former[o.Ref]
		if former[o.Ref] == nil {
			j.parts[o.Ref] = unknownParts
		}
	}
}

// findObstacle returns why a step must wait, or "".
func (a *applier) findObstacle(id stepID) string {
	if a.Jobs == nil || a.Trigger == TriggerCutOff {
		return "" // every workload of an expunged machine stops, even out of order
	}
	if reason := a.findPackageObstacle(id); reason != "" {
		return reason
	}
	if len(a.turn.obstacles) == 0 {
		return ""
	}
	if id.stage.takesDown() {
		return a.findUser(id.ref)
	}
	return a.findPrerequisite(id.ref)
}

// findPackageObstacle returns why a step must wait for the package manager, or "". Only one transaction
// can run, and packages read as missing while it replaces them. Its scripts may also start any service
// that the packages contain, so a service that is removed together with a package stays until they have run.
func (a *applier) findPackageObstacle(id stepID) string {
	isPackage := id.ref.Kind() == resource.KindPackage
	if a.Declaration.IsPatching && (isPackage || !id.stage.takesDown()) {
		return reasonPatching // an update may change any resource
	}
	for ref, job := range a.Jobs.running {
		if ref.Kind() != resource.KindPackage || ref == id.ref {
			continue
		}
		if isPackage || a.isRemovedWithPackage(id) {
			return waitingFor(job)
		}
	}
	return ""
}

// isPackageManagerBusy reports whether a patch or a job is using the package manager.
func (a *applier) isPackageManagerBusy() bool {
	return a.findObstacle(stepID{stageRemove, resource.NewRef(resource.KindPackage, "")}) != ""
}

// isRemovedWithPackage reports whether a step removes a service whose part also had a package that is no
// longer declared.
func (a *applier) isRemovedWithPackage(id stepID) bool {
	if id.stage != stageRemove || id.ref.Kind() != resource.KindService {
		return false
	}
	inSamePart := func(p *part) bool {
		return slices.ContainsFunc(a.Jobs.parts[id.ref], func(other *part) bool { return other.id == p.id })
	}
	for ref, parts := range a.Jobs.parts {
		isUndeclaredPackage := ref.Kind() == resource.KindPackage && a.declared[ref] == nil
		if isUndeclaredPackage && slices.ContainsFunc(parts, inSamePart) {
			return true
		}
	}
	return false
}

// findPrerequisite returns why ref cannot be applied yet, or "".
func (a *applier) findPrerequisite(ref resource.Ref) string {
	if job := a.Jobs.running[resource.NetworkRef]; job != nil && job.lane.hasChanged && ref != job.ref {
		return waitingFor(job) // any resource may need the network
	}
	for _, needed := range a.graph.Needs(ref) {
		if reason := a.turn.byRef[needed]; reason != "" {
			return reason
		}
	}
	// A resource that several parts declare is applied as soon as one of them can use it.
	reason := ""
	for _, p := range a.Jobs.parts[ref] {
		i := slices.IndexFunc(a.turn.heldParts, func(h heldPart) bool {
			return h.id == p.id || slices.Contains(p.dependsOn, h.module)
		})
		if i < 0 {
			return ""
		}
		reason = cmp.Or(reason, a.turn.heldParts[i].reason)
	}
	return reason
}

// findUser returns why ref cannot be stopped or removed yet, or "".
func (a *applier) findUser(ref resource.Ref) string {
	for _, user := range a.turn.obstacles {
		if a.mayUse(user, ref) {
			return a.turn.byRef[user]
		}
	}
	for _, h := range a.turn.heldParts {
		isUsed := func(p *part) bool { return p.id == h.id || slices.Contains(h.dependsOn, p.module) }
		if slices.ContainsFunc(a.Jobs.parts[ref], isUsed) {
			return h.reason
		}
	}
	return ""
}

// mayUse reports whether a resource that is being stopped or removed may need the resource ref until then.
func (a *applier) mayUse(user, ref resource.Ref) bool {
	o, _ := a.ledger.Get(user)
	if slices.Contains(o.Needs, ref) {
		return true
	}
	needsRuntime := user.Kind() == resource.KindContainer || user.Kind() == resource.KindVM
	if isRuntime(ref) {
		return needsRuntime
	}
	return ref.Kind() == resource.KindDisk && user.Kind().IsWorkload() // it may have files open there
}

// mayRevokeAccess reports whether a step may take away someone's access to the machine. Such a step is tried
// even if it has an obstacle.
func (a *applier) mayRevokeAccess(id stepID) bool {
	if !id.ref.ControlsLogins() {
		return false
	}
	r := a.declared[id.ref]
	if r == nil {
		return true
	}
	if o, _ := a.ledger.Get(id.ref); o.Pending {
		return false // it is new, so it only grants access
	}
	// A path must not be written beneath a disk that is not mounted yet.
	isAwaited := func(needed resource.Ref) bool { return a.turn.byRef[needed] != "" }
	return r.Path() == "" || !slices.ContainsFunc(a.graph.Requires(id.ref), isAwaited)
}

func waitingFor(j *job) string { return fmt.Sprintf("waiting for %s: %s", j.ref, j.describe()) }

// await returns the line of a step that waits for the given reason. Unless its resource is known to be as
// declared, later steps may then have to wait too.
func (a *applier) await(id stepID, reason string) resource.Line {
	line := a.noteInProgress(id.ref, reason, nil)
	if line.Outcome != resource.OutcomeOK {
		a.addObstacle(id.ref, reason, a.Jobs.parts[id.ref])
	}
	return line
}

// awaitJob returns the line of a resource that has a job, and makes later steps wait for it.
func (a *applier) awaitJob(j *job) resource.Line {
	if last := a.Jobs.results[j.ref]; j.lane.hasChanged && isAsDeclared(last.line.Outcome) {
		delete(a.Jobs.results, j.ref)
	}
	reason := j.describe()
	held := a.Jobs.parts[j.ref]
	if j.stage.takesDown() {
		// A placement that the same change starts may need the ports or the disk that are being freed.
		held = slices.Concat(held, j.owner.newParts)
	}
	line := a.noteInProgress(j.ref, reason, &j.since)
	a.addObstacle(j.ref, waitingFor(j), held)
	return line
}

func (a *applier) addObstacle(ref resource.Ref, reason string, parts []*part) {
	t := &a.turn
	if t.byRef == nil {
		t.byRef = map[resource.Ref]string{}
	}
	t.obstacles, t.byRef[ref] = append(t.obstacles, ref), reason
	for _, p := range parts {
		if !slices.ContainsFunc(t.heldParts, func(h heldPart) bool { return h.id == p.id }) {
			t.heldParts = append(t.heldParts, heldPart{p, reason})
		}
	}
}

// noteInProgress returns the line of a resource whose step has not finished. The result of its last step
// stands while it still holds. A slow read would otherwise make a healthy placement look unapplied, and
// each new attempt would hide a failure.
func (a *applier) noteInProgress(ref resource.Ref, reason string, jobSince *time.Time) resource.Line {
	line := resource.Line{Ref: ref, Outcome: resource.OutcomeUnknown}
	last, hasResult := a.Jobs.results[ref]
	switch {
	case !hasResult || !last.goal.equals(a.goalOf(ref)):
	case isAsDeclared(last.line.Outcome):
		if a.declared[ref] != nil && !a.mayNeedReaction(ref) {
			line.Outcome = resource.OutcomeOK
		}
	case last.generation == a.Declaration.Generation && !last.line.Crashed:
		line = last.line
		line.Action = ""
	}
	line.AddReason(reason)
	line.InProgress, line.JobSince = true, jobSince
	if a.turn.inProgress == nil {
		a.turn.inProgress = map[resource.Ref]resource.Line{}
	}
	a.turn.inProgress[ref] = line
	return line
}

// noteAsDeclared notes that a package was read as declared ahead of its step. That step cannot run during
// a package job, and without a result, as after a boot, it would hold its part until the job ends.
func (a *applier) noteAsDeclared(ref resource.Ref) {
	if a.Jobs == nil {
		return
	}
	o, known := a.ledger.Get(ref)
	if known && !o.Pending && !o.Conflict {
		a.Jobs.results[ref] = result{a.goalOf(ref), a.Declaration.Generation, resource.Line{Ref: ref, Outcome: resource.OutcomeOK}}
	}
}

// mayNeedReaction reports whether ref is a workload that this apply may still have to restart or reload.
func (a *applier) mayNeedReaction(ref resource.Ref) bool {
	r := a.declared[ref]
	if !r.KeepsRunning() {
		return false
	}
	o, _ := a.ledger.Get(ref)
	isAwaited := func(trigger resource.Ref) bool { return a.turn.inProgress[trigger].IsPending() }
	return a.dueReaction(r, o) != noReaction || slices.ContainsFunc(a.graph.Triggers(ref), isAwaited)
}
