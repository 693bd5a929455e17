package httpapi

import (
	"context"

	"muster.internal/api"
)

type progressQuery struct {
	UUID  string `path:"uuid" maxLength:"64"`
	Epoch int64  `query:"epoch" minimum:"0" doc:"of which setup; 0: the newest"`
	After int64  `query:"after" minimum:"0" doc:"only lines with a higher number"`
	Wait  int    `query:"wait" minimum:"0" maximum:"60" doc:"seconds to wait for a line, or for the end"`
}

type operationQuery struct {
	ID    string `path:"id" maxLength:"64" doc:"the operation id that the approval answered with"`
	After int64  `query:"after" minimum:"0" doc:"only lines with a higher number"`
}

// registerSetupRoutes registers the routes of api.SetupService.
func (a *API) registerSetupRoutes() {
	add(a, op{method: post, path: "/v1/registrations/{uuid}/plan-setup", id: "plan-setup", summary: "Show the pool that an approval would build", acts: may(api.ActSetupPlan)},
		func(ctx context.Context, s Session, in *uuidBody[api.SetupRequest]) (api.SetupPlan, error) {
			return s.PlanSetup(ctx, in.UUID, in.Body)
		})
	add(a, op{method: post, path: "/v1/registrations/{uuid}/approve-setup", id: "approve-setup", summary: "Approve destroying what is on the planned disks", acts: may(api.ActSetupApprove)},
		func(ctx context.Context, s Session, in *uuidBody[api.SetupApproval]) (api.SetupGrant, error) {
			return s.ApproveSetup(ctx, in.UUID, in.Body)
		})
	add(a, op{method: get, path: "/v1/registrations/{uuid}/progress", id: "get-progress", summary: "Show how a machine's setup goes or went", acts: may(api.ActRegistrationRead), long: true},
		func(ctx context.Context, s Session, in *progressQuery) (api.InstallLog, error) {
			return s.InstallLog(ctx, api.InstallQuery{ServerUUID: in.UUID, Epoch: in.Epoch, After: in.After, Wait: seconds(in.Wait)})
		})
	add(a, op{method: get, path: "/v1/install-logs/{id}", id: "get-install-log", summary: "Show an install log by its operation", acts: may(api.ActRegistrationRead)},
		func(ctx context.Context, s Session, in *operationQuery) (api.InstallLog, error) {
			return s.InstallLog(ctx, api.InstallQuery{OperationID: in.ID, After: in.After})
		})
}
