package api

import (
	"context"
	"slices"
	"time"
)

// BurnInService tests the memory and disks of machines under load. It keeps each machine's newest burn-in.
type BurnInService interface {
	// StartBurnIn starts a burn-in of a machine that awaits setup, or whose node is drained. If a
	// burn-in of the requested duration is already pending or running on the machine, StartBurnIn
	// returns that burn-in.
	StartBurnIn(ctx context.Context, serverUUID string, r BurnInRequest) (BurnIn, error)
	// CancelBurnIn cancels a machine's burn-in. It changes nothing if the burn-in has already
	// ended.
	CancelBurnIn(ctx context.Context, serverUUID string) (BurnIn, error)
	// BurnIn returns a machine's newest burn-in.
	BurnIn(ctx context.Context, serverUUID string) (BurnIn, error)
	// BurnIns returns one page of the machines' newest burn-ins, newest first.
	BurnIns(ctx context.Context, f BurnInFilter) (Page[BurnIn], error)
}

// The operations of BurnInService.
var (
	OpStartBurnIn = &Operation{
		Route: "POST /v1/burn-ins/{uuid}", Actions: []Action{ActNodeMaintain}, DryRun: true,
		ID: "start-burn-in", Summary: "Test the memory and disks of a machine that awaits setup or is drained",
		Limited: LimitedToMachine,
	}
	OpCancelBurnIn = &Operation{
		Route: "POST /v1/burn-ins/{uuid}/cancel", Actions: []Action{ActNodeMaintain}, DryRun: true,
		ID: "cancel-burn-in", Summary: "Cancel a machine's burn-in",
		Limited: LimitedToMachine,
	}
	OpBurnIn = &Operation{
		Route: "GET /v1/burn-ins/{uuid}", Actions: []Action{ActMachineRead},
		ID: "get-burn-in", Summary: "Get a machine's newest burn-in",
		Limited: LimitedToMachine,
	}
	OpBurnIns = &Operation{
		Route: "GET /v1/burn-ins", Actions: []Action{ActMachineRead},
		ID: "list-burn-ins", Summary: "List the newest burn-in of each machine",
		Limited: LimitedFiltered,
	}
)

// A BurnInState is the state of a BurnIn or of a BurnInCheck.
type BurnInState string

const (
	BurnInPending    BurnInState = "pending" // the machine has not reported yet
	BurnInRunning    BurnInState = "running"
	BurnInPassed     BurnInState = "passed"
	BurnInFailed     BurnInState = "failed"     // a test found a fault
	BurnInIncomplete BurnInState = "incomplete" // a test could not run, or was cut short
	BurnInCanceled   BurnInState = "canceled"
	// BurnInSkipped is a state of a BurnInCheck only. It marks a disk that was not tested because it
	// is not part of the machine.
	BurnInSkipped BurnInState = "skipped"
)

// BurnInStates lists every state of a BurnIn.
var BurnInStates = []BurnInState{
	BurnInPending, BurnInRunning, BurnInPassed, BurnInFailed, BurnInIncomplete, BurnInCanceled,
}

// IsOpen reports whether the burn-in or check is pending or running.
func (s BurnInState) IsOpen() bool { return s == BurnInPending || s == BurnInRunning }

// The default and the longest duration of a burn-in.
const (
	DefaultBurnInDuration = time.Hour
	MaxBurnInDuration     = 14 * 24 * time.Hour
)

// BurnInSilence is how long the machine and the control plane may be out of contact during a burn-in.
// After that, the machine stops the tests and the control plane marks the burn-in as incomplete.
const BurnInSilence = 15 * time.Minute

// CheckBurnInSeconds returns a CodeInvalid problem unless seconds is from 0 to MaxBurnInDuration.
// The argument field names the request's field that the problem blames.
func CheckBurnInSeconds(field string, seconds int) error {
	if seconds < 0 || seconds > int(MaxBurnInDuration/time.Second) {
		return Invalid(field, "a burn-in may last from 1 second to %d days", MaxBurnInDuration/(24*time.Hour))
	}
	return nil
}

// A BurnInRequest starts a burn-in.
type BurnInRequest struct {
	// Seconds is the duration of the burn-in. 0 means BootPolicy.BurnInSeconds or, if that is 0
	// too, DefaultBurnInDuration.
	Seconds int `json:"duration_seconds,omitempty"`
}

// A BurnInOrder tells a machine to run a burn-in. The zero value tells the machine to stop its
// burn-in.
type BurnInOrder struct {
	ID      string `json:"burn_in_id"`
	Seconds int    `json:"duration_seconds"` // duration of each check; all checks run at the same time
}

// Duration returns how long each check must run.
func (o BurnInOrder) Duration() time.Duration { return time.Duration(o.Seconds) * time.Second }

