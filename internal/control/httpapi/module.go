package httpapi

import (
	"context"
	"reflect"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/api/module"
)

type desiredVersionRequest struct {
	Version int64 `json:"version" minimum:"1"`
}

// registerModuleRoutes registers the routes of api.ModuleService.
func (a *API) registerModuleRoutes() {
	a.patchModuleSchema()
	type added struct {
		StoreOnly bool     `query:"store_only" doc:"Store the version without making it the desired one"`
		Confirm   []string `query:"confirm" doc:"Modules whose impact is accepted"`
		Body      module.Module
	}
	type wanted struct {
		Name    string   `path:"name" maxLength:"64"`
		Confirm []string `query:"confirm" doc:"Modules whose impact is accepted"`
		Body    desiredVersionRequest
	}
	type removed struct {
		Name    string   `path:"name" maxLength:"64"`
		Confirm []string `query:"confirm" doc:"Modules whose impact is accepted"`
	}
	handleJSON(a, op{method: post, path: "/v1/modules", id: "add-module", summary: "Add a module version; without a number it gets the next one", actions: anyOf(api.ActPlanChange), limit: module.MaxBytes, status: 201, dryRun: true},
		func(ctx context.Context, s Session, in *added) (api.ModuleVersion, error) {
			return s.AddModule(ctx, api.AddModuleRequest{Module: in.Body, StoreOnly: in.StoreOnly, Confirm: in.Confirm})
		})
	handleList(a, op{method: get, path: "/v1/modules", id: "list-modules", summary: "List modules, each with its desired version or else its newest", actions: anyOf(api.ActPlanRead)}, Session.Modules)
	handleList(a, op{method: get, path: "/v1/modules/{name}", id: "get-module", summary: "List all versions of a module, newest first", actions: anyOf(api.ActPlanRead)}, Session.ModuleVersions)
	handleJSON(a, op{method: put, path: "/v1/modules/{name}/desired", id: "set-desired-version", dryRun: true, summary: "Select a stored version of a module for deployment", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *wanted) (api.ModuleVersion, error) {
			return s.SetDesiredVersion(ctx, in.Name, in.Body.Version, in.Confirm...)
		})
	handleNoContent(a, op{method: remove, path: "/v1/modules/{name}", id: "remove-module", summary: "Stop deploying a module; its placements are removed and its versions kept", actions: anyOf(api.ActPlanChange), dryRun: true},
		func(ctx context.Context, s Session, in *removed) error {
			return s.RemoveModule(ctx, in.Name, in.Confirm...)
		})
	type released struct {
		Name string `path:"name" maxLength:"64"`
		Body api.ReleaseDataRequest
	}
	handleJSON(a, op{method: post, path: "/v1/modules/{name}/release-data", id: "release-data", actions: anyOf(api.ActPlanChange), dryRun: true,
		summary: "Give up data that a module has left behind, or that keeps a placement from leaving"},
		func(ctx context.Context, s Session, in *released) (api.ReleasedData, error) {
			return s.ReleaseData(ctx, in.Name, in.Body)
		})
}

// patchModuleSchema lets each value of a module's needs be a scalar or a list, and its
// rollout.batch a number, as the JSON decoder does. The schema is used for both
// documentation and validation.
func (a *API) patchModuleSchema() {
	all := a.huma.OpenAPI().Components.Schemas
	s := all.SchemaFromRef(all.Schema(reflect.TypeFor[module.Module](), true, "").Ref)
	s.Properties["needs"].AdditionalProperties = &huma.Schema{OneOf: []*huma.Schema{
		{Type: huma.TypeString}, {Type: huma.TypeBoolean}, {Type: huma.TypeArray, Items: &huma.Schema{Type: huma.TypeString}}}}
	s.PrecomputeMessages()
	rollout := all.SchemaFromRef(s.Properties["rollout"].Ref)
	rollout.Properties["batch"] = &huma.Schema{OneOf: []*huma.Schema{{Type: huma.TypeString}, {Type: huma.TypeInteger}}}
	rollout.PrecomputeMessages()
}
