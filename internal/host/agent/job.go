package agent

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"muster.internal/api/resource"
)

// An apply is a series of steps, each of which concerns one resource. It runs in turns, and the main loop
// talks to the control plane between them. A step that is still waiting for a driver when its turn ends
// becomes a job: the driver's call goes on, and the step is suspended until a later turn resumes it. Steps
// run only within turns and one at a time, so the ledger has one writer.
//
// A job that is no longer wanted is withdrawn. Its call is canceled, and its step is never resumed. That
// leaves the ledger as a kill of the agent would, from which every apply recovers. No other step touches
// the resource until the call has ended, so a workload never counts as stopped while a start is pending.

// TriggerJob means that a job's call has ended. An apply with this trigger is the next turn of the
// unfinished apply, and reports that apply's trigger.
const TriggerJob = "job"

const (
	// turnPatience is how long a turn waits for the drivers. Once that is used up, each further part of
	// the declaration gets partPatience, so that its quick changes do not become jobs.
	turnPatience = 3 * time.Second
	partPatience = 250 * time.Millisecond
	// closePatience is how long Jobs.Close waits for a canceled call.
	closePatience = 5 * time.Second
)

// Uninterruptible lists the kinds of resource whose changes cannot be canceled, and are harmed by a reboot.
var Uninterruptible = []resource.Kind{resource.KindPackage, resource.KindDisk, resource.KindPoolMember, resource.KindFormerMember}

// ErrInProgress means that ApplyShared has not finished, because of a job. A full apply finishes the work.
var ErrInProgress = errors.New("a job is in progress")

// Jobs is what an agent remembers from one turn to the next. Nothing of it needs to survive the process.
// The zero value is ready to use. It is not safe for concurrent use.
type Jobs struct {
	// Workers replaces the Resources that are passed to Apply. If it is nil, no step becomes a job.
	Workers Workers

	running    map[resource.Ref]*job
	unfinished *applier // the apply that TriggerJob continues, or nil
	generation int64    // of the declaration of the latest apply
	// parts has the parts that each resource belongs to, or belonged to when it was last declared.
	parts   map[resource.Ref][]*part
	results map[resource.Ref]result
	// marks has the trigger that last asked for each reaction, since the agent last began to start,
	// restart or reload the workload.
	marks map[dependent]resource.Ref
}

// A stage says what a step does to its resource. An apply runs the stages in this order.
type stage int

const (
	stageRemove stage = iota
	stageClaim
	stageStop
	stageApply
	stageRemoveLast
)

// takesDown reports whether the stage handles dependents before what they depend on.
func (s stage) takesDown() bool { return s == stageRemove || s == stageStop }

// hasLine reports whether the stage's result is the resource's line in the report.
func (s stage) hasLine() bool { return s != stageClaim && s != stageStop }

// A stepID identifies a step of an apply.
type stepID struct {
	stage stage
	ref   resource.Ref
}

// A job is a suspended step.
type job struct {
	stepID
	lane        *lane
	owner       *applier // the apply that began the step
	goal        goal
	since       time.Time
	isWithdrawn bool
}

// describe says what the job is doing, and since when.
func (j *job) describe() string {
	return fmt.Sprintf("%s since %s UTC", j.lane.doing, j.since.UTC().Format(time.DateTime))
}

// withdraw cancels the job's call, unless the driver knows that this would do damage.
func (j *job) withdraw() {
	j.isWithdrawn = true
	j.lane.worker.Cancel()
}

// hasOutdatedBatch reports whether the job may also change a later package that the apply a no longer
// declares in the same way.
func (j *job) hasOutdatedBatch(a *applier) bool {
	if j.stage != stageApply || j.ref.Kind() != resource.KindPackage {
		return false
	}
	return slices.ContainsFunc(j.owner.declaredAfter(j.ref), func(r resource.Resource) bool {
		return r.Package != nil && !isSameResource(&r, a.declared[r.Ref()])
	})
}

// A goal holds everything in a declaration that decides what a step does.
type goal struct {
	resource *resource.Resource // nil if it is not declared
	text     string             // the hash of a rendered template
	restart  int64              // see resource.Workload.Restart
	mayStart bool
	isPaused bool
}

func (g goal) equals(other goal) bool {
	r := other.resource
	other.resource = g.resource
	return g == other && isSameResource(g.resource, r)
}

