package resource

import (
	"fmt"
	"slices"
)

// PlacementCommands holds the module commands that the agent runs for one placement.
type PlacementCommands struct {
	ID       string   `json:"id"` // placement ID
	Name     string   `json:"name"`
	Health   []string `json:"health,omitempty"`   // runs with every health probe
	Warnings []string `json:"warnings,omitempty"` // prints the application's warnings
	Tasks    []Task   `json:"tasks,omitempty"`
}

// TaskKind names the module command that a Task runs.
type TaskKind string

const (
	TaskOKToStop TaskKind = "ok_to_stop"
	TaskEvacuate TaskKind = "evacuate"
	TaskCancel   TaskKind = "cancel"
	TaskForget   TaskKind = "forget"
)

// A TaskID identifies a task within one placement.
type TaskID struct {
	Kind TaskKind `json:"kind"`
	// Request is the generation of the first declaration that listed the task. The agent reports it
	// with the task's result, so that the result of an earlier task of the same kind cannot be
	// mistaken for the result of this one.
	Request int64  `json:"request"`
	Gone    string `json:"gone,omitempty"` // for TaskForget, the ID of the placement that is permanently gone
}

// A Task is a module command that the agent repeats for as long as the node's declaration lists the task.
type Task struct {
	TaskID
	Command     []string `json:"command"`
	Environment []string `json:"environment,omitempty"` // NAME=VALUE
}

// Env returns the environment variables that all commands of the placement get.
func (c *PlacementCommands) Env() []string {
	return []string{"MUSTER_PLACEMENT_ID=" + c.ID, "MUSTER_PLACEMENT_NAME=" + c.Name}
}

func (d *Declaration) checkCommands(report reportFunc) {
	if len(d.Commands) > MaxChecks {
		report("commands", "more than %d entries", MaxChecks)
	}
	seen := map[string]bool{}
	for i, c := range d.Commands {
		field := fmt.Sprintf("commands[%d]", i)
		if !isPlacementID(c.ID) || seen[c.ID] {
			report(field+".id", "must be a unique placement ID of at most 64 bytes")
		}
		seen[c.ID] = true
		if slices.ContainsFunc(c.Tasks, func(t Task) bool { return len(t.Command) == 0 }) {
			report(field+".tasks", "each needs a command")
		}
	}
}
