package api

import (
	"context"
	"time"
)

// ExpectedMachineService manages expected machines: rows of a table that an operator imports to
// describe machines before they appear on the network. A row grants no trust: the machine that
// matches it still enrolls like any other.
type ExpectedMachineService interface {
	// ExpectedMachines returns one page of imported machines in import order, each with
	// the machine it matched, if any.
	ExpectedMachines(ctx context.Context, f ExpectedMachineFilter) (Page[ExpectedMachine], error)
	// ImportMachines imports all rows or none. It updates an existing row as long as no machine
	// has matched it.
	ImportMachines(ctx context.Context, i MachineImport) (ImportedMachines, error)
	// RemoveExpected deletes an imported row. A real machine that matched the row is not affected.
	RemoveExpected(ctx context.Context, id string) error
}

// The operations of ExpectedMachineService.
var (
	OpExpectedMachines = &Operation{
		Route: "GET /v1/expected-machines", Actions: []Action{ActMachineRead},
		ID: "list-expected-machines", Summary: "List imported machines and their matches",
	}
	OpImportMachines = &Operation{
		Route: "POST /v1/expected-machines", Actions: []Action{ActMachineChange}, DryRun: true,
		ID:      "import-machines",
		Summary: "Import a table of expected machines atomically; a dry run reports the result of each row",
		Limits:  Limits{Body: MaxImportBytes},
		Timeout: LongTimeout,
	}
	OpRemoveExpected = &Operation{
		Route: "DELETE /v1/expected-machines/{id}", Actions: []Action{ActMachineChange}, DryRun: true,
		ID: "remove-expected-machine", Summary: "Delete an expected machine; a machine that matched it is not affected",
	}
)

// Import limits.
const (
	MaxImportBytes  = 4 << 20
	MaxImportRows   = 5000
	MaxExpectedMACs = 32
)

// RackLabel is the key of the node label whose value is taken from ExpectedRow.Rack.
const RackLabel = "rack"

// An ExpectedRow is one machine of an import: the values that identify it, and the
// settings to apply when it becomes a node.
type ExpectedRow struct {
	Line     int      `json:"line,omitempty"` // line in the imported file, for error messages
	Serial   string   `json:"serial,omitempty"`
	MACs     []string `json:"macs,omitempty"`
	Hostname string   `json:"hostname,omitempty"`
	// Pool and Layout are the default kind and disk layout of the storage pool that the machine's
	// setup creates.
	Pool   PoolKind          `json:"pool,omitempty"`
	Layout string            `json:"layout,omitempty"`
	Rack   string            `json:"rack,omitempty"` // becomes the label RackLabel
	Labels map[string]string `json:"labels,omitempty"`
	// BMC is the suggested address of the machine's BMC, as HOST or HOST:PORT.
	BMC string `json:"bmc,omitempty"`
}

// A MachineImport is a table of machines to import. DryRun reports the result without
// changing anything.
type MachineImport struct {
	Rows   []ExpectedRow `json:"rows"`
	DryRun bool          `json:"dry_run,omitempty"`
	// Confirm names the modules whose Impact is accepted. An import can have an impact because it
	// changes the labels of the nodes that its rows have matched.
	Confirm []string `json:"confirm,omitempty"`
}

// An ImportOutcome is the result of importing one row.
type ImportOutcome string

const (
	ImportAdds    ImportOutcome = "add"
	ImportChanges ImportOutcome = "change"
	ImportSame    ImportOutcome = "same"
	ImportRefused ImportOutcome = "refused"
)

// ImportedMachines is the result of an import or a dry run.
type ImportedMachines struct {
	DryRun bool           `json:"dry_run,omitempty"`
	Lines  []ImportedLine `json:"lines"`
}

// An ImportedLine is the result for one row.
type ImportedLine struct {
	Line    int           `json:"line"`
	Name    string        `json:"name"` // hostname, serial number or MAC address
	Outcome ImportOutcome `json:"outcome"`
	// Changes lists the fields that differ from the stored row.
	Changes []FieldChange `json:"changes,omitempty"`
	// Notes lists the values that were converted, such as "label rack=Rack-12".
	Notes []string `json:"notes,omitempty"`
	// Errors lists the invalid columns of a rejected row.
	Errors []FieldError `json:"errors,omitempty"`
	// ServerUUID is set if the row matches a machine that is already known.
	ServerUUID string `json:"server_uuid,omitempty"`
}

// Refused returns the number of rejected rows.
func (m ImportedMachines) Refused() int {
	n := 0
	for _, l := range m.Lines {
		if l.Outcome == ImportRefused {
			n++
		}
	}
	return n
}

// An ExpectedMachine is an imported row and the real machine that matched it, if any.
type ExpectedMachine struct {
	ID string `json:"expected_id"`
	ExpectedRow
	ImportedAt time.Time `json:"imported_at"`
	ImportedBy string    `json:"imported_by"`

	// ServerUUID identifies the machine that matched the row, and MatchedAt is when it did. State is
	// the state of that machine's registration.
	ServerUUID string            `json:"server_uuid,omitempty"`
	MatchedAt  *time.Time        `json:"matched_at,omitempty"`
	State      RegistrationState `json:"state,omitempty"`
	NodeID     string            `json:"node_id,omitempty"`
	// Note describes the boot requests seen from a machine that has not matched yet, or
	// an identity anomaly.
	Note string `json:"note,omitempty"`
}

// An ExpectedMachineFilter selects among the imported rows that describe machines.
type ExpectedMachineFilter struct {
	Paging
	Unmatched bool   `query:"unmatched" doc:"Only those that no machine has matched"`
	Search    string `query:"search" maxLength:"256" doc:"Text in the ID, hostname, serial number or a MAC address, ignoring case"`
}
