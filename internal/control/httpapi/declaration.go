package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// registerDeclarationRoutes registers the routes of api.DeclarationService.
func (a *API) registerDeclarationRoutes() {
	add(a, op{method: put, path: "/v1/nodes/{id}/declaration", id: "declare", summary: "Tell a node what to be from now on", acts: may(api.ActDeclare), limit: resource.MaxBytes},
		func(ctx context.Context, s Session, in *idBody[resource.Declaration]) (api.NodeDeclaration, error) {
			return s.Declare(ctx, in.ID, in.Body)
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/declaration", id: "get-declaration", summary: "Show what a node is told to be; of secrets, the hashes", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (api.NodeDeclaration, error) {
			return s.Declaration(ctx, in.ID)
		})
	add(a, op{method: post, path: "/v1/nodes/{id}/resolve", id: "resolve-conflict", summary: "Say whether an adopted resource becomes as declared, or stays the machine's own", acts: may(api.ActDeclare)},
		func(ctx context.Context, s Session, in *idBody[api.ConflictResolution]) (api.NodeDeclaration, error) {
			return s.ResolveConflict(ctx, in.ID, in.Body)
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/report", id: "get-report", summary: "Show how the last apply of a node went", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (api.NodeReport, error) {
			return s.NodeReport(ctx, in.ID)
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/briefing", id: "get-briefing", summary: "Show the last apply of a node in four words: ok, kept, unknown, failed", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (resource.Briefing, error) {
			return s.NodeBriefing(ctx, in.ID)
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/owned", id: "get-owned", summary: "Show what the host of a node answers for", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (api.NodeOwned, error) { return s.NodeOwned(ctx, in.ID) })
	add(a, op{method: get, path: "/v1/nodes/{id}/profile", id: "get-profile", summary: "Show what the host of a node says of its machine", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (api.NodeProfile, error) {
			return s.NodeProfile(ctx, in.ID)
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/health", id: "get-health", summary: "Show what the host of a node sees of the placements that it checks", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (api.NodeHealth, error) {
			return s.NodeHealth(ctx, in.ID)
		})
}