// ReportInterval returns how often the machine reports its progress: every hundredth of the
// duration, but at most twice a second and at least every 30 seconds.
func (o BurnInOrder) ReportInterval() time.Duration {
	return min(max(o.Duration()/100, 500*time.Millisecond), 30*time.Second)
}

// A BurnIn is one test of a machine under load. The texts of its checks come from the machine, and are untrusted.
type BurnIn struct {
	BurnInOrder
	ServerUUID string `json:"server_uuid"`
	NodeID     string `json:"node_id,omitempty"` // empty if the machine was awaiting setup
	// Name is the machine's present hostname, or else its serial number or UUID.
	Name        string      `json:"name"`
	Model       string      `json:"model,omitempty"` // vendor and product; if empty, speeds are not compared with other machines
	State       BurnInState `json:"state"`
	RequestedBy string      `json:"requested_by"`
	RequestedAt time.Time   `json:"requested_at"`
	// Deadline is when the burn-in ends as BurnInIncomplete unless the machine reports before then.
	// It is nil once the burn-in has ended.
	Deadline *time.Time    `json:"deadline,omitempty"`
	EndedAt  *time.Time    `json:"ended_at,omitempty"`
	Percent  int           `json:"percent"`
	Checks   []BurnInCheck `json:"checks,omitempty"`
	Problem  string        `json:"problem,omitempty"` // why the burn-in did not pass
}

// IsSlow reports whether any part of the machine is much slower than the same part in other
// machines of its model.
func (b BurnIn) IsSlow() bool {
	return slices.ContainsFunc(b.Checks, func(c BurnInCheck) bool { return c.Slow })
}

// BurnInMemory is the value of BurnInCheck.Part for the test of a machine's memory and processors.
const BurnInMemory = "memory"

// MaxBurnInChecks limits the checks of one burn-in.
const MaxBurnInChecks = 256

// A BurnInCheck is the test of one part of a machine.
type BurnInCheck struct {
	// Part is BurnInMemory, or "disk/" followed by a name of the disk. That name is the disk's
	// serial number, WWN or path: the first of these that is unique among the machine's disks.
	Part string `json:"part"`
	// Kind is equal for parts that should be equally fast: a disk's model, or the number of processors.
	Kind    string      `json:"kind,omitempty"`
	State   BurnInState `json:"state"`
	Problem string      `json:"problem,omitempty"`
	// Bytes is how many bytes of the part were tested, and Size is how many bytes the part has.
	Bytes int64 `json:"bytes,omitempty"`
	Size  int64 `json:"size,omitempty"`
	// Seconds is the running time that the test program reported. Speed is in bytes per second.
	Seconds float64 `json:"seconds,omitempty"`
	Speed   int64   `json:"speed,omitempty"`
	// PeerSpeed is the median Speed of this kind of part in other machines of the model, or 0 while
	// too few of them have been tested. Slow is set if Speed is far below PeerSpeed. The control
	// plane sets both fields.
	PeerSpeed int64 `json:"peer_speed,omitempty"`
	Slow      bool  `json:"slow,omitempty"`
}

// A BurnInFilter selects burn-ins.
type BurnInFilter struct {
	Paging
	State BurnInState `query:"state" enum:"pending,running,passed,failed,incomplete,canceled" doc:"State"`
}

// A BurnInReport is a machine's complete account of its burn-in so far.
type BurnInReport struct {
	ID string `json:"burn_in_id" maxLength:"64"`
	// Execution is a random ID that the agent picks when it starts the tests. A different value for
	// the same burn-in shows that the agent has restarted.
	Execution string        `json:"execution" maxLength:"64"`
	Percent   int           `json:"percent"`
	Checks    []BurnInCheck `json:"checks,omitempty"`
	Done      bool          `json:"done,omitempty"`
	Problem   string        `json:"problem,omitempty"` // why the tests did not start
}

// A BusTask is an unfinished burn-in, or run of a step, of a machine that awaits setup. The booter relays
// it over the machine's connection to it (the boot bus). Session identifies that connection.
type BusTask struct {
	BurnInOrder
	Session string `json:"session"`
	// Step is set if the order is for an operator's step. ID is then that of the run, and Seconds is 0.
	Step StepOrder `json:"step,omitzero"`
}

// IsStep reports whether the order is for an operator's step instead of a burn-in.
func (b BusTask) IsStep() bool { return b.Step.State != "" }

// ReportInterval returns how often the machine reports its progress.
func (b BusTask) ReportInterval() time.Duration {
	if b.IsStep() {
		return StepReportInterval
	}
	return b.BurnInOrder.ReportInterval()
}

// A BusTaskReport is a report on a BusTask that a booter has fetched from a machine that awaits setup.
// Session identifies the machine's connection to the booter.
type BusTaskReport struct {
	Session string       `json:"session"`
	Report  BurnInReport `json:"report"`
	Step    *StepReport  `json:"step,omitempty"` // takes the place of Report if the order is for a step
}
