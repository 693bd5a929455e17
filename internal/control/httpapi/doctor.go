package httpapi

import (
	"context"

	"muster.internal/api"
)

// registerDoctorRoutes registers the routes of api.DoctorService.
func (a *API) registerDoctorRoutes() {
	handleJSON(a, op{method: get, path: "/v1/diagnosis", id: "diagnose", summary: "Check the database, certificates, clocks, booters, images and backups", actions: anyOf(api.ActMetricsRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.Diagnosis, error) { return s.Diagnose(ctx) })
}
