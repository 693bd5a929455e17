package api

import (
	"context"
	"regexp"
	"time"
)

// StepService runs an operator's own programs (steps) on machines that await setup. The programs are
// part of the enrollment image, so a request holds only a step's name.
type StepService interface {
	// MachineSteps returns the steps that a machine offers, its disks, and its runs without their output.
	MachineSteps(ctx context.Context, serverUUID string) (MachineSteps, error)
	// StartStep starts a run on a machine that awaits setup. It returns CodeConflict if the machine is
	// busy, if the step does not apply to it, or if r.Digest is not the current MachineSteps.Digest.
	StartStep(ctx context.Context, serverUUID string, r StepRequest) (StepRun, error)
	// CancelStep cancels a machine's pending run. A run that has begun is refused with CodeConflict,
	// unless r.Force is set. CancelStep changes nothing if the newest run has already ended.
	CancelStep(ctx context.Context, serverUUID string, r CancelStepRequest) (StepRun, error)
	// StepLogs returns a machine's runs with their output, newest first.
	StepLogs(ctx context.Context, serverUUID string) ([]StepRun, error)
}

// The operations of StepService. A step can destroy data as a setup does, so it needs the same permission.
var (
	OpMachineSteps = &Operation{
		Route: "GET /v1/steps/{uuid}", Actions: []Action{ActMachineRead},
		ID: "get-machine-steps", Summary: "Get the steps in a machine's enrollment image, and their runs",
	}
	OpStartStep = &Operation{
		Route: "POST /v1/steps/{uuid}", Actions: []Action{ActSetupApprove}, DryRun: true,
		ID: "start-step", Summary: "Run a step on a machine that awaits setup",
	}
	OpCancelStep = &Operation{
		Route: "POST /v1/steps/{uuid}/cancel", Actions: []Action{ActSetupApprove}, DryRun: true,
		ID: "cancel-step", Summary: "Cancel a step that has not begun, or stop waiting for one that has",
	}
	OpStepLogs = &Operation{
		Route: "GET /v1/steps/{uuid}/logs", Actions: []Action{ActLogRead},
		ID: "list-step-logs", Summary: "List the runs of steps on a machine, with their output",
	}
)

// Limits on steps.
const (
	MaxSteps       = 64 // in one image
	MaxStepTimeout = 24 * time.Hour
	// A run keeps the last MaxStepLines lines of output of each boot. A line longer than MaxStepLine
	// bytes is continued on the next.
	MaxStepLines = 200
	MaxStepLine  = 300
)

// StepReportInterval is how often a machine reports on its step.
const StepReportInterval = 2 * time.Second

