package agent

import (
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const (
	// HealthCommandTimeout limits a module's health command.
	HealthCommandTimeout = 10 * time.Second
	// taskInterval is the time between the starts of two runs of a task. A slow command is
	// followed by a pause of only minTaskPause, because its answer is already old.
	taskInterval = 5 * time.Second
	minTaskPause = time.Second
	// maxAnswerAge is how long a successful evacuate or ok_to_stop counts, beyond the time that its run
	// took. The next run takes as long, and a stop needs a yes that lasts: from several commands at
	// once, and while the placement leaves DNS.
	maxAnswerAge = 15 * time.Second
)

// A Task is a module command that the agent repeats for one placement.
type Task struct {
	resource.Task // with the placement's environment variables
	Placement     string

	result    api.TaskResult
	ran       bool
	startedAt time.Duration // of the newest run; all times are since boot
	endedAt   time.Duration // of the last run that has ended
	expiresAt time.Duration // when its yes no longer counts
	changedAt time.Duration // when the output last changed
}

// Timeout returns how long one run may take.
func (t *Task) Timeout() time.Duration {
	if t.Kind == resource.TaskOKToStop {
		return 30 * time.Second
	}
	return time.Minute
}

// isQuestion reports whether the task's success describes a state that may end. The other tasks
// are done once they succeed.
func (t *Task) isQuestion() bool {
	return t.Kind == resource.TaskEvacuate || t.Kind == resource.TaskOKToStop
}

func (t *Task) equals(o *Task) bool {
	return t.Placement == o.Placement && t.TaskID == o.TaskID && slices.Equal(t.Command, o.Command) && slices.Equal(t.Environment, o.Environment)
}

// excludes reports whether two tasks must not run at the same time. An evacuation that overlapped with
// its cancellation could have the last word.
func (t *Task) excludes(o *Task) bool {
	undoes := func(k resource.TaskKind) bool { return k == resource.TaskEvacuate || k == resource.TaskCancel }
	return t.Placement == o.Placement && t.Gone == o.Gone && (t.Kind == o.Kind || undoes(t.Kind) && undoes(o.Kind))
}

// A TaskOutcome is the result of running a task once.
type TaskOutcome struct {
	OK     bool
	Output string // a single line that is fit to be shown
	// Broken means that the command gave no answer: it could not start, or it timed out.
	Broken bool
}

// A TaskTracker decides when to run the tasks of a declaration, and keeps their results. It keeps
// nothing across a restart, because every command may be repeated. The zero value has no tasks.
type TaskTracker struct {
	generation int64
	current    bool // the control plane has confirmed that it has no newer declaration
	tasks      []*Task
	running    []*Task // including those that were withdrawn
}

// Applied records that declaration d was applied, and returns the running tasks that it withdraws.
func (t *TaskTracker) Applied(d *resource.Declaration, trigger string, now time.Duration) (withdrawn []*Task) {
	was := t.tasks
	t.tasks, t.generation = nil, d.Generation
	t.current = t.current || trigger == triggerDeclaration
	for _, c := range d.Commands {
		for _, declared := range c.Tasks {
			declared.Environment = append(c.Env(), declared.Environment...)
			task := &Task{Task: declared, Placement: c.ID, changedAt: now}
			if i := slices.IndexFunc(was, task.equals); i >= 0 {
				task = was[i]
			}
			t.tasks = append(t.tasks, task)
		}
	}
	return slices.DeleteFunc(slices.Clone(t.running), func(o *Task) bool { return slices.Contains(t.tasks, o) })
}

// Polled records the outcome of a poll. Tasks run only while the declaration is known to be the
// newest. Otherwise an evacuation may have been canceled, or the name to forget may be in use again.
func (t *TaskTracker) Polled(a api.LinkResponse, err error) {
	t.current = err == nil && a.Generation <= t.generation
}

// Idle reports whether there is no task.
func (t *TaskTracker) Idle() bool { return len(t.tasks) == 0 }

// Start returns the tasks that are due. The caller must run each and call Finish.
func (t *TaskTracker) Start(now time.Duration) (due []*Task) {
	for _, task := range t.tasks {
		waits := task.ran && (now-task.startedAt < taskInterval || now-task.endedAt < minTaskPause || task.result.OK && !task.isQuestion())
		if t.current && !waits && !slices.ContainsFunc(t.running, task.excludes) {
			task.startedAt, t.running, due = now, append(t.running, task), append(due, task)
		}
	}
	return due
}

// Finish records the outcome of a task that Start returned.
func (t *TaskTracker) Finish(task *Task, o TaskOutcome, now time.Duration) {
	t.running = slices.DeleteFunc(t.running, func(other *Task) bool { return other == task })
	if o.OK || o.Output != task.result.Output {
		task.changedAt = now
	}
	task.ran, task.endedAt, task.expiresAt = true, now, now+(now-task.startedAt)+maxAnswerAge
	task.result = api.TaskResult{OK: o.OK, Output: o.Output, Stalled: o.Broken || now-task.changedAt >= api.StallTime}
}

// Annotate adds the results of the tasks to the health of their placements.
func (t *TaskTracker) Annotate(all []api.PlacementHealth, now time.Duration) []api.PlacementHealth {
	for i := range all {
		for _, task := range t.tasks {
			if task.Placement == all[i].ID && t.hasResult(task) {
				all[i].Tasks = append(all[i].Tasks, task.currentResult(now))
			}
		}
	}
	return all
}

// Results returns the current result of every task that has started.
func (t *TaskTracker) Results(now time.Duration) (all []api.TaskResult) {
	for _, task := range t.tasks {
		if t.hasResult(task) {
			all = append(all, task.currentResult(now))
		}
	}
	return all
}

// hasResult reports whether there is anything to report about a task. A suspended one has no
// result, which makes the control plane end the next poll at once.
func (t *TaskTracker) hasResult(task *Task) bool {
	return t.current && (task.ran || slices.Contains(t.running, task)) || task.result.OK && !task.isQuestion()
}

func (t *Task) currentResult(now time.Duration) api.TaskResult {
	r := t.result
	if !t.ran || r.OK && t.isQuestion() && now > t.expiresAt {
		r = api.TaskResult{Output: "the command has not finished yet"}
	}
	r.TaskID = t.TaskID
	return r
}

// JudgeCommand returns the result p of Judge, made unhealthy if the target's health command failed.
func (t Target) JudgeCommand(p Probe, o TaskOutcome) Probe {
	if t.Command != nil && p.Healthy && !o.OK {
		return Probe{Reason: "health command: " + o.Output, Instance: p.Instance, NoAnswer: o.Broken}
	}
	return p
}
