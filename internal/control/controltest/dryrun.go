package controltest

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// DryRun returns what the requests would do that send makes through the client c.
func DryRun(ctx context.Context, c api.PlanService, send func(context.Context) error) (api.DryRunResult, error) {
	requests, err := api.Record(ctx, send)
	if err != nil {
		return api.DryRunResult{}, err
	}
	return c.DryRun(ctx, api.DryRunRequest{Requests: requests})
}

// Preview returns the impact that a dry run finds for a change. The fixture has no HTTP API that could run its requests.
func (f *Fixture) Preview(ctx context.Context, now time.Time, w planner.WhatIf) (planner.ChangePreview, error) {
	return featuresAt(f.Store, now).Planning.Preview(ctx, w)
}
