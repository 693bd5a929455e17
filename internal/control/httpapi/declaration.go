package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// registerDeclarationRoutes registers the routes of api.DeclarationService.
func (a *API) registerDeclarationRoutes() {
	handleJSON(a, op{method: put, path: "/v1/nodes/{id}/declaration", id: "declare", dryRun: true, summary: "Replace a node's own declaration", actions: anyOf(api.ActDeclare), limit: resource.MaxBytes},
		func(ctx context.Context, s Session, in *idBody[resource.Declaration]) (api.NodeDeclaration, error) {
			return s.Declare(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/declaration", id: "get-declaration", summary: "Get a node's declaration, with secrets replaced by hashes", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.NodeDeclaration, error) {
			return s.Declaration(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/resolve", id: "resolve-conflict", summary: "Decide whether an adopted resource is changed to match its declaration or left as it is", actions: anyOf(api.ActDeclare)},
		func(ctx context.Context, s Session, in *idBody[api.ConflictResolution]) (api.NodeDeclaration, error) {
			return s.ResolveConflict(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/report", id: "get-report", summary: "Get the report of a node's last apply", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.NodeReport, error) {
			return s.NodeReport(ctx, in.ID)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/briefing", id: "get-briefing", summary: "Summarize a node's last apply as ok, kept, unknown and failed resources", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (resource.Briefing, error) {
			return s.NodeBriefing(ctx, in.ID)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/owned", id: "get-owned", summary: "Get the resources that a node's agent manages", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.NodeOwned, error) {
			return s.NodeOwned(ctx, in.ID)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/profile", id: "get-profile", summary: "Get the machine profile that a node's agent reported", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.NodeProfile, error) {
			return s.NodeProfile(ctx, in.ID)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/health", id: "get-health", summary: "Get the results of a node's placement health checks", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.NodeHealth, error) {
			return s.NodeHealth(ctx, in.ID)
		})
}