// isSameResource reports whether x and y, which may be nil, declare the same.
func isSameResource(x, y *resource.Resource) bool {
	if x == y {
		return true
	}
	xText, _ := json.Marshal(x) // a parsed resource can always be encoded
	yText, _ := json.Marshal(y)
	return bytes.Equal(xText, yText)
}

func (a *applier) goalOf(ref resource.Ref) goal {
	r := a.declared[ref]
	g := goal{resource: r, isPaused: a.isPaused()}
	switch {
	case r == nil:
	case r.IsWorkload():
		g.restart = a.lastRestartOf(ref).Restart
		_, g.mayStart = a.exclusivity(r)
	case r.File != nil && r.File.Template != "":
		text, _ := r.File.Text(a.Names) // the step reports the error
		g.text = resource.Hash(text)
	}
	return g
}

// A result is what the last finished step reported about a resource.
type result struct {
	goal       goal
	generation int64
	line       resource.Line
}

// IsDue reports whether the call of a job has ended, so that another turn is due.
func (j *Jobs) IsDue() bool {
	for _, job := range j.running {
		if job.lane.worker.Wait(0) {
			return true
		}
	}
	return false
}

// Changing returns a resource of one of the given kinds that a job is changing, or "".
func (j *Jobs) Changing(kinds ...resource.Kind) resource.Ref {
	for _, ref := range slices.Sorted(maps.Keys(j.running)) {
		if j.running[ref].lane.hasChanged && slices.Contains(kinds, ref.Kind()) {
			return ref
		}
	}
	return ""
}

// Close withdraws all jobs, and waits briefly for their calls to end.
func (j *Jobs) Close() {
	for _, job := range j.running {
		job.withdraw()
	}
	for ref, job := range j.running {
		job.lane.worker.Wait(closePatience / time.Duration(len(j.running)))
		job.lane.abandon()
		delete(j.running, ref)
	}
	j.unfinished = nil
}

// The following methods do nothing if j is nil.

// continued returns the unfinished apply if w asks for its next turn, and otherwise nil.
func (j *Jobs) continued(w Work) *applier {
	if j == nil || j.unfinished == nil || w.Trigger != TriggerJob {
		return nil
	}
	if isPaused := w.Declaration.Pause != nil; isPaused != j.unfinished.isPaused() {
		return nil
	}
	j.unfinished.Declaration.IsPatching = w.Declaration.IsPatching
	return j.unfinished
}

// end notes that a turn of the apply a has ended with err. It withdraws the jobs for which the turn had
// no step, and adds their lines to the report.
func (j *Jobs) end(a *applier, err error) {
	if j == nil {
		return
	}
	for _, ref := range slices.Sorted(maps.Keys(j.running)) {
		if _, hadStep := a.turn.inProgress[ref]; hadStep {
			continue
		}
		if err == nil {
			j.withdraw(ref)
		}
		a.report.Lines = slices.DeleteFunc(a.report.Lines, func(l resource.Line) bool { return l.Ref == ref })
		a.report.Lines = append(a.report.Lines, a.awaitJob(j.running[ref]))
	}
	mayContinue := err == nil && a.report.InProgress()
	if !mayContinue {
		j.unfinished = nil
	}
}

func (j *Jobs) has(ref resource.Ref) bool { return j != nil && j.running[ref] != nil }

func (j *Jobs) withdraw(ref resource.Ref) {
	if j.has(ref) {
		j.running[ref].withdraw()
	}
}

// begin makes a the current apply, and withdraws the jobs that its declaration no longer asks for. An
// expunged machine wants none.
func (j *Jobs) begin(a *applier) {
	if j == nil {
		return
	}
	j.unfinished = a
	a.finished = map[stepID]resource.Line{}
	j.noteParts(a)
	j.generation = a.Declaration.Generation
	if j.results == nil {
		j.results, j.marks = map[resource.Ref]result{}, map[dependent]resource.Ref{}
	}
	maps.DeleteFunc(j.marks, func(d dependent, _ resource.Ref) bool { return j.parts[d.workload] == nil })
	maps.DeleteFunc(j.results, func(ref resource.Ref, _ result) bool { return j.parts[ref] == nil })
	for ref, job := range j.running {
		if a.Trigger == TriggerCutOff || !job.goal.equals(a.goalOf(ref)) || job.hasOutdatedBatch(a) {
			job.withdraw()
		}
	}
}

