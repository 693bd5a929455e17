package httpapi

import (
	"context"
	"reflect"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

func bindAddModule(a *API, o *api.Operation) {
	type input struct {
		StoreOnly bool     `query:"store_only" doc:"Store the version without making it the desired one"`
		Confirm   []string `query:"confirm" doc:"Modules whose impact is accepted"`
		Body      module.Module
	}
	handleJSON(a, o, func(ctx context.Context, s Session, in *input) (api.ModuleVersion, error) {
		return s.AddModule(ctx, api.AddModuleRequest{Module: in.Body, StoreOnly: in.StoreOnly, Confirm: in.Confirm})
	})
}

// patchModuleSchema adds to a module's schema the alternative forms that its JSON decoder accepts.
// Each value under "needs" may be a scalar or a list, "rollout.batch" may be a number, a selector
// is a text or a map, and "use-domains" may be a boolean. Without this, huma would reject those forms, because it validates
// requests against the schema.
func patchModuleSchema(all huma.Registry) {
	s := all.SchemaFromRef(all.Schema(reflect.TypeFor[module.Module](), true, "").Ref)
	s.Properties["needs"].AdditionalProperties = &huma.Schema{OneOf: []*huma.Schema{
		{Type: huma.TypeString},
		{Type: huma.TypeBoolean},
		{Type: huma.TypeArray, Items: &huma.Schema{Type: huma.TypeString}},
	}}
	s.PrecomputeMessages()
	rollout := all.SchemaFromRef(s.Properties["rollout"].Ref)
	rollout.Properties["batch"] = &huma.Schema{OneOf: []*huma.Schema{{Type: huma.TypeString}, {Type: huma.TypeInteger}}}
	rollout.PrecomputeMessages()
	selector := all.SchemaFromRef(all.Schema(reflect.TypeFor[module.Selector](), true, "").Ref)
	*selector = huma.Schema{OneOf: []*huma.Schema{
		{Type: huma.TypeString},
		{Type: huma.TypeObject, AdditionalProperties: &huma.Schema{Type: huma.TypeString}},
	}}
	selector.PrecomputeMessages()
	dhcp := all.SchemaFromRef(all.Schema(reflect.TypeFor[resource.DHCPOverrides](), true, "").Ref)
	dhcp.Properties["use-domains"] = &huma.Schema{OneOf: []*huma.Schema{
		{Type: huma.TypeString},
		{Type: huma.TypeBoolean},
	}}
	dhcp.PrecomputeMessages()
}
