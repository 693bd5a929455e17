package api

import (
	"context"
	"time"
)

// ConditionService lists the faults in machines' hardware.
//
// Each fault is a Condition. A node with an unacknowledged critical condition gets no new
// placements, but the planner avoids at most Budget.MaxFaulty nodes for this reason. To approve a
// new machine that has such a condition, an operator must also give the machine's serial number.
type ConditionService interface {
	// Conditions returns one page of the conditions of all machines, except those that have left the fleet.
	Conditions(ctx context.Context, f ConditionFilter) (Page[MachineCondition], error)
	// MachineConditions returns a machine's conditions, and says which hardware checks could not be made.
	MachineConditions(ctx context.Context, serverUUID string) (MachineConditions, error)
	// AcknowledgeConditions records that the caller accepts conditions of a machine, together with
	// the reason from WithReason, if any. A condition that is already acknowledged stays unchanged.
	AcknowledgeConditions(ctx context.Context, serverUUID string, r AcknowledgeRequest) (MachineConditions, error)
}

// The operations of ConditionService.
var (
	OpConditions = &Operation{
		Route: "GET /v1/conditions", Actions: []Action{ActMachineRead},
		ID: "list-conditions", Summary: "List the faults in the hardware of all machines",
		Limited: LimitedFiltered,
	}
	OpMachineConditions = &Operation{
		Route: "GET /v1/registrations/{uuid}/conditions", Actions: []Action{ActMachineRead},
		ID: "get-machine-conditions", Summary: "Get the faults in a machine's hardware, and what was not checked",
		Limited: LimitedToMachine,
	}
	OpAcknowledgeConditions = &Operation{
		Route: "POST /v1/registrations/{uuid}/conditions/acknowledge", Actions: []Action{ActNodeMaintain}, DryRun: true,
		ID: "acknowledge-conditions", Summary: "Accept faults in a machine's hardware",
		Limited: LimitedToMachine,
	}
)

// ConditionSource is the check that finds a condition.
type ConditionSource string

const (
	SourceDisk       ConditionSource = "disk"       // disks and pools
	SourceMemory     ConditionSource = "memory"     // the kernel's memory error counters
	SourceBMC        ConditionSource = "bmc"        // the BMC's health, sensors and event log
	SourceComparison ConditionSource = "comparison" // parts that have disappeared from the inventory
	SourceBurnIn     ConditionSource = "burn-in"
	SourceInstall    ConditionSource = "install" // the first boot; checked only on machines installed from a cloud image
)

// ConditionSources lists every source.
var ConditionSources = []ConditionSource{
	SourceDisk, SourceMemory, SourceBMC, SourceComparison, SourceBurnIn, SourceInstall,
}

// ConditionSeverities lists the severities that a condition can have.
var ConditionSeverities = []Severity{SeverityCritical, SeverityWarning}

// A Condition is a fault in a machine's hardware. Its texts may quote the machine, and are untrusted.
type Condition struct {
	Source ConditionSource `json:"source"`
	// Key identifies the condition among the machine's conditions from the same Source.
	Key      string   `json:"key"`
	Severity Severity `json:"severity"` // critical or warning
	// OneTime marks a condition that reports a past event, such as an entry in an event log. Such a
	// condition ends when it is acknowledged. Any other condition ends when its source no longer
	// finds the fault, or up to four hours later if the fault keeps returning.
	OneTime bool `json:"one_time,omitempty"`
	// Held marks a condition that the last check did not find. The condition stays listed for a while,
	// because the fault is likely to return.
	Held    bool   `json:"held,omitempty"`
	Message string `json:"message"`
	Remedy  string `json:"remedy"`
	// Since is when muster first observed the condition. ObservedAt is when its source last
	// reported it.
	Since      time.Time `json:"since"`
	ObservedAt time.Time `json:"observed_at"`
	// Acknowledged is nil until an operator acknowledges the condition. It becomes nil again if the
	// condition gets worse.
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

// A ConditionCheck says when a source last checked a machine, and what it could not check.
type ConditionCheck struct {
	Source ConditionSource `json:"source"`
	// CheckedAt is when the source last reported on the machine, to within an hour. It is zero if the
	// source has never reported.
	CheckedAt time.Time `json:"checked_at,omitzero"`
	// Unchecked says what was not checked, and why. If it is set, the machine may have faults for
	// which no condition is listed.
	Unchecked string `json:"unchecked,omitempty"`
}

// A MachineCondition is a condition with its machine.
type MachineCondition struct {
	ServerUUID string `json:"server_uuid"`
	NodeID     string `json:"node_id,omitempty"` // empty if the machine is not a node
	Machine    string `json:"machine"`           // its hostname or serial number, for display
	Condition
}

// A ConditionFilter selects conditions.
type ConditionFilter struct {
	Paging
	Source   ConditionSource `query:"source" enum:"disk,memory,bmc,comparison,burn-in,install" doc:"Filter by source"`
	Severity Severity        `query:"severity" enum:"critical,warning" doc:"Filter by severity"`
}

// MachineConditions is what is known about the faults of one machine.
type MachineConditions struct {
	ServerUUID string           `json:"server_uuid"`
	Conditions []Condition      `json:"conditions" nullable:"false"` // most urgent first
	Checks     []ConditionCheck `json:"checks" nullable:"false"`     // one for each source
}

// Unacknowledged returns the names of the conditions that nobody has acknowledged.
func (m MachineConditions) Unacknowledged() (names []string) {
	for _, c := range m.Conditions {
		if c.Acknowledged == nil {
			names = append(names, c.Name())
		}
	}
	return names
}

// An AcknowledgeRequest acknowledges conditions of one machine.
type AcknowledgeRequest struct {
	Conditions []string `json:"conditions"` // the names of the conditions, as Condition.Name returns them
}

// MemoryErrors holds the memory errors that a machine's kernel has counted since it booted.
type MemoryErrors struct {
	BootID string `json:"boot_id"`
	// Controllers is the number of memory controllers whose errors are counted. It is 0 without an EDAC driver.
	Controllers int             `json:"controllers"`
	Counters    []MemoryCounter `json:"counters,omitempty"` // only the counters that are not zero
	// RetiredKiB is the memory that the kernel has stopped using because of errors.
	RetiredKiB int64 `json:"retired_kib,omitempty"`
}

// A MemoryCounter counts the errors of one DIMM, or the errors that a memory controller cannot
// attribute to any DIMM.
type MemoryCounter struct {
	Location    string `json:"location"`        // as in sysfs, such as mc0/dimm3 or mc0
	Label       string `json:"label,omitempty"` // the DIMM's slot
	Corrected   int64  `json:"corrected,omitempty"`
	Uncorrected int64  `json:"uncorrected,omitempty"`
}
