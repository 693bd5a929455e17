package agent

import (
	"errors"
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func declareTask(kind resource.TaskKind, request int64) *resource.Declaration {
	task := resource.Task{TaskID: resource.TaskID{Kind: kind, Request: request}, Command: []string{"run"}}
	return &resource.Declaration{Generation: request, Commands: []resource.PlacementCommands{{ID: "p", Tasks: []resource.Task{task}}}}
}

// The agent keeps a timer for its tasks only while one of them can become due.
func TestTasksArePendingOnlyWhileTheyCanRun(t *testing.T) {
	for kind, repeats := range map[resource.TaskKind]bool{resource.TaskEvacuate: true, resource.TaskCancel: false} {
		var tasks TaskTracker
		check := func(when string, want bool) {
			t.Helper()
			if got := tasks.HasPending(); got != want {
				t.Errorf("%s, %s: pending is %v, want %v", kind, when, got, want)
			}
		}
		tasks.Applied(declareTask(kind, 1), triggerDeclaration, 0)
		check("after the apply", true)
		tasks.Polled(api.LinkResponse{}, errors.New("no route"))
		check("without the control plane", false)
		tasks.Polled(api.LinkResponse{Generation: 1}, nil)
		check("after reconnecting", true)
		tasks.Finish(tasks.Start(0)[0], TaskOutcome{OK: true}, 0)
		check("after a success", repeats)
	}
}

func TestEvacuationResultAges(t *testing.T) {
	var tasks TaskTracker
	tasks.Applied(declareTask(resource.TaskEvacuate, 1), triggerDeclaration, 0)
	run := func(now time.Duration, o TaskOutcome) api.TaskResult {
		t.Helper()
		due := tasks.Start(now)
		if len(due) != 1 || len(tasks.Start(now)) > 0 {
			t.Fatalf("%d tasks are due at %v, or one runs twice", len(due), now)
		}
		tasks.Finish(due[0], o, now)
		return tasks.Results(now)[0]
	}
	for _, c := range []struct {
		at      time.Duration
		output  string
		stalled bool
	}{{0, "9 left", false}, {api.StallTime, "8 left", false}, {2*api.StallTime - 10*time.Second, "8 left", false}, {2 * api.StallTime, "8 left", true}} {
		if r := run(c.at, TaskOutcome{Output: c.output}); r.OK || r.Stalled != c.stalled {
			t.Errorf("at %v: %+v", c.at, r)
		}
	}
	if r := run(time.Hour, TaskOutcome{OK: true}); !r.OK || r.Stalled || tasks.Results(time.Hour + 16*time.Second)[0].OK {
		t.Errorf("a yes is reported as %+v, or never expires", r)
	}
	if tasks.Applied(declareTask(resource.TaskEvacuate, 2), triggerDeclaration, time.Hour); len(tasks.Results(time.Hour)) > 0 {
		t.Error("a yes answers a later request")
	}
}

func TestCancelWaitsForTheEvacuationAndRunsOnce(t *testing.T) {
	var tasks TaskTracker
	tasks.Applied(declareTask(resource.TaskEvacuate, 1), triggerDeclaration, 0)
	evacuate := tasks.Start(0)
	if withdrawn := tasks.Applied(declareTask(resource.TaskCancel, 2), triggerDeclaration, 0); !slices.Equal(withdrawn, evacuate) || len(tasks.Start(0)) > 0 {
		t.Fatal("the evacuation was not withdrawn, or the cancel overlaps with it")
	}
	tasks.Finish(evacuate[0], TaskOutcome{OK: true}, 0)
	tasks.Finish(tasks.Start(0)[0], TaskOutcome{OK: true}, 0)
	if r := tasks.Results(time.Hour); len(tasks.Start(time.Hour)) > 0 || len(r) != 1 || r[0].Kind != resource.TaskCancel || !r[0].OK {
		t.Errorf("the cancel runs again, or its result is %+v", r)
	}
}

func TestTasksNeedTheNewestDeclaration(t *testing.T) {
	var tasks TaskTracker
	tasks.Applied(declareTask(resource.TaskForget, 1), triggerStart, 0)
	for _, step := range []func(){
		func() {},
		func() { tasks.Polled(api.LinkResponse{}, errors.New("timeout")) },
		func() { tasks.Polled(api.LinkResponse{Generation: 2}, nil) },
		func() { tasks.Polled(api.LinkResponse{NextSeconds: 1}, nil) }, // from a replica that is stopping
	} {
		if step(); len(tasks.Start(0)) > 0 {
			t.Fatal("a task runs although it may have been withdrawn")
		}
	}
	if tasks.Polled(api.LinkResponse{Generation: 1}, nil); len(tasks.Start(0)) != 1 {
		t.Error("the task does not run after a poll")
	}
}

// A stop needs a yes from several commands at once, and for as long as it takes to leave DNS.
func TestSlowCommandKeepsItsYesBetweenRuns(t *testing.T) {
	const takes = 25 * time.Second
	var tasks TaskTracker
	tasks.Applied(declareTask(resource.TaskEvacuate, 1), triggerDeclaration, 0)
	tasks.Finish(tasks.Start(0)[0], TaskOutcome{OK: true}, takes)
	tasks.Start(takes + taskInterval)
	if r := tasks.Results(takes + taskInterval + takes)[0]; !r.OK {
		t.Errorf("the yes has expired before the next run could end: %+v", r)
	}
	if tasks.Results(2*takes + 16*time.Second)[0].OK {
		t.Error("the yes outlasts a run that hangs")
	}
}

func TestRunTimeCountsTowardTheInterval(t *testing.T) {
	for takes, next := range map[time.Duration]time.Duration{0: 5 * time.Second, 3 * time.Second: 5 * time.Second, 8 * time.Second: 9 * time.Second} {
		var tasks TaskTracker
		tasks.Applied(declareTask(resource.TaskEvacuate, 1), triggerDeclaration, 0)
		tasks.Finish(tasks.Start(0)[0], TaskOutcome{}, takes)
		if len(tasks.Start(next-time.Millisecond)) > 0 || len(tasks.Start(next)) != 1 {
			t.Errorf("a command that takes %v does not run again at %v", takes, next)
		}
	}
}
