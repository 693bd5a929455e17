package sim

import (
	"fmt"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// DrainTime is how long a simulated drain takes.
const DrainTime = 20 * time.Second

// FailingProgram is the module command that never succeeds on a simulated node, so that users can
// try a stall or a refusal.
const FailingProgram = "/bin/false"

// RunTasks runs the module commands that are due, and reports whether there were any.
func (l *Session) RunTasks() (ran bool) {
	now := l.Moment()
	for _, task := range l.Tasks.Start(now.Up) {
		l.Tasks.Finish(task, l.node.runTask(task, now.Wall), now.Up)
		ran = true
	}
	return ran
}

// runTask simulates a module command. Only a drain takes time.
func (n *Node) runTask(t *agent.Task, now time.Time) agent.TaskOutcome {
	o := runCommand(t.Command)
	switch {
	case !o.OK:
	case t.Kind == resource.TaskCancel:
		delete(n.drains, t.Placement)
	case t.Kind == resource.TaskDrain:
		if n.drains == nil {
			n.drains = map[string]time.Time{}
		}
		if n.drains[t.Placement].IsZero() {
			n.drains[t.Placement] = now
		}
		done := min(100*now.Sub(n.drains[t.Placement])/DrainTime, 100)
		o = agent.TaskOutcome{OK: done == 100, Output: fmt.Sprintf("%d%% of the data has moved", done)}
	}
	if n.OnTask != nil {
		n.OnTask(t, o)
	}
	return o
}

func runCommand(command []string) agent.TaskOutcome {
	if len(command) > 0 && (command[0] == FailingProgram || command[0] == "false") {
		return agent.TaskOutcome{Output: "exit status 1"}
	}
	return agent.TaskOutcome{OK: true}
}
