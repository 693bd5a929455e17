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
	// taskInterval is the least time between the starts of two runs of a task.
	taskInterval = 5 * time.Second
	// minTaskPause is the least time between the end of one run and the start of the next. It is
	// short, because the answer of a slow command is already old when the command ends.
	minTaskPause = time.Second
	// maxAnswerAge is how long the success of a module's evacuate or ok_to_stop command stays valid.
	// The duration of the run is added, so that the success lasts until the next run can finish. A
	// placement may stop only while the successes of several commands are valid at once, and they must
	// stay valid while the placement is removed from DNS.
	maxAnswerAge = 15 * time.Second
)

// A Task is a module command that the agent repeats for one placement. Its times count from the
// machine's boot.
type Task struct {
	resource.Task // with the placement's environment variables added
	Placement     string

	result    api.TaskResult
	ran       bool          // at least one run has ended
	startedAt time.Duration // when the latest run started
	endedAt   time.Duration // when a run last ended
	expiresAt time.Duration // when a success of evacuate or ok_to_stop stops being valid
	changedAt time.Duration // when the command last succeeded or its output changed
}

// Timeout returns how long one run may take.
func (t *Task) Timeout() time.Duration {
	if t.Kind == resource.TaskOKToStop {
		return 30 * time.Second
	}
	return time.Minute
}

// isQuestion reports whether the task asks if its placement may stop. The answer can change, so the
// success of such a task expires, and the task is repeated. Any other task is done once it has succeeded.
func (t *Task) isQuestion() bool {
	return t.Kind == resource.TaskEvacuate || t.Kind == resource.TaskOKToStop
}

// isDone reports whether the task has succeeded and need not run again.
func (t *Task) isDone() bool { return t.result.OK && !t.isQuestion() }

// isDue reports whether it is time for the task's next run.
func (t *Task) isDue(now time.Duration) bool {
	if !t.ran {
		return true
	}
	return !t.isDone() && now-t.startedAt >= taskInterval && now-t.endedAt >= minTaskPause
}

func (t *Task) equals(o *Task) bool {
	sameTask := t.Placement == o.Placement && t.TaskID == o.TaskID
	return sameTask && slices.Equal(t.Command, o.Command) && slices.Equal(t.Environment, o.Environment)
}

// excludes reports whether two tasks must not run at the same time. Within one placement, that applies
// to tasks of the same kind, and to an evacuation and its cancellation: if those overlapped, the
// evacuation could finish last and undo the cancellation.
func (t *Task) excludes(o *Task) bool {
	if t.Placement != o.Placement || t.Gone != o.Gone {
		return false
	}
	isEvacuation := func(k resource.TaskKind) bool { return k == resource.TaskEvacuate || k == resource.TaskCancel }
	return t.Kind == o.Kind || (isEvacuation(t.Kind) && isEvacuation(o.Kind))
}

// A TaskOutcome is the result of running a task once.
type TaskOutcome struct {
	OK     bool
	Output string // one sanitized line of the command's output
	// Broken means that the command gave no answer: it could not start, or it timed out.
	Broken bool
}

// A TaskTracker decides when to run the tasks of a declaration, and keeps their results. It keeps
// nothing across a restart, because every command may be repeated. The zero value has no tasks.
type TaskTracker struct {
	generation int64
	current    bool // the control plane has confirmed that it has no newer declaration
	tasks      []*Task
	running    []*Task // includes tasks that are no longer declared, until they finish
}

// Applied switches to the tasks of the applied declaration d. A task that is unchanged keeps its result.
// It returns the running tasks that d no longer has, which the caller should cancel.
func (t *TaskTracker) Applied(d *resource.Declaration, trigger string, now time.Duration) (withdrawn []*Task) {
	previous := t.tasks
	t.tasks, t.generation = nil, d.Generation
	t.current = t.current || trigger == triggerDeclaration
	for _, c := range d.Commands {
		for _, declared := range c.Tasks {
			declared.Environment = append(c.Env(), declared.Environment...)
			task := &Task{Task: declared, Placement: c.ID, changedAt: now}
			if i := slices.IndexFunc(previous, task.equals); i >= 0 {
				task = previous[i]
			}
			t.tasks = append(t.tasks, task)
		}
	}
	return slices.DeleteFunc(slices.Clone(t.running), func(o *Task) bool { return slices.Contains(t.tasks, o) })
}

// Polled records whether a poll of the control plane has shown the applied declaration to be the
// newest. Tasks run only while the applied declaration is known to be the newest. A newer one may have
// canceled an evacuation, or reused the name of a placement that a task is about to remove from its
// cluster.
func (t *TaskTracker) Polled(response api.LinkResponse, err error) {
	// A replica that is overloaded or stopping answers without having read the newest generation, and gives none.
	t.current = err == nil && response.Generation > 0 && response.Generation <= t.generation
}

// Idle reports whether there is no task.
func (t *TaskTracker) Idle() bool { return len(t.tasks) == 0 }

// HasPending reports whether the mere passing of time can make a task due, or make a result expire.
func (t *TaskTracker) HasPending() bool {
	return t.current && slices.ContainsFunc(t.tasks, func(task *Task) bool { return !task.isDone() })
}

// Start returns the tasks that are due. The caller must run each and call Finish.
func (t *TaskTracker) Start(now time.Duration) (due []*Task) {
	for _, task := range t.tasks {
		if t.current && task.isDue(now) && !slices.ContainsFunc(t.running, task.excludes) {
			task.startedAt = now
			t.running = append(t.running, task)
			due = append(due, task)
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
	duration := now - task.startedAt
	task.ran = true
	task.endedAt = now
	task.expiresAt = now + duration + maxAnswerAge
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

// hasResult reports whether there is anything to report about a task. While the declaration is not known
// to be the newest, an unfinished task is suspended and reports nothing. The missing result makes the
// control plane answer the next poll at once, which lets the task resume.
func (t *TaskTracker) hasResult(task *Task) bool {
	if task.isDone() {
		return true
	}
	return t.current && (task.ran || slices.Contains(t.running, task))
}

// currentResult returns the task's last result, or a placeholder if it has none or its success has expired.
func (t *Task) currentResult(now time.Duration) api.TaskResult {
	r := t.result
	expired := r.OK && t.isQuestion() && now > t.expiresAt
	if !t.ran || expired {
		r = api.TaskResult{Output: "the command has not finished yet"}
	}
	r.TaskID = t.TaskID
	return r
}

// JudgeCommand combines p, the result of a placement's health probe, with o, the outcome of its health
// command. It returns p, unless p has passed so far and the target has a health command that has failed.
func (t Target) JudgeCommand(p Probe, o TaskOutcome) Probe {
	if t.Command == nil || !p.Passes() || o.OK {
		return p
	}
	if p.Serving && !p.NoAnswer { // a workload or a disk has failed, which probably explains the command's failure
		return Probe{Reason: p.Reason, Instance: p.Instance}
	}
	return Probe{Reason: "health command: " + o.Output, Instance: p.Instance, NoAnswer: o.Broken}
}
