package httpapi

import (
	"context"

	"muster.internal/api"
)

type rolloutBody[T any] struct {
	Ref  string `path:"ref" maxLength:"128" doc:"Rollout ID, or a module name for its latest rollout"`
	Body T
}

// registerRolloutRoutes registers the routes of api.RolloutService.
func (a *API) registerRolloutRoutes() {
	type ref struct {
		Ref string `path:"ref" maxLength:"128" doc:"Rollout ID, or a module name for its latest rollout"`
	}
	handleList(a, op{method: get, path: "/v1/rollouts", id: "list-rollouts", summary: "List current and recent rollouts, newest first", actions: anyOf(api.ActPlanRead)}, Session.Rollouts)
	handleJSON(a, op{method: get, path: "/v1/rollouts/{ref}", id: "get-rollout", summary: "Get a rollout, its progress and what it is waiting for", actions: anyOf(api.ActPlanRead)},
		func(ctx context.Context, s Session, in *ref) (api.RolloutDetail, error) {
			return s.Rollout(ctx, in.Ref)
		})
	handleJSON(a, op{method: post, path: "/v1/rollouts/{ref}/pause", id: "pause-rollout", summary: "Stop a rollout from starting further changes", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *rolloutBody[api.RolloutRequest]) (api.Rollout, error) {
			return s.PauseRollout(ctx, in.Ref, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/rollouts/{ref}/resume", id: "resume-rollout", dryRun: true, summary: "Continue a rollout; with force, it ignores the disruption budget and failures", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *rolloutBody[api.ResumeRolloutRequest]) (api.Rollout, error) {
			return s.ResumeRollout(ctx, in.Ref, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/rollouts/{ref}/undo", id: "undo-rollout", dryRun: true, summary: "Abandon a rollout and return to the previous version", actions: anyOf(api.ActPlanChange)},
		func(ctx context.Context, s Session, in *rolloutBody[api.RolloutRequest]) (api.Rollout, error) {
			return s.UndoRollout(ctx, in.Ref, in.Body)
		})
}
