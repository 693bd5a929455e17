package sim

import (
	"fmt"
	"path"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// EvacuationTime is how long a simulated evacuation takes.
const EvacuationTime = 20 * time.Second

// FailingProgram is the module command that never succeeds on a simulated node, so that users can
// see what happens when a module's command keeps failing.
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

// runWarnings simulates the commands with which modules report warnings. Of all programs, only echo
// produces output.
func (l *Session) runWarnings() {
	for _, c := range l.warnings.Checks() {
		var lines []string
		if path.Base(c.Command[0]) == "echo" {
			lines = []string{strings.Join(c.Command[1:], " ")}
		}
		c.Record(runCommand(c.Command), lines, l.Moment().Up)
	}
}

// runTask simulates a module command. Only an evacuation takes time.
func (n *Node) runTask(t *agent.Task, now time.Time) agent.TaskOutcome {
	outcome := runCommand(t.Command)
	switch {
	case !outcome.OK: // a failed command has no effect
	case t.Kind == resource.TaskCancel:
		delete(n.evacuations, t.Placement)
	case t.Kind == resource.TaskEvacuate:
		if n.evacuations == nil {
			n.evacuations = map[string]time.Time{}
		}
		if n.evacuations[t.Placement].IsZero() {
			n.evacuations[t.Placement] = now
		}
		percent := min(100*now.Sub(n.evacuations[t.Placement])/EvacuationTime, 100)
		outcome = agent.TaskOutcome{OK: percent == 100, Output: fmt.Sprintf("%d%% of the data has moved", percent)}
	}
	if n.OnTask != nil {
		n.OnTask(t, outcome)
	}
	return outcome
}

// runCommand simulates a command, which succeeds unless its program is "false" or "/bin/false".
func runCommand(command []string) agent.TaskOutcome {
	if len(command) > 0 && (command[0] == FailingProgram || command[0] == "false") {
		return agent.TaskOutcome{Output: "exit status 1"}
	}
	return agent.TaskOutcome{OK: true}
}
