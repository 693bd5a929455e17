package controltest

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// DryRun records the API requests that the function send makes, without executing them, and returns the result of a
// dry run of those requests through the client c.
func DryRun(ctx context.Context, c api.PlanService, send func(context.Context) error) (api.DryRunResult, error) {
	requests, err := api.Record(ctx, send)
	if err != nil {
		return api.DryRunResult{}, err
	}
	return c.DryRun(ctx, api.DryRunRequest{Requests: requests})
}

// Preview returns the impact of the change w. It stands in for a dry run, which needs the HTTP API
// that a Fixture lacks.
func (f *Fixture) Preview(ctx context.Context, now time.Time, w planner.WhatIf) (planner.ChangePreview, error) {
	return featuresAt(f.Store, now).Planning.Preview(ctx, w)
}
