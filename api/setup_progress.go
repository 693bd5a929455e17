package api

import "time"

// Bounds of what is kept and told of one install.
const (
	MaxProgressText  = 512 // bytes of one line
	MaxProgressSteps = 256 // lines of one report
)

// A SetupStep is one line of an install's log: the beginning of a step, or,
// without Step, a line that the script said.
type SetupStep struct {
	At      time.Time `json:"at"`
	Step    string    `json:"step,omitempty"`
	Percent int       `json:"percent"` // of the install, when the line came
	Text    string    `json:"text,omitempty"`
}

// A SetupProgress is a batch of lines, oldest first. Session is the one that the
// approval is bound to.
type SetupProgress struct {
	Epoch   int64       `json:"setup_epoch"`
	Session string      `json:"session"`
	Steps   []SetupStep `json:"steps"`
	Dropped int         `json:"dropped,omitempty"` // lines that the booter left out before these
}

// An InstallOutcome is how a setup ended, or that it has not.
type InstallOutcome string

const (
	InstallRunning  InstallOutcome = "running"
	InstallComplete InstallOutcome = "complete"
	InstallFailed   InstallOutcome = "failed"
)

// InstallOutcomes lists every outcome.
var InstallOutcomes = []InstallOutcome{InstallRunning, InstallComplete, InstallFailed}

// An InstallLine is a numbered line of an install's log. Numbers start at 1;
// where some are missing, lines were left out to bound the log.
type InstallLine struct {
	N int64 `json:"n"`
	SetupStep
}

// An InstallLog is what is known of one approved setup. It is kept after its
// end, whatever that was.
type InstallLog struct {
	OperationID string         `json:"operation_id"`
	ServerUUID  string         `json:"server_uuid"`
	Epoch       int64          `json:"setup_epoch"`
	StartedAt   time.Time      `json:"started_at"`
	EndedAt     *time.Time     `json:"ended_at,omitempty"`
	Outcome     InstallOutcome `json:"outcome"`
	Reason      string         `json:"reason,omitempty"` // of a failure
	Step        string         `json:"step,omitempty"`   // the last that began
	StepText    string         `json:"step_text,omitempty"`
	Percent     int            `json:"percent"`
	Last        int64          `json:"last"` // number of the last line
	Lines       []InstallLine  `json:"lines" nullable:"false"`
	Stdout      string         `json:"stdout,omitempty"` // the end of what the script answered, without secrets
	Stderr      string         `json:"stderr,omitempty"`
}

// An InstallQuery names a setup by its operation, or by its machine and epoch.
type InstallQuery struct {
	OperationID string
	ServerUUID  string
	Epoch       int64 // 0: the newest
	After       int64 // only lines with a higher number
	// Wait is how long to wait for a line after After, or for the end.
	Wait time.Duration
}
