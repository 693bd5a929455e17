package api

import "time"

// ConditionSource is the check that finds a condition.
type ConditionSource string

const (
	SourceDisk       ConditionSource = "disk"       // disks and pools
	SourceMemory     ConditionSource = "memory"     // the kernel's memory error counters
	SourceBMC        ConditionSource = "bmc"        // the BMC's health, sensors and event log
	SourceComparison ConditionSource = "comparison" // parts that have disappeared from the inventory
	SourceBurnIn     ConditionSource = "burn-in"
	SourceInstall    ConditionSource = "install" // the first boot of a cloud image; other machines have no such check
)

// ConditionSources lists every source.
var ConditionSources = []ConditionSource{SourceDisk, SourceMemory, SourceBMC, SourceComparison, SourceBurnIn, SourceInstall}

// A Condition is a fault in a machine's hardware. Its texts may quote the machine, and are untrusted.
type Condition struct {
	Source ConditionSource `json:"source"`
	// Key identifies it among the machine's conditions from that source.
	Key      string   `json:"key"`
	Severity Severity `json:"severity"` // critical or warning
	// OneTime marks something that happened, such as an entry in an event log. It ends when it is
	// acknowledged. Any other condition ends when its source no longer finds it.
	OneTime bool   `json:"one_time,omitempty"`
	Message string `json:"message"`
	Remedy  string `json:"remedy"`
	// Since is when muster first observed it. ObservedAt is when it last did, to within a few minutes.
	Since      time.Time `json:"since"`
	ObservedAt time.Time `json:"observed_at"`
	// Acknowledged is withdrawn when the condition gets worse.
	Acknowledged *Acknowledgement `json:"acknowledged,omitempty"`
}

// Name identifies c among the conditions of its machine, as in "bmc/sensor/CPU1-Temp".
func (c Condition) Name() string { return string(c.Source) + "/" + c.Key }

// An Acknowledgement records that a person knows of a condition, and accepts it.
type Acknowledgement struct {
	By     string    `json:"by"`
	At     time.Time `json:"at"`
	Reason string    `json:"reason,omitempty"`
}

// A ConditionCheck says how far a source has checked a machine.
type ConditionCheck struct {
	Source ConditionSource `json:"source"`
	// CheckedAt is when the source last reported, to within an hour. It is zero if it never has.
	CheckedAt time.Time `json:"checked_at,omitzero"`
	// Unchecked says what was not checked, and why. If it is set, a lack of conditions proves nothing.
	Unchecked string `json:"unchecked,omitempty"`
}
