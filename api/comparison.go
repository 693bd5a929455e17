package api

import (
	"context"
	"time"
)

// ComparisonService compares the parts, firmware and BIOS settings of machines of the same model.
// Every nodeID parameter also accepts a server UUID, which works before the machine is approved. In
// a fleet of more than 1,000 machines, a result may not reflect what machines reported in the last
// ten seconds.
type ComparisonService interface {
	// CompareModels returns the comparison of each model, ordered by name.
	CompareModels(ctx context.Context) ([]ModelComparison, error)
	// CompareMachine compares one machine with the others of its model.
	CompareMachine(ctx context.Context, nodeID string) (MachineComparison, error)
	// AcceptDifferences records that certain differences of a machine are deliberate, or withdraws
	// earlier acceptances. It returns CodeConflict if a value in c.Accept is not one of the
	// machine's current differences.
	AcceptDifferences(ctx context.Context, nodeID string, c AcceptanceChange) error
}

// The operations of ComparisonService.
var (
	OpCompareModels = &Operation{
		Route: "GET /v1/comparisons", Actions: []Action{ActNodeRead},
		ID: "compare-models", Summary: "List the differences between machines of the same model",
	}
	OpCompareMachine = &Operation{
		Route: "GET /v1/nodes/{id}/comparison", Actions: []Action{ActNodeRead},
		ID: "compare-machine", Summary: "Compare a machine's hardware and BIOS settings with others of its model",
		Params:  Params{"nodeID": inventoryIDParam},
		Limited: LimitedToMachine,
	}
	OpAcceptDifferences = &Operation{
		Route: "PATCH /v1/nodes/{id}/accepted-differences", Actions: []Action{ActNodeChange}, DryRun: true,
		ID: "accept-differences", Summary: "Acknowledge that a machine differs from others of its model, or withdraw that",
		Params: Params{"nodeID": inventoryIDParam},
	}
)

// Limits on the lists in a ModelComparison.
const (
	MaxModelDifferences   = 200
	MaxDifferenceMachines = 20
)

// A ModelComparison lists how the machines of one model differ.
type ModelComparison struct {
	Model   string `json:"model"` // vendor and product; empty for the machines that cannot be compared
	Nodes   int    `json:"nodes"`
	Waiting int    `json:"waiting"` // machines that are not nodes yet
	// Compared counts the properties for which enough machines of the model agree to establish a
	// usual value. It is 0 if the model has too few machines for a comparison.
	Compared int `json:"compared"`
	// Differing counts the machines with a difference that has not been accepted.
	Differing int `json:"differing"`
	// Differences lists up to MaxModelDifferences differences, starting with those that have not
	// been accepted. DifferenceTotal also counts the differences beyond that limit.
	Differences     []HardwareDifference `json:"differences,omitempty"`
	DifferenceTotal int                  `json:"difference_total"`
	// Unread maps a kind of information, such as "BIOS settings", to the number of machines that
	// did not report it.
	Unread map[string]int `json:"unread,omitempty"`
}

// A HardwareDifference is an unusual value of a property, with the machines that have it.
type HardwareDifference struct {
	ComparedProperty
	Machines     []DifferingMachine `json:"machines"`
	MachineTotal int                `json:"machine_total"` // also counts the machines beyond MaxDifferenceMachines
}

// A DifferingMachine is a machine in a HardwareDifference.
type DifferingMachine struct {
	ServerUUID string `json:"server_uuid"`
	Name       string `json:"name"`
}

// A MachineComparison compares one machine with the others of its model.
type MachineComparison struct {
	ServerUUID string `json:"server_uuid"`
	Name       string `json:"name"`
	Model      string `json:"model,omitempty"`
	Peers      int    `json:"peers"` // other machines of the model
	// Unchecked is the reason why nothing was compared. It is empty if the machine was compared.
	Unchecked  string             `json:"unchecked,omitempty"`
	Properties []ComparedProperty `json:"properties,omitempty"`
}

// A ComparedProperty is a machine's value of a property, together with the value that is usual for
// its model.
type ComparedProperty struct {
	Property string            `json:"property"` // such as DIMMs, or BIOS setting LogicalProc
	Setting  bool              `json:"setting,omitempty"`
	Verdict  ComparisonVerdict `json:"verdict"`
	Value    string            `json:"value"`
	// Compared is the number of machines that were compared, and UsualCount is how many of them
	// have the value Usual. UsualCount is 0 if no value is usual.
	Usual      string `json:"usual,omitempty"`
	UsualCount int    `json:"usual_count,omitempty"`
	Compared   int    `json:"compared,omitempty"`
	// Message describes a difference, or otherwise explains why Verdict is not ComparedSame.
	Message string `json:"message,omitempty"`
	// Detail names the hardware, such as DIMMs, that has disappeared from the machine, or the slots that are
	// empty in this machine and filled in the usual one. It is empty for other differences.
	Detail     string      `json:"detail,omitempty"`
	Acceptance *Acceptance `json:"acceptance,omitempty"` // only in a MachineComparison
}

// ComparisonVerdict is the result of comparing a property.
type ComparisonVerdict string

const (
	ComparedSame      ComparisonVerdict = "same"
	ComparedDiffers   ComparisonVerdict = "differs"
	ComparedAccepted  ComparisonVerdict = "acknowledged"
	ComparedIgnored   ComparisonVerdict = "ignored"   // the value varies, or follows from another difference
	ComparedUnchecked ComparisonVerdict = "unchecked" // the property was not read, or too few machines have it
)

// An Acceptance records who accepted a difference. The machine's history has the reason.
type Acceptance struct {
	By string    `json:"by"`
	At time.Time `json:"at"`
}

// An AcceptanceChange accepts differences of one machine, and withdraws earlier acceptances.
type AcceptanceChange struct {
	// Accept maps the name of each accepted property to its ComparedProperty.Value. An acceptance
	// covers only that value.
	Accept   map[string]string `json:"accept,omitempty"`
	Withdraw []string          `json:"withdraw,omitempty"` // names of the properties whose acceptance ends
}
