package httpapi

import (
	"context"
	"reflect"
	"strconv"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/api/module"
)

// planning serves what the fleet shall be.
func (a *API) planning() {
	a.modules()
	a.blueprints()
	read := may(api.ActPlanRead)
	type filter struct {
		Node   string `query:"node" maxLength:"64"`
		Module string `query:"module" maxLength:"64"`
		State  string `query:"state" maxLength:"64" doc:"reserved, placed, moving, removed, lost or any; absent: those that have not ended"`
		After  string `query:"after" maxLength:"64"`
		Limit  int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	add(a, op{method: get, path: "/v1/placements", id: "list-placements", summary: "List placements", acts: read},
		func(ctx context.Context, s Session, in *filter) (list[api.PlacementRecord], error) {
			ps, err := s.Placements(ctx, api.PlacementFilter{Node: in.Node, Module: in.Module, State: api.PlacementState(in.State), After: in.After, Limit: in.Limit})
			return paged(ps, in.Limit, func(p api.PlacementRecord) string { return p.ID }, err)
		})
	add(a, op{method: get, path: "/v1/placements/{id}", id: "get-placement", summary: "Show a placement, and what the target says of it", acts: read},
		func(ctx context.Context, s Session, in *id) (api.PlacementDetail, error) {
			return s.Placement(ctx, in.ID)
		})
	type moveFilter struct {
		Node       string `query:"node" maxLength:"64" doc:"only from or to this node"`
		ServerUUID string `query:"server_uuid" maxLength:"64" doc:"only from or to this machine, registered or not"`
		After      string `query:"after" maxLength:"64"`
		Limit      int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	add(a, op{method: get, path: "/v1/moves", id: "list-moves", summary: "List moves of placements, and how they ended", acts: read},
		func(ctx context.Context, s Session, in *moveFilter) (list[api.MoveRecord], error) {
			vs, err := s.Moves(ctx, api.MoveFilter(*in))
			return paged(vs, in.Limit, func(v api.MoveRecord) string { return v.ID }, err)
		})
	type hookFilter struct {
		State string `query:"state" maxLength:"64" doc:"waiting, done or given_up; absent: any"`
		After string `query:"after" maxLength:"64"`
		Limit int    `query:"limit" minimum:"0" maximum:"1000"`
	}
	add(a, op{method: get, path: "/v1/hook-calls", id: "list-hook-calls", summary: "List the calls of webhooks for placements that were lost", acts: read},
		func(ctx context.Context, s Session, in *hookFilter) (list[api.HookCall], error) {
			cs, err := s.HookCalls(ctx, api.HookFilter{State: api.HookState(in.State), After: in.After, Limit: in.Limit})
			return paged(cs, in.Limit, func(c api.HookCall) string { return c.ID }, err)
		})
	type subject struct {
		Kind string `path:"kind" maxLength:"64" doc:"machine, node, disk or placement"`
		ID   string `path:"id" maxLength:"64"`
	}
	add(a, op{method: post, path: "/v1/plan", id: "plan", summary: "Show what a plan made now would change, with a change assumed or none; nothing is changed", acts: read, limit: module.MaxBytes},
		func(ctx context.Context, s Session, in *body[api.WhatIf]) (api.PlanPreview, error) {
			return s.Plan(ctx, in.Body)
		})
	add(a, op{method: get, path: "/v1/explain/{kind}/{id}", id: "explain", summary: "Say why a machine, a node, a disk or a placement is as it is, what comes next, and what it waits for", acts: read},
		func(ctx context.Context, s Session, in *subject) (api.Explanation, error) {
			return s.Explain(ctx, api.Subject(in.Kind), in.ID)
		})
	add(a, op{method: post, path: "/v1/nodes/{id}/hand-over", id: "hand-over", summary: "Let blueprints say what a node is to be, which people did", acts: may(api.ActDeclare)},
		func(ctx context.Context, s Session, in *id) (api.Node, error) { return s.HandOver(ctx, in.ID) })
}

// moduleSchema has the document, and the check by it, say what module.Words reads:
// one word alone needs no list.
func (a *API) moduleSchema() {
	all := a.huma.OpenAPI().Components.Schemas
	s := all.SchemaFromRef(all.Schema(reflect.TypeFor[module.Module](), true, "").Ref)
	s.Properties["needs"].AdditionalProperties = &huma.Schema{OneOf: []*huma.Schema{
		{Type: huma.TypeString}, {Type: huma.TypeBoolean}, {Type: huma.TypeArray, Items: &huma.Schema{Type: huma.TypeString}}}}
	s.PrecomputeMessages()
}

func (a *API) modules() {
	a.moduleSchema()
	read, change := may(api.ActPlanRead), may(api.ActPlanChange)
	type named struct {
		Name string `path:"name" maxLength:"64"`
	}
	type added struct {
		Unwanted bool `query:"unwanted" doc:"only keep it: the planner goes on wanting what it wants"`
		Body     module.Module
	}
	type wanted struct {
		Name string `path:"name" maxLength:"64"`
		Body wantedBody
	}
	add(a, op{method: post, path: "/v1/modules", id: "add-module", summary: "Add a version of a module; without a number, the next one", acts: change, limit: module.MaxBytes, status: 201},
		func(ctx context.Context, s Session, in *added) (api.ModuleVersion, error) {
			return s.AddModule(ctx, api.AddModuleRequest{Module: in.Body, StoreOnly: in.Unwanted})
		})
	add(a, op{method: get, path: "/v1/modules", id: "list-modules", summary: "List modules, each in the version that is wanted, or its newest", acts: read},
		func(ctx context.Context, s Session, _ *nothing) (list[api.ModuleVersion], error) {
			return listed(s.Modules(ctx))
		})
	add(a, op{method: get, path: "/v1/modules/{name}", id: "get-module", summary: "Show every version of a module, the newest first", acts: read},
		func(ctx context.Context, s Session, in *named) (list[api.ModuleVersion], error) {
			return listed(s.Module(ctx, in.Name))
		})
	add(a, op{method: put, path: "/v1/modules/{name}/wanted", id: "want-module", summary: "Have the planner want a version of a module that is kept", acts: change},
		func(ctx context.Context, s Session, in *wanted) (api.ModuleVersion, error) {
			return s.SetDesiredVersion(ctx, in.Name, in.Body.Version)
		})
	do(a, op{method: remove, path: "/v1/modules/{name}", id: "remove-module", summary: "Want a module no more: its placements leave, its versions are kept", acts: change},
		func(ctx context.Context, s Session, in *named) error { return s.RemoveModule(ctx, in.Name) })
}

type wantedBody struct {
	Version int64 `json:"version" minimum:"1"`
}

func (a *API) blueprints() {
	read, change := may(api.ActPlanRead), may(api.ActPlanChange)
	type before struct {
		Before int64 `query:"before" minimum:"0" doc:"a number: those before it"`
		Limit  int   `query:"limit" minimum:"0" maximum:"1000"`
	}
	type ref struct {
		Ref string `path:"ref" maxLength:"64" doc:"a number, an id, or target"`
	}
	type pair struct {
		Ref  string `path:"ref" maxLength:"64" doc:"a number, an id, or target"`
		From string `query:"from" maxLength:"64" doc:"a number, an id, or target; absent: the parent"`
	}
	add(a, op{method: get, path: "/v1/blueprints", id: "list-blueprints", summary: "List the blueprints that were the target, the newest first", acts: read},
		func(ctx context.Context, s Session, in *before) (list[api.BlueprintEntry], error) {
			bs, err := s.Blueprints(ctx, in.Before, in.Limit)
			return paged(bs, in.Limit, func(b api.BlueprintEntry) string { return strconv.FormatInt(b.Number, 10) }, err)
		})
	add(a, op{method: get, path: "/v1/blueprints/{ref}", id: "get-blueprint", summary: "Show a blueprint, and the report of its plan", acts: read},
		func(ctx context.Context, s Session, in *ref) (api.BlueprintDetail, error) {
			return s.Blueprint(ctx, in.Ref)
		})
	add(a, op{method: get, path: "/v1/blueprints/{ref}/diff", id: "diff-blueprint", summary: "Show what differs between two blueprints", acts: read},
		func(ctx context.Context, s Session, in *pair) (api.BlueprintDiff, error) {
			return s.BlueprintDiff(ctx, in.From, in.Ref)
		})
	add(a, op{method: post, path: "/v1/blueprints/prune", id: "prune-blueprints", summary: "Forget old blueprints; the target always stays", acts: change},
		func(ctx context.Context, s Session, in *body[api.BlueprintPrune]) (api.BlueprintsPruned, error) {
			return s.PruneBlueprints(ctx, in.Body)
		})
	add(a, op{method: get, path: "/v1/target", id: "get-target", summary: "Show which blueprint is to be made true, and whether there is planning", acts: read},
		func(ctx context.Context, s Session, _ *nothing) (api.BlueprintTarget, error) { return s.Target(ctx) })
	add(a, op{method: put, path: "/v1/target", id: "set-target", summary: "Make what an older blueprint says the target again, while planning is stopped", acts: change},
		func(ctx context.Context, s Session, in *body[api.SetTargetRequest]) (api.BlueprintEntry, error) {
			return s.SetTarget(ctx, in.Body)
		})
	add(a, op{method: put, path: "/v1/planning", id: "set-planning", summary: "Allow planning, or stop it for a reason", acts: change},
		func(ctx context.Context, s Session, in *body[api.PlanningChange]) (api.BlueprintTarget, error) {
			return s.SetPlanning(ctx, in.Body)
		})
}