var stepName = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]{0,63}$`)

// ValidStepName reports whether s is at most 64 lower-case letters, digits, dots, hyphens and
// underscores, and begins with a letter or digit.
func ValidStepName(s string) bool { return stepName.MatchString(s) }

// A Step describes a pair of programs in an enrollment image: one changes the machine, and the other
// checks whether that is already done.
type Step struct {
	Name        string       `json:"name"`
	Description string       `json:"description,omitempty"`
	Hardware    StepHardware `json:"hardware"`
	// TimeoutSeconds is how long a run may take, with its reboot, before it is reported as overdue.
	TimeoutSeconds int  `json:"timeout_seconds"`
	Reboot         bool `json:"reboot,omitempty"` // the change takes effect only after a reboot
	// Applies is set if Hardware matches the machine. Only MachineSteps sets it.
	Applies bool `json:"applies,omitempty"`
}

// Timeout returns TimeoutSeconds as a duration.
func (s Step) Timeout() time.Duration { return time.Duration(s.TimeoutSeconds) * time.Second }

// StepHardware names the machines that a step applies to. Each field that is set must match. A field is
// a pattern as for path.Match, in which * also matches a slash, and which ignores case.
type StepHardware struct {
	Vendor  string `json:"vendor,omitempty"`
	Product string `json:"product,omitempty"`
	// PCI is the vendor:device of any device, such as 1000:005d, or its vendor:device:subvendor:subdevice.
	PCI  string `json:"pci,omitempty"`
	Disk string `json:"disk,omitempty"` // the model of any disk
}

// MachineSteps is what an operator reviews before starting a step. Steps and Disks come from the machine,
// and are untrusted.
type MachineSteps struct {
	ServerUUID string `json:"server_uuid"`
	Serial     string `json:"serial,omitempty"`
	Name       string `json:"name"`  // the machine's hostname, or else its serial number or UUID
	Steps      []Step `json:"steps"` // empty unless the machine awaits setup
	Disks      []Disk `json:"disks,omitempty"`
	// Digest covers Steps, Disks, the machine's present boot and its newest run. It is empty while the
	// disks are not surveyed.
	Digest string    `json:"digest,omitempty"`
	Runs   []StepRun `json:"runs,omitempty"` // newest first
}

// A StepRequest starts a run.
type StepRequest struct {
	Step   string `json:"step" maxLength:"64"`             // the name of the step
	Digest string `json:"digest,omitempty" maxLength:"80"` // the MachineSteps.Digest that the operator reviewed
	// Confirm is the machine's serial number, or its UUID if it has none. It is required if a disk holds data.
	Confirm string `json:"confirm,omitempty"`
}

// A CancelStepRequest cancels a run.
type CancelStepRequest struct {
	// Force stops waiting for a run that has begun. The step's program is not stopped.
	Force bool `json:"force,omitempty"`
}

// A StepRunState is the state of a StepRun.
type StepRunState string

const (
	RunPending     StepRunState = "pending" // the machine has not been permitted to run the step's programs
	RunRunning     StepRunState = "running"
	RunRebooting   StepRunState = "rebooting"
	RunSucceeded   StepRunState = "succeeded"
	RunFailed      StepRunState = "failed"
	RunInterrupted StepRunState = "interrupted" // the outcome is unknown
	RunCanceled    StepRunState = "canceled"    // nothing of the step ran
)

// IsOpen reports whether the run has not ended.
func (s StepRunState) IsOpen() bool { return s == RunPending || s == RunRunning || s == RunRebooting }

// A StepRun is one run of a step on a machine. Detail and Output come from the machine, and are untrusted.
type StepRun struct {
	ID          string       `json:"run_id"`
	ServerUUID  string       `json:"server_uuid"`
	Step        Step         `json:"step"` // as the machine offered it
	State       StepRunState `json:"state"`
	Detail      string       `json:"detail,omitempty"` // why the run ended as it did
	RequestedBy string       `json:"requested_by"`
	RequestedAt time.Time    `json:"requested_at"`
	// BeganAt is when the machine was permitted to run the step's programs. It is nil if it never was.
	BeganAt    *time.Time `json:"began_at,omitempty"`
	ReportedAt *time.Time `json:"reported_at,omitempty"` // of the machine's last report
	EndedAt    *time.Time `json:"ended_at,omitempty"`
	Overdue    bool       `json:"overdue,omitempty"` // the run has exceeded the step's time limit
	Output     []string   `json:"output,omitempty"`  // lines; set only by StepLogs
}

// A StepOrder tells a machine that awaits setup how far it may go with a run. It travels in a BusTask,
// whose ID is that of the run.
type StepOrder struct {
	Name  string       `json:"name"`
	State StepRunState `json:"state"` // pending, running or rebooting
	// BootKey is the public key that the machine announced when the run was requested. In any other boot the
	// machine runs at most the step's check, so an order can never repeat a step or a reboot.
	BootKey string `json:"boot_key"`
}

// A StepPhase says how far a machine has come with a StepOrder.
type StepPhase string

const (
	StepWorking      StepPhase = "working"
	StepAwaitsPermit StepPhase = "awaits_permit" // the machine has run nothing yet, and asks to begin
	StepNeedsReboot  StepPhase = "needs_reboot"  // the program has succeeded, and the machine asks to reboot
	StepFinished     StepPhase = "finished"      // without a Problem, the step's check says that it is done
	StepNotAnswered  StepPhase = "not_answered"  // set by the booter if the machine's reply was no report
)

// A StepReport is a machine's complete account of a run so far.
type StepReport struct {
	ID    string    `json:"run_id" maxLength:"64"`
	Phase StepPhase `json:"phase"`
	// Restarted is set if the agent that reports is not the one that the order was given to.
	Restarted bool     `json:"restarted,omitempty"`
	Disks     []Disk   `json:"disks,omitempty"`    // with StepAwaitsPermit, the disks and their contents as they are now
	WasDone   bool     `json:"was_done,omitempty"` // the first check said that the step is done, so it did not run
	Output    []string `json:"output,omitempty"`
	Problem   string   `json:"problem,omitempty"`
}
