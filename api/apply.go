package api

import (
	"context"

	"muster.internal/api/module"
)

// ApplyService reads and changes the fleet's configuration as a whole.
type ApplyService interface {
	// Apply makes the fleet match a configuration, in one transaction. If any part is
	// invalid, nothing changes, and the problem names each field by its path in the
	// request, such as "modules[2].place.pinned".
	Apply(ctx context.Context, r ApplyRequest) (ApplyResult, error)
	// Export returns the current configuration. Passing the result to Apply changes nothing.
	Export(ctx context.Context) (Configuration, error)
}

// The operations of ApplyService.
var (
	OpApply = &Operation{
		Route: "POST /v1/configuration", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "apply", Summary: "Apply modules, the boot policy, node labels and expected machines atomically",
		Limits:  Limits{Body: MaxApplyBytes},
		Timeout: LongTimeout,
	}
	OpExport = &Operation{
		Route: "GET /v1/configuration", Actions: []Action{ActPlanRead},
		ID: "export", Summary: "Get the desired modules, the boot policy, node labels and expected machines",
		Limits:  Limits{Queue: ExpensiveQueue},
		Timeout: LongTimeout,
	}
)

// MaxApplyBytes is the maximum size of an ApplyRequest.
const MaxApplyBytes = 16 << 20

// A Configuration holds the objects that can be managed as files.
type Configuration struct {
	Modules          []module.Module `json:"modules,omitempty"` // the desired version of each module
	BootPolicy       *BootPolicy     `json:"boot_policy,omitempty"`
	Nodes            []NodeLabels    `json:"nodes,omitempty"`
	ExpectedMachines []ExpectedRow   `json:"expected_machines,omitempty"`
}

// NodeLabels is the complete set of labels of one node.
type NodeLabels struct {
	Node   string            `json:"node"` // hostname, serial number or node ID
	Labels map[string]string `json:"labels"`
}

// An ApplyRequest is a configuration and the options for applying it.
type ApplyRequest struct {
	Configuration
	// Prune also removes the existing objects that the configuration omits, but only of the kinds
	// that it contains. For example, a configuration without any module removes no module.
	Prune bool `json:"prune,omitempty"`
	// DryRun returns the result, including any impacts, and changes nothing.
	DryRun bool `json:"dry_run,omitempty"`
	// Confirm names the modules for which the caller accepts the disruption or loss that the change
	// causes. A change with such an Impact on any other module is refused.
	Confirm []string `json:"confirm,omitempty"`
}

// An ApplyResult lists what an apply changed, or would change.
type ApplyResult struct {
	DryRun  bool           `json:"dry_run,omitempty"`
	Changes []ObjectChange `json:"changes"`
	// Versions holds the desired version of each module in the request.
	Versions map[string]int64 `json:"versions,omitempty"`
	Impacts  []Impact         `json:"impacts,omitempty"`
	Notes    []string         `json:"notes,omitempty"` // see ModuleVersion.Notes
}

// An ObjectKind is a kind of object in a Configuration. In a configuration file, the same
// word is the key that says which kind of object a document describes.
type ObjectKind string

const (
	ObjectModule          ObjectKind = "module"
	ObjectBootPolicy      ObjectKind = "boot_policy"
	ObjectNode            ObjectKind = "node"
	ObjectExpectedMachine ObjectKind = "expected_machine"
)

// ObjectKinds lists every kind.
var ObjectKinds = []ObjectKind{ObjectModule, ObjectBootPolicy, ObjectNode, ObjectExpectedMachine}

// Values of ObjectChange.Change.
const (
	ObjectAdded   = "added"
	ObjectChanged = "changed"
	ObjectRemoved = "removed"
)

// An ObjectChange is one object that an apply added, changed or removed.
type ObjectChange struct {
	Change string        `json:"change"`
	Kind   ObjectKind    `json:"kind"`
	Name   string        `json:"name,omitempty"`
	Fields []FieldChange `json:"fields,omitempty"` // empty for a removed object
}
