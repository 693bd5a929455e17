package api

import (
	"time"

	"muster.internal/api/resource"
)

// An Evacuation records that a placement is leaving for good, or was until recently.
type Evacuation struct {
	StartedAt time.Time `json:"started_at"` // of the evacuation, or of its cancellation
	// Request is the resource.TaskID.Request of the module's evacuate or cancel command. It is 0
	// until the agent can be asked.
	Request  int64 `json:"request,omitempty"`
	Canceled bool  `json:"canceled,omitempty"`
	// Outdated means that another placement of the module has gone since the request. The
	// command keeps running, but its result does not count.
	Outdated bool `json:"outdated,omitempty"`
}

// A StopCheck records that a placement's agent runs the module's ok_to_stop command.
type StopCheck struct {
	AskedAt time.Time `json:"asked_at"`
	Request int64     `json:"request"`
	// Together lists the IDs of the placements that would stop together, including this one.
	Together []string `json:"together"`
	// Leaving is set if they would leave the node for good, and not pause or restart.
	Leaving bool `json:"leaving,omitempty"`
}

// A Forget records that the module's forget command has yet to succeed for a placement that
// has ended. The placement stays in the blueprint until then, so its name is not reused.
type Forget struct {
	EndedAt time.Time `json:"ended_at"`
	// Hostname and Address are those of the placement's node at that time.
	Hostname string `json:"hostname,omitempty"`
	Address  string `json:"address,omitempty"`
	// Survivor is the ID of the placement beside which the command runs, if there is one.
	// Attempts counts the survivors that were asked.
	Survivor string    `json:"survivor,omitempty"`
	Request  int64     `json:"request,omitempty"`
	AskedAt  time.Time `json:"asked_at,omitzero"`
	Attempts int       `json:"attempts,omitempty"`
}

// A TaskResult is the latest result of a resource.Task.
type TaskResult struct {
	resource.TaskID
	// OK is true if the command succeeded. For evacuate and ok_to_stop, the agent withdraws it
	// unless the command keeps succeeding.
	OK bool `json:"ok"`
	// Output is the last line that the command printed, or else why it failed.
	Output string `json:"output,omitempty"`
	// Stalled is set if the command cannot run, or has failed with the same output for StallTime.
	Stalled bool `json:"stalled,omitempty"`
}

// StallTime is how long a hand-over may show no progress before it counts as stalled.
const StallTime = 2 * time.Minute

// HandOverStep is what a hand-over is waiting for.
type HandOverStep string

const (
	HandOverEvacuating HandOverStep = "evacuating" // the evacuate command has yet to succeed
	HandOverEvacuated  HandOverStep = "evacuated"  // it succeeds, and the placement has yet to stop
	HandOverCanceling  HandOverStep = "canceling"  // the cancel command has yet to succeed
	HandOverForgetting HandOverStep = "forgetting" // the forget command has yet to succeed
)

// HandOverSteps lists every step.
var HandOverSteps = []HandOverStep{HandOverEvacuating, HandOverEvacuated, HandOverCanceling, HandOverForgetting}

// A HandOverStatus is the progress of a placement that is leaving, or that has gone and is not
// forgotten yet.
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
	// Stalled means that it shows no progress, and may need an operator.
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
