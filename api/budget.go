package api

import (
	"cmp"
	"context"
	"time"

	"muster.internal/api/module"
)

// BudgetService manages the fleet's disruption budget.
type BudgetService interface {
	// Budget returns the budget and how much of it is in use.
	Budget(ctx context.Context) (BudgetStatus, error)
	// SetBudget changes the settings that c names, and keeps the others. A change that would start
	// recurring patching is refused with a problem of TypeUnconfirmedPatch, unless c.Confirm is
	// set.
	SetBudget(ctx context.Context, c BudgetChange) (Budget, error)
}

// The operations of BudgetService.
var (
	OpBudget = &Operation{
		Route: "GET /v1/budget", Actions: []Action{ActPlanRead},
		ID: "get-budget", Summary: "Get the disruption budget and its current use",
	}
	OpSetBudget = &Operation{
		Route: "PATCH /v1/budget", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "set-budget", Summary: "Change settings of the disruption budget",
	}
)

// A Budget limits voluntary disruption across the fleet. Each module also has its own
// limits: place.minimum and rollout.batch.
type Budget struct {
	// MaxUnavailable is how many nodes may be drained, rebooting or being emptied for
	// removal at once. Empty means no limit.
	MaxUnavailable module.Amount `json:"max_unavailable"`
	// Domain is the name of a label that defines a failure domain, such as rack. If it is set, all
	// nodes that are unavailable at one time must have the same value of that label.
	Domain string `json:"domain,omitempty"`
	// MinHealthySeconds is how long a placement must stay healthy after a start or
	// restart before muster counts it as available. A module can override this with
	// rollout.min_healthy.
	MinHealthySeconds int `json:"min_healthy_seconds"`
	// Windows are the only times at which a rollout may begin to reboot or patch a node. An empty
	// list allows any time. The windows do not delay a rollback, or another attempt on a node that
	// failed.
	Windows MaintenanceWindows `json:"windows,omitempty"`
	// PatchSelector selects the nodes that get their security updates in each maintenance window
	// (recurring patching). If it is empty, no node does.
	PatchSelector string `json:"patch_selector,omitempty"`
	// PatchNoReboot keeps recurring patching from rebooting nodes; see Patch.NoReboot.
	PatchNoReboot bool `json:"patch_no_reboot,omitempty"`
	// PatchOrder lists selectors of the nodes that recurring patching takes first; see RebootRequest.Order.
	PatchOrder []string `json:"patch_order,omitempty"`
	// MaxFaulty is the most nodes that the planner keeps new placements away from because they have
	// a critical hardware condition. Empty means 10%.
	MaxFaulty module.Amount `json:"max_faulty,omitempty"`
}

// FaultyAmount returns MaxFaulty, or its default.
func (b Budget) FaultyAmount() module.Amount { return cmp.Or(b.MaxFaulty, defaultMaxFaulty) }

const defaultMaxFaulty = "10%"

// DefaultBudget is the budget of a new fleet.
var DefaultBudget = Budget{MaxUnavailable: "10%", MinHealthySeconds: 15}

// MaxMinHealthy is the upper limit of Budget.MinHealthySeconds.
const MaxMinHealthy = time.Hour

// Validate returns a CodeInvalid problem for the first invalid setting.
func (b Budget) Validate() error {
	if err := b.MaxUnavailable.Validate(); err != nil {
		return Invalid("max_unavailable", "%v", err)
	}
	if err := b.MaxFaulty.Validate(); err != nil {
		return Invalid("max_faulty", "%v", err)
	}
	if b.Domain != "" && ValidateLabel(b.Domain, "any") != nil {
		return Invalid("domain", "%.70q is not a label name; use the label that groups nodes, such as rack", b.Domain)
	}
	limit := int(MaxMinHealthy.Seconds())
	if b.MinHealthySeconds < 0 || b.MinHealthySeconds > limit {
		return Invalid("min_healthy_seconds", "must be from 0 to %d; a module that needs longer can set rollout.min_healthy", limit)
	}
	if len(b.Windows) > MaxMaintenanceWindows {
		return Invalid("windows", "there can be at most %d; one window can have several days", MaxMaintenanceWindows)
	}
	if b.PatchSelector != "" && len(b.Windows) == 0 {
		return Invalid("patch_selector", "recurring patching needs a maintenance window; "+
			"set one with muster maintenance set --window, or clear the selector")
	}
	if b.PatchNoReboot && b.PatchSelector == "" {
		return Invalid("patch_no_reboot", "applies to recurring patching; select the nodes to patch in each window")
	}
	if len(b.PatchOrder) > 0 && b.PatchSelector == "" {
		return Invalid("patch_order", "applies to recurring patching; select the nodes to patch in each window")
	}
	if err := module.ValidateOrder(b.PatchOrder); err != nil {
		return Invalid("patch_order", "%v", err)
	}
	for _, w := range b.Windows {
		if err := w.Validate(); err != nil {
			return Invalid("windows", "%v", err)
		}
	}
	return nil
}