// noteMark notes that a trigger of a workload is about to change. The current apply begins its work on the
// workload anew, because that work may have read the trigger already.
func (j *Jobs) noteMark(d dependent, trigger resource.Ref) {
	if j == nil || j.marks == nil {
		return // no apply has begun
	}
	j.marks[d] = trigger
	ref := d.workload
	if job := j.running[ref]; job != nil && !job.stage.takesDown() {
		job.withdraw()
	}
	if j.unfinished != nil {
		delete(j.unfinished.finished, stepID{stageApply, ref})
	}
}

// takeMarks forgets the marks of a workload that is about to load its triggers, and reports whether it had any.
func (j *Jobs) takeMarks(workload resource.Ref) (hadAny bool) {
	if j == nil {
		return false
	}
	count := len(j.marks)
	delete(j.marks, dependent{workload, restart})
	delete(j.marks, dependent{workload, reload})
	return len(j.marks) < count
}

// isMarkedByOther reports whether the last trigger to ask for a reaction is none of the given ones.
func (j *Jobs) isMarkedByOther(d dependent, triggers []resource.Ref) bool {
	return j != nil && j.marks[d] != "" && !slices.Contains(triggers, j.marks[d])
}

// step calls do, which is the work of one stage on one resource, unless an earlier turn has done so. If
// the work has not finished or must wait, the returned line has InProgress set. step returns the errors
// of do, which are errors of the ledger.
func (a *applier) step(s stage, ref resource.Ref, do func() (resource.Line, error)) (resource.Line, error) {
	if a.Jobs == nil {
		return do()
	}
	id := stepID{s, ref}
	if line, isFinished := a.finished[id]; isFinished {
		return line, nil
	}
	if line, isBehind := a.turn.inProgress[ref]; isBehind {
		return line, nil // an earlier stage has not finished
	}
	job := a.Jobs.running[ref]
	isBeingApplied := job != nil && !job.isWithdrawn && job.stage == stageApply
	if isBeingApplied && !s.hasLine() {
		return resource.Line{}, nil // the apply that began the job has been through this stage
	}
	obstacle := a.findObstacle(id)
	if job == nil && obstacle != "" && !a.mayRevokeAccess(id) {
		return a.await(id, obstacle), nil
	}

	line, err := a.advance(id, do)
	if err != nil {
		return line, err
	}
	if job := a.Jobs.running[ref]; job != nil {
		return a.awaitJob(job), nil
	}
	if obstacle != "" && isFailedOrUnknown(line.Outcome) {
		// The step has run ahead of its turn, which may be why it failed. It will be repeated.
		delete(a.failures, ref)
		waiting := a.await(id, obstacle)
		waiting.AddReason(line.Reason)
		return waiting, nil
	}
	a.finished[id] = line
	if s.hasLine() {
		a.Jobs.results[ref] = result{a.goalOf(ref), a.Declaration.Generation, line}
	}
	return line, nil
}

// advance resumes the job of a step, or else begins the step. If the step has not finished when advance
// returns, its resource has a job.
func (a *applier) advance(id stepID, do func() (resource.Line, error)) (resource.Line, error) {
	if a.Jobs.Workers == nil {
		return do()
	}
	if job := a.Jobs.running[id.ref]; job != nil {
		if job.stage != id.stage {
			job.withdraw()
		}
		if !job.isWithdrawn {
			return a.resume(job)
		}
		hasEnded, err := a.reap(job)
		if !hasEnded {
			return resource.Line{}, err
		}
	}
	return a.start(id, do)
}

// start begins a step, and makes it a job if it does not finish in time.
func (a *applier) start(id stepID, do func() (resource.Line, error)) (resource.Line, error) {
	since := a.machine.Now()
	if a.lane.run(do, a.deadlineFor(id)) {
		return a.lane.line, a.lane.err
	}
	if a.Jobs.running == nil {
		a.Jobs.running = map[resource.Ref]*job{}
	}
	a.Jobs.running[id.ref] = &job{stepID: id, lane: a.lane, owner: a, goal: a.goalOf(id.ref), since: since}
	a.openLane()
	return resource.Line{}, nil
}

// tryQuickly makes a change outside an apply. It returns ErrInProgress if the resource has a job, or if
// the change becomes one. No step will resume that job, so an apply repeats the change when it has ended.
func (a *applier) tryQuickly(ref resource.Ref, change func() error) error {
	if a.lane == nil {
		return change()
	}
	if a.Jobs.has(ref) {
		return ErrInProgress
	}
	_, err := a.start(stepID{stageApply, ref}, func() (resource.Line, error) { return resource.Line{}, change() })
	if !a.Jobs.has(ref) {
		return err
	}
	a.Jobs.running[ref].isWithdrawn = true
	return ErrInProgress
}

