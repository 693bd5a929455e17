package api

import (
	"context"
	"time"

	"muster.internal/api/module"
)

// ModuleService manages modules and their versions. A change that is dangerous to a module, for
// example because it would end most of the module's placements (see Impact), is refused unless the
// caller lists the module's name in the method's "confirm" argument.
type ModuleService interface {
	// AddModule stores a module version and, unless n.StoreOnly is set, makes it the desired
	// version, which is the one that the planner deploys.
	AddModule(ctx context.Context, n AddModuleRequest) (ModuleVersion, error)
	// Modules returns one page of modules, ordered by name: the desired version of each,
	// or the newest if none is desired.
	Modules(ctx context.Context, f ModuleFilter) (Page[ModuleVersion], error)
	// ModuleVersions returns one page of a module's versions with their documents, newest
	// first. It returns CodeNotFound if the module has none.
	ModuleVersions(ctx context.Context, f ModuleVersionFilter) (Page[ModuleVersion], error)
	// SetDesiredVersion selects the stored version that the planner deploys. If the module has been
	// rolled back, the call also records that an operator has seen the rollback, even if the version
	// is already the desired one.
	SetDesiredVersion(ctx context.Context, name string, version int64, confirm ...string) (ModuleVersion, error)
	// RemoveModule clears the desired version, so the planner removes the module's placements. The
	// versions stay stored.
	RemoveModule(ctx context.Context, name string, confirm ...string) error
	// ReleaseData accepts the loss of the module's data that r selects. A placement that must leave
	// its node then leaves even if no copy of its data exists. Data that remains on a node from a
	// placement that has ended is no longer listed or protected. Nothing is erased.
	ReleaseData(ctx context.Context, name string, r ReleaseDataRequest) (ReleasedData, error)
}

// The operations of ModuleService.
var (
	OpAddModule = &Operation{
		Route: "POST /v1/modules", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "add-module", Summary: "Add a module version; without a number it gets the next one",
		Status: 201, Custom: true, Limits: Limits{Body: module.MaxBytes},
		Timeout: LongTimeout,
	}
	OpModules = &Operation{
		Route: "GET /v1/modules", Actions: []Action{ActPlanRead},
		ID: "list-modules", Summary: "List modules, each with its desired version or else its newest",
	}
	OpModuleVersions = &Operation{
		Route: "GET /v1/modules/{name}", Actions: []Action{ActPlanRead},
		ID: "get-module", Summary: "List all versions of a module, newest first",
	}
	OpSetDesiredVersion = &Operation{
		Route: "PUT /v1/modules/{name}/desired", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "set-desired-version", Summary: "Select a stored version of a module for deployment",
		BodySchema: "DesiredVersionRequest",
		Params:     Params{"version": `json:"version" minimum:"1"`, "confirm": confirmParam},
		Timeout:    LongTimeout,
	}
	OpRemoveModule = &Operation{
		Route: "DELETE /v1/modules/{name}", Actions: []Action{ActPlanChange}, DryRun: true,
		ID: "remove-module", Summary: "Stop deploying a module; its placements are removed and its versions kept",
		Params:  Params{"confirm": confirmParam},
		Timeout: LongTimeout,
	}
	OpReleaseData = &Operation{
		Route: "POST /v1/modules/{name}/release-data", Actions: []Action{ActPlanChange}, DryRun: true,
		ID:      "release-data",
		Summary: "Give up data that a module has left behind, or that keeps a placement from leaving",
	}
)

const confirmParam = `query:"confirm" doc:"Modules whose impact is accepted"`

// An AddModuleRequest adds a module version. A module without a version number gets the next
// number, unless its content equals that of the newest version.
type AddModuleRequest struct {
	Module    module.Module
	StoreOnly bool     // store the version without making it the desired one
	Confirm   []string // modules whose Impact is accepted
}

// A ModuleVersion is one immutable version of a module.
type ModuleVersion struct {
	Name    string    `json:"module"`
	Version int64     `json:"version"`
	Desired bool      `json:"desired,omitempty"` // set on at most one version of each module
	Place   string    `json:"place"`             // where the module runs, in words for display
	AddedAt time.Time `json:"added_at"`
	AddedBy string    `json:"added_by"`
	// KeptRule is set while the version is desired because of a rollback, and runs with the placement rule
	// of the version that was rolled back. Place and Document then show that rule, and not the version's own.
	KeptRule *module.Rule `json:"kept_rule,omitempty"`
	// Notes is set in the response to a call that made this version the desired one. It tells the
	// operator what to expect, such as whether a module that was removed earlier gets its data back.
	Notes []string `json:"notes,omitempty"`
	// Document is the full module. ModuleService.Modules omits it.
	Document *module.Module `json:"document,omitempty"`
}

// A ModuleFilter selects modules.
type ModuleFilter struct {
	Paging
	Search string `query:"search" maxLength:"256" doc:"Text in the name, ignoring case"`
}

// A ModuleVersionFilter selects a module's versions.
type ModuleVersionFilter struct {
	Paging
	Module string `path:"name" maxLength:"64"`
}
