package api

import (
	"context"
	"time"

	"muster.internal/api/module"
)

// ModuleService manages modules and their versions.
type ModuleService interface {
	// AddModule stores a module version and, unless n.StoreOnly is set, makes it the desired
	// version.
	AddModule(ctx context.Context, n AddModuleRequest) (ModuleVersion, error)
	// Modules returns the desired version of each module, or the newest if none is desired.
	Modules(ctx context.Context) ([]ModuleVersion, error)
	// Module returns all versions of a module with their documents, newest first.
	Module(ctx context.Context, name string) ([]ModuleVersion, error)
	// SetDesiredVersion selects the stored version that the planner deploys.
	SetDesiredVersion(ctx context.Context, name string, version int64) (ModuleVersion, error)
	// RemoveModule clears the desired version, so the planner removes the module's placements. The
	// versions stay stored.
	RemoveModule(ctx context.Context, name string) error
}

// A AddModuleRequest is a version of a module. Without a number it becomes the next
// one, or is the newest if that says the same.
type AddModuleRequest struct {
	Module    module.Module
	StoreOnly bool // only keep it
}

// A ModuleVersion is one version of a module. What it says never changes.
type ModuleVersion struct {
	Name    string    `json:"module"`
	Version int64     `json:"version"`
	Desired bool      `json:"desired,omitempty"` // by the planner; at most one version of each module
	Place   string    `json:"place"`             // its rule, in words
	AddedAt time.Time `json:"added_at"`
	AddedBy string    `json:"added_by"`
	// Document is the whole of it; lists go without.
	Document *module.Module `json:"document,omitempty"`
}
