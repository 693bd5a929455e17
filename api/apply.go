package api

import (
	"context"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// ApplyService reads and changes the fleet's configuration as a whole.
type ApplyService interface {
	// Apply makes the fleet match a configuration, in one transaction. If any part is
	// invalid, nothing changes, and the problem names each field by its path in the
	// request, such as "modules[2].place.pinned".
	Apply(ctx context.Context, r ApplyRequest) (ApplyResult, error)
	// PreviewApply returns what Apply would return, and changes nothing. A caller who may not change the
	// plan gets a restricted preview, which does not depend on the fields that are hidden from that
	// caller; see ApplyResult.Restricted.
	PreviewApply(ctx context.Context, r ApplyRequest) (ApplyResult, error)
	// Export returns the current configuration. Passing the result to Apply changes nothing. The secrets in
	// nodes' own declarations are replaced by hashes, as in DeclarationService.Declaration.
	Export(ctx context.Context) (Configuration, error)
}

// The operations of ApplyService.
var (
	OpApply = &Operation{
		Route: "POST /v1/configuration", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "apply", Summary: "Apply a configuration of the fleet atomically",
		Limits:  Limits{Body: MaxApplyBytes},
		Timeout: LongTimeout,
	}
	OpPreviewApply = &Operation{
		Route: "POST /v1/configuration/preview", Actions: []Action{ActPlanRead},
		ID: "preview-apply", Summary: "Compare a configuration with the fleet's, without the fields that the caller may not see",
		Retry: RetryNever, Limits: Limits{Body: MaxApplyBytes, Queue: ExpensiveQueue},
		Timeout: LongTimeout,
	}
	OpExport = &Operation{
		Route: "GET /v1/configuration", Actions: []Action{ActPlanRead},
		ID: "export", Summary: "Get the configuration of the fleet",
		Limits:  Limits{Queue: ExpensiveQueue},
		Timeout: LongTimeout,
	}
)

// MaxApplyBytes is the maximum size of an ApplyRequest.
const MaxApplyBytes = 16 << 20

// A Configuration holds the objects that can be managed as files.
type Configuration struct {
	Modules          []module.Module           `json:"modules,omitempty"` // the desired version of each module
	BootPolicy       *BootPolicy               `json:"boot_policy,omitempty"`
	Nodes            []NodeConfiguration       `json:"nodes,omitempty"`
	ExpectedMachines []ExpectedRow             `json:"expected_machines,omitempty"`
	Budget           *BudgetConfiguration      `json:"budget,omitempty"`
	Maintenance      *MaintenanceConfiguration `json:"maintenance,omitempty"`
}

// A NodeConfiguration holds the labels and the own declaration of one node. Each of Labels, Values and Resources
// replaces all that the node has of that kind. One that is omitted (nil) is left alone, whereas an empty one clears it.
type NodeConfiguration struct {
	Node      string              `json:"node"` // hostname, serial number or node ID
	Labels    map[string]string   `json:"labels,omitzero"`
	Values    map[string]string   `json:"values,omitzero"`
	Resources []resource.Resource `json:"resources,omitzero"`
	// Confirm and Checks are as in resource.Declaration. They need Resources, and are replaced together with it.
	Confirm string           `json:"confirm,omitempty"`
	Checks  []resource.Check `json:"checks,omitempty"`
}

// Declares reports whether n sets a part of the node's own declaration.
func (n NodeConfiguration) Declares() bool { return n.Values != nil || n.Resources != nil }

// A BudgetConfiguration holds the limits of a Budget, which describes the fields. An omitted field is left alone.
type BudgetConfiguration struct {
	MaxUnavailable    *module.Amount `json:"max_unavailable,omitempty"`
	Domain            *string        `json:"domain,omitempty"`
	MinHealthySeconds *int           `json:"min_healthy_seconds,omitempty"`
	MaxFaulty         *module.Amount `json:"max_faulty,omitempty"`
}

// A MaintenanceConfiguration holds the schedule of a Budget, which describes the fields. An omitted field is left alone.
type MaintenanceConfiguration struct {
	// Windows has one entry for each window, such as "sat,sun 02:00 4h Europe/Berlin". An empty list allows any time.
	Windows       []string `json:"windows,omitzero"`
	PatchSelector *string  `json:"patch_selector,omitempty"`
	PatchNoReboot *bool    `json:"patch_no_reboot,omitempty"`
}

// An ApplyRequest is a configuration and the options for applying it.
type ApplyRequest struct {
	Configuration
	// Prune also removes the existing objects that the configuration omits, but only of the kinds
	// that it contains. For example, a configuration without any module removes no module. It never
	// affects nodes' values and resources, the budget or the maintenance windows.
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
	// Warnings names the parts of the request that have no effect, such as a node that was removed.
	Warnings []string `json:"warnings,omitempty"`
	// Declared lists the nodes whose values or resources the request gives, whether or not they change.
	Declared []DeclaredNode `json:"declared,omitempty"`
	// Restricted is set in the preview for a caller who may not change the plan. Such a preview assumes that the
	// fields in NotCompared do not change, and does not check whether the caller has the permissions to apply it.
	Restricted  bool          `json:"restricted,omitempty"`
	NotCompared []HiddenField `json:"not_compared,omitempty"`
}

// A DeclaredNode is a node whose own declaration is part of an apply.
type DeclaredNode struct {
	ID         string `json:"node_id"`
	Name       string `json:"name"`
	Generation int64  `json:"generation,omitempty"` // as in OwnDeclaration; 0 if there is nothing to wait for
	// Removed lists the own resources that the node loses.
	Removed []resource.Ref `json:"removed,omitempty"`
}

// A HiddenField is a field of an object in a Configuration that the caller may not see.
type HiddenField struct {
	Kind  ObjectKind `json:"kind"`
	Name  string     `json:"name"`
	Field string     `json:"field"` // as in FieldChange
}

// An ObjectKind is a kind of object in a Configuration. In a configuration file, the same
// word is the key that says which kind of object a document describes.
type ObjectKind string

const (
	ObjectModule          ObjectKind = "module"
	ObjectBootPolicy      ObjectKind = "boot_policy"
	ObjectNode            ObjectKind = "node"
	ObjectExpectedMachine ObjectKind = "expected_machine"
	ObjectBudget          ObjectKind = "budget"
	ObjectMaintenance     ObjectKind = "maintenance"
)

// ObjectKinds lists every kind.
var ObjectKinds = []ObjectKind{ObjectModule, ObjectBootPolicy, ObjectNode, ObjectExpectedMachine, ObjectBudget, ObjectMaintenance}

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