// A BudgetChange changes the settings that are not nil.
type BudgetChange struct {
	MaxUnavailable    *module.Amount `json:"max_unavailable,omitempty"`
	Domain            *string        `json:"domain,omitempty"`
	MinHealthySeconds *int           `json:"min_healthy_seconds,omitempty"`
	// Windows replaces all maintenance windows. An empty list allows any time.
	Windows       *MaintenanceWindows `json:"windows,omitempty"`
	PatchSelector *string             `json:"patch_selector,omitempty"`
	PatchNoReboot *bool               `json:"patch_no_reboot,omitempty"`
	PatchOrder    *[]string           `json:"patch_order,omitempty"`
	MaxFaulty     *module.Amount      `json:"max_faulty,omitempty"`
	// Confirm must be set if the change starts recurring patching, that is, the automatic
	// installation of security updates in each maintenance window.
	Confirm bool `json:"confirm,omitempty"`
}

// Apply returns b with c applied.
func (c BudgetChange) Apply(b Budget) Budget {
	if c.MaxUnavailable != nil {
		b.MaxUnavailable = *c.MaxUnavailable
	}
	if c.MaxFaulty != nil {
		b.MaxFaulty = *c.MaxFaulty
	}
	if c.Domain != nil {
		b.Domain = *c.Domain
	}
	if c.MinHealthySeconds != nil {
		b.MinHealthySeconds = *c.MinHealthySeconds
	}
	if c.PatchSelector != nil {
		b.PatchSelector = *c.PatchSelector
		if b.PatchSelector == "" {
			b.PatchNoReboot, b.PatchOrder = false, nil // the options are invalid without recurring patching
		}
	}
	if c.PatchNoReboot != nil {
		b.PatchNoReboot = *c.PatchNoReboot
	}
	if c.PatchOrder != nil {
		b.PatchOrder = append([]string(nil), *c.PatchOrder...)
	}
	if c.Windows != nil {
		b.Windows = append(MaintenanceWindows(nil), *c.Windows...)
	}
	return b
}

// A BudgetStatus is the budget and its current use.
type BudgetStatus struct {
	Budget
	// Limit is MaxUnavailable as a number of nodes, or 0 if there is no limit.
	Limit int `json:"limit"`
	// Window says whether a maintenance window is open.
	Window WindowStatus `json:"window,omitzero"`
	// MissedPatch is set if the last maintenance window passed without the recurring patch
	// starting, or closed before all of its nodes were patched.
	MissedPatch *MissedPatch `json:"missed_patch,omitempty"`
	// Unavailable lists the nodes that count against Limit.
	Unavailable []UnavailableNode    `json:"unavailable,omitempty"`
	Modules     []ModuleAvailability `json:"modules,omitempty"`
	// FaultyLimit is MaxFaulty as a number of nodes. Faulty lists the nodes that count against that
	// limit, oldest fault first.
	FaultyLimit int          `json:"faulty_limit"`
	Faulty      []FaultyNode `json:"faulty,omitempty"`
}

// A FaultyNode is a node in service that has a critical hardware condition (a reported fault)
// that no operator has acknowledged.
type FaultyNode struct {
	ID    string    `json:"node_id"`
	Node  string    `json:"node"`  // human-readable
	Since time.Time `json:"since"` // when the fault began
	// Avoided is set if the planner gives the node no new placements. It is false for the faulty
	// nodes beyond Budget.MaxFaulty.
	Avoided bool `json:"avoided"`
}

// An UnavailableNode is a node that muster has taken out of service on purpose, as for a drain or a
// reboot.
type UnavailableNode struct {
	ID     string `json:"node_id"`
	Node   string `json:"node"`             // human-readable
	Domain string `json:"domain,omitempty"` // the node's value of the label Budget.Domain
	Reason string `json:"reason"`
}

// A ModuleAvailability compares the number of a module's available placements with the number
// that must stay available during voluntary disruption.
type ModuleAvailability struct {
	Module    string `json:"module"`
	Available int    `json:"available"`
	Minimum   int    `json:"minimum"`
}