// resume continues a job's step if its call has ended. The step belongs to the apply that began it, which
// may be an earlier one.
func (a *applier) resume(job *job) (resource.Line, error) {
	if !job.lane.worker.Wait(0) {
		return resource.Line{}, nil
	}
	// The step will sync the ledger, so the changes that other steps have recorded must be durable first.
	// The drivers are not used again, because the job has outdated what they have cached.
	if err := a.lane.close(); err != nil {
		return resource.Line{}, err
	}
	job.owner.machine, job.owner.ledger, job.owner.workloadCount = job.lane, a.ledger, a.workloadCount
	isFinished := job.lane.resume(a.deadlineFor(job.stepID))
	a.openLane()
	if !isFinished {
		return resource.Line{}, nil
	}
	delete(a.Jobs.running, job.ref)
	a.turn.hasEndedJob = true
	a.inherit(job.owner, job.ref)
	return job.lane.line, errors.Join(job.lane.err, job.lane.close())
}

// inherit copies what a step of an earlier apply has noted about its resource.
func (a *applier) inherit(from *applier, ref resource.Ref) {
	a.changed[ref] = from.changed[ref]
	a.lacksDisk[ref], a.locked[ref] = from.lacksDisk[ref], from.locked[ref]
	if outcome := from.failures[ref]; outcome != "" {
		a.failures[ref] = outcome
	}
}

// reap forgets a withdrawn job if its call has ended, and reports whether it has.
func (a *applier) reap(job *job) (hasEnded bool, err error) {
	if !job.lane.worker.Wait(0) {
		return false, nil
	}
	delete(a.Jobs.running, job.ref)
	a.turn.hasEndedJob = true
	if err := errors.Join(job.lane.close(), a.lane.close()); err != nil {
		return false, err
	}
	a.openLane()
	return true, nil
}

// openLane gives the apply new drivers.
func (a *applier) openLane() {
	a.lane = &lane{workers: a.Jobs.Workers, declaration: a.Declaration, names: a.Names}
	a.machine = a.lane
}

// deadlineFor returns until when the turn waits for the drivers in the given step.
func (a *applier) deadlineFor(id stepID) time.Time {
	now := a.machine.Now()
	if a.Trigger == TriggerCutOff || a.Trigger == triggerLeave {
		return now.Add(time.Hour) // the machine has left its fleet, so nothing else needs the main loop
	}
	t := &a.turn
	parts := a.Jobs.parts[id.ref]
	isNewShare := !slices.Equal(parts, t.lastParts) || a.mayRevokeAccess(id)
	if least := now.Add(partPatience); isNewShare && t.deadline.Before(least) {
		t.deadline = least
	}
	t.lastParts = parts
	if most := now.Add(turnPatience); t.deadline.After(most) { // the clock has been set back
		t.deadline = most
	}
	return t.deadline
}

// beginTurn prepares a turn of the apply, which uses m unless there are Workers.
func (a *applier) beginTurn(m Resources, ledger Ledger) error {
	a.machine, a.ledger = m, ledger
	if a.Jobs != nil && a.Jobs.Workers != nil {
		a.openLane()
	} else if reader, ok := m.(DeclarationReader); ok {
		reader.Expect(a.Declaration, a.Names)
	}
	a.turn = turn{deadline: a.machine.Now().Add(turnPatience)}
	if a.Jobs == nil {
		return nil
	}
	for _, ref := range slices.Sorted(maps.Keys(a.Jobs.running)) {
		job := a.Jobs.running[ref]
		if !job.isWithdrawn {
			continue
		}
		// A canceled call usually ends at once, and waiting for that saves a turn.
		job.lane.worker.Wait(min(partPatience, a.turn.deadline.Sub(a.machine.Now())))
		if _, err := a.reap(job); err != nil {
			return err
		}
	}
	return nil
}

// beginRound prepares to go through the steps of the apply once more.
func (a *applier) beginRound() {
	a.turn = turn{deadline: a.turn.deadline, lastParts: a.turn.lastParts}
	a.report.Lines, a.workloadCount = slices.Clone(a.removals), 0
}

// endTurn makes the turn's changes and their records durable, and releases its drivers.
func (a *applier) endTurn() error {
	err := a.sync()
	if a.lane != nil {
		err = errors.Join(err, a.lane.close())
	}
	return err
}
