package api

import (
	"context"
	"time"
)

// ExpectedMachineService manages machines that were imported before they appeared on the
// network. Being expected grants no trust: the machine still enrolls like any other.
type ExpectedMachineService interface {
	// ExpectedMachines returns the imported machines in import order, each with the machine it
	// matched, if any.
	ExpectedMachines(ctx context.Context) ([]ExpectedMachine, error)
	// ImportMachines imports all rows or none. It updates an existing row as long as no machine
	// has matched it.
	ImportMachines(ctx context.Context, i MachineImport) (ImportedMachines, error)
	// RemoveExpected deletes an expected machine. A machine that matched it is not affected.
	RemoveExpected(ctx context.Context, id string) error
}

// Bounds of an import.
const (
	MaxImportBytes  = 4 << 20
	MaxImportRows   = 5000
	MaxExpectedMACs = 32
)

// RackLabel is the label that the rack of an imported machine becomes.
const RackLabel = "rack"

// An ExpectedRow is one machine as an operator writes it down: what it will be
// known by, and what it shall have once it is a node.
type ExpectedRow struct {
	Line     int      `json:"line,omitempty"` // of the file, for messages
	Serial   string   `json:"serial,omitempty"`
	MACs     []string `json:"macs,omitempty"`
	Hostname string   `json:"hostname,omitempty"`
	// Pool and Layout are what its setup builds where the approval says nothing
	// else.
	Pool   PoolKind          `json:"pool,omitempty"`
	Layout string            `json:"layout,omitempty"`
	Rack   string            `json:"rack,omitempty"` // becomes the label rack
	Labels map[string]string `json:"labels,omitempty"`
}

// A MachineImport is a table of machines. DryRun says what would come of it and
// changes nothing.
type MachineImport struct {
	Rows   []ExpectedRow `json:"rows"`
	DryRun bool          `json:"dry_run,omitempty"`
}

// An ImportOutcome says what becomes of a row.
type ImportOutcome string

const (
	ImportAdds    ImportOutcome = "add"
	ImportChanges ImportOutcome = "change"
	ImportSame    ImportOutcome = "same"
	ImportRefused ImportOutcome = "refused"
)

// ImportedMachines is what came of an import, or would.
type ImportedMachines struct {
	DryRun bool           `json:"dry_run,omitempty"`
	Lines  []ImportedLine `json:"lines"`
}

// An ImportedLine is what became of one row.
type ImportedLine struct {
	Line    int           `json:"line"`
	Name    string        `json:"name"` // as people find it: hostname, serial number or MAC address
	Outcome ImportOutcome `json:"outcome"`
	// Changes are fields that are otherwise than before.
	Changes []FieldChange `json:"changes,omitempty"`
	// Errors are why it is refused, by column.
	Errors []FieldError `json:"errors,omitempty"`
	// ServerUUID is the machine that is known already and that this is.
	ServerUUID string `json:"server_uuid,omitempty"`
}

// Refused counts the lines that are.
func (m ImportedMachines) Refused() int {
	n := 0
	for _, l := range m.Lines {
		if l.Outcome == ImportRefused {
			n++
		}
	}
	return n
}

// An ExpectedMachine is a row that was imported, and what came of it.
type ExpectedMachine struct {
	ID string `json:"expected_id"`
	ExpectedRow
	ImportedAt time.Time `json:"imported_at"`
	ImportedBy string    `json:"imported_by"`

	// ServerUUID is the machine that came and is it, since MetAt; State is of that
	// one's registration.
	ServerUUID string            `json:"server_uuid,omitempty"`
	MatchedAt  *time.Time        `json:"matched_at,omitempty"`
	State      RegistrationState `json:"state,omitempty"`
	NodeID     string            `json:"node_id,omitempty"`
	// Note says what is known of it while it has not come, or what is odd.
	Note string `json:"note,omitempty"`
}
