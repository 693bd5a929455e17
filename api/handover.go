package api

import (
	"time"

	"muster.internal/api/resource"
)

// An Evacuation records that a placement is copying its data elsewhere before it is removed. If the
// removal is called off, the record stays, with Canceled set, until the module's cancel command has
// succeeded.
type Evacuation struct {
	StartedAt time.Time `json:"started_at"` // when the evacuation began, or when it was canceled
	// Request identifies the request to run the module's evacuate or cancel command. It is the
	// generation of the node's declaration that first contained the request (see resource.TaskID), or
	// 0 until the planner can ask the agent.
	Request  int64 `json:"request,omitempty"`
	Canceled bool  `json:"canceled,omitempty"`
	// Outdated means that the situation has changed since the request, for example because another
	// placement of the module has gone. The evacuate command keeps running, but its result does not
	// count, and the planner makes a new request.
	Outdated bool `json:"outdated,omitempty"`
}

// A StopCheck records that the planner has asked a placement's agent to run the module's ok_to_stop
// command.
type StopCheck struct {
	AskedAt time.Time `json:"asked_at"`
	Request int64     `json:"request"`
	// Together lists the IDs of the placements that would stop together, including this one.
	Together []string `json:"together"`
	// Leaving is set if those placements would be removed from their nodes, rather than paused or
	// restarted.
	Leaving bool `json:"leaving,omitempty"`
}

// A Forget records that a placement has ended, and that the module's forget command, which tells the
// remaining placements so, has yet to succeed. The ended placement stays in the blueprint until the
// command succeeds, so that its name is not reused.
type Forget struct {
	EndedAt time.Time `json:"ended_at"`
	// Hostname and Address are those that the placement's node had when the placement ended.
	Hostname string `json:"hostname,omitempty"`
	Address  string `json:"address,omitempty"`
	// Survivor is the ID of a remaining placement of the module, on whose node the forget command
	// runs. It is empty if none remains. Attempts counts the survivors that were asked to run it.
	Survivor string    `json:"survivor,omitempty"`
	Request  int64     `json:"request,omitempty"`
	AskedAt  time.Time `json:"asked_at,omitzero"`
	Attempts int       `json:"attempts,omitempty"`
}

// A TaskResult is the latest result of a module command that an agent was asked to run (a
// resource.Task), such as evacuate or ok_to_stop.
type TaskResult struct {
	resource.TaskID
	// OK is true if the command succeeded. The agent keeps repeating evacuate and ok_to_stop, and
	// clears OK again if a later run fails.
	OK bool `json:"ok"`
	// Output is the last line that the command printed, or else why it failed.
	Output string `json:"output,omitempty"`
	// Stalled is set if the command cannot run, or has failed with the same output for StallTime.
	Stalled bool `json:"stalled,omitempty"`
}

// StallTime is how long a hand-over (a module's evacuate, cancel or forget command) may show no
// progress before it counts as stalled.
const StallTime = 2 * time.Minute

// HandOverStep is what a hand-over is waiting for. A hand-over is the work that a module's commands
// do before and after one of its placements is removed.
type HandOverStep string

const (
	HandOverEvacuating HandOverStep = "evacuating" // the evacuate command has yet to succeed
	HandOverEvacuated  HandOverStep = "evacuated"  // the evacuate command succeeds, and the placement has yet to stop
	HandOverCanceling  HandOverStep = "canceling"  // the cancel command has yet to succeed
	HandOverForgetting HandOverStep = "forgetting" // the forget command has yet to succeed
)

// HandOverSteps lists every step.
var HandOverSteps = []HandOverStep{HandOverEvacuating, HandOverEvacuated, HandOverCanceling, HandOverForgetting}

// A HandOverStatus is the progress of a placement that is being evacuated, or of an ended placement
// for which the module's forget command has yet to succeed.
type HandOverStatus struct {
	Placement string       `json:"placement_id"`
	Name      string       `json:"name"`
	Module    string       `json:"module"`
	Node      string       `json:"node_id"`
	NodeName  string       `json:"node_name"`
	Disk      string       `json:"disk_id,omitempty"`
	Step      HandOverStep `json:"step"`
	Since     time.Time    `json:"since"`
	// Progress is the last line of the command's output, or the reason why there is none.
	Progress string `json:"progress,omitempty"`
	// Stalled means that the command shows no progress, and may need an operator.
	Stalled bool `json:"stalled,omitempty"`
}

// Summary returns the step and its progress, as in "evacuating: 12 objects left".
func (h HandOverStatus) Summary() string {
	text := string(h.Step)
	if h.Stalled {
		text += " (stalled)"
	}
	if h.Progress != "" {
		text += ": " + h.Progress
	}
	return text
}
