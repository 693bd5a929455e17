package api

import "time"

// Limits on setup progress reports.
const (
	MaxProgressText  = 512 // bytes per line
	MaxProgressSteps = 256 // lines per report
)

// A SetupStep is one line of an install log: the start of a step or, if Step is empty,
// a line of script output.
type SetupStep struct {
	At      time.Time `json:"at"`
	Step    string    `json:"step,omitempty"`
	Percent int       `json:"percent"` // overall progress at the time of the line
	Text    string    `json:"text,omitempty"`
}

// A SetupProgress is a batch of install log lines, oldest first. Session identifies the machine's
// connection to its booter, and must name the connection for which the setup was approved.
type SetupProgress struct {
	Attempt int64       `json:"setup_attempt"`
	Session string      `json:"session"`
	Steps   []SetupStep `json:"steps"`
	Dropped int         `json:"dropped,omitempty"` // number of earlier lines that the booter dropped
}

// An InstallOutcome is the status of a setup.
type InstallOutcome string

const (
	InstallRunning  InstallOutcome = "running"
	InstallComplete InstallOutcome = "complete"
	InstallFailed   InstallOutcome = "failed"
)

// An InstallLine is a numbered line of an install log. Numbers start at 1; gaps mark
// lines that were dropped to limit the log's size.
type InstallLine struct {
	N int64 `json:"n"`
	SetupStep
}

// An InstallLog is the log of one approved attempt to set up a machine. It is kept after the attempt
// has ended, whether that succeeded or failed.
type InstallLog struct {
	OperationID string         `json:"operation_id"`
	ServerUUID  string         `json:"server_uuid"`
	Attempt     int64          `json:"setup_attempt"`
	StartedAt   time.Time      `json:"started_at"`
	EndedAt     *time.Time     `json:"ended_at,omitempty"`
	Outcome     InstallOutcome `json:"outcome"`
	Reason      string         `json:"reason,omitempty"` // cause of a failure
	Step        string         `json:"step,omitempty"`   // most recently started step
	StepText    string         `json:"step_text,omitempty"`
	Percent     int            `json:"percent"`
	Last        int64          `json:"last"` // number of the last line
	Lines       []InstallLine  `json:"lines" nullable:"false"`
	Stdout      string         `json:"stdout,omitempty"` // tail of the setup script's output, with secrets redacted
	Stderr      string         `json:"stderr,omitempty"`
}

// An InstallQuery selects a setup attempt by operation ID, or by machine and attempt number.
type InstallQuery struct {
	OperationID string        `query:"operation" maxLength:"64" doc:"Operation ID from the approval's response; replaces machine and attempt"`
	ServerUUID  string        `query:"machine" maxLength:"64" doc:"Server UUID"`
	Attempt     int64         `query:"attempt" minimum:"0" doc:"Setup attempt; 0 selects the newest"`
	After       int64         `query:"after" minimum:"0" doc:"Return only lines with a higher number"`
	Wait        time.Duration `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for a new line or the end of the setup"`
}
