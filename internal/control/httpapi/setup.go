package httpapi

import (
	"context"

	"muster.internal/api"
)

type progressQuery struct {
	UUID  string `path:"uuid" maxLength:"64"`
	Epoch int64  `query:"epoch" minimum:"0" doc:"Setup epoch; 0 selects the newest"`
	After int64  `query:"after" minimum:"0" doc:"Return only lines with a higher number"`
	Wait  int    `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for a new line or the end of the setup"`
}

type operationQuery struct {
	ID    string `path:"id" maxLength:"64" doc:"Operation ID from the approval's response"`
	After int64  `query:"after" minimum:"0" doc:"Return only lines with a higher number"`
}

// registerSetupRoutes registers the routes of api.SetupService.
func (a *API) registerSetupRoutes() {
	handleJSON(a, op{method: post, path: "/v1/registrations/{uuid}/plan-setup", id: "plan-setup", summary: "Preview the pool that an approval would build", actions: anyOf(api.ActSetupPlan)},
		func(ctx context.Context, s Session, in *uuidBody[api.SetupRequest]) (api.SetupPlan, error) {
			return s.PlanSetup(ctx, in.UUID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/registrations/{uuid}/approve-setup", id: "approve-setup", dryRun: true, summary: "Approve a setup, destroying the data on the planned disks", actions: anyOf(api.ActSetupApprove)},
		func(ctx context.Context, s Session, in *uuidBody[api.SetupApproval]) (api.SetupGrant, error) {
			return s.ApproveSetup(ctx, in.UUID, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/registrations/{uuid}/progress", id: "get-progress", summary: "Get the install log of a machine's setup", actions: anyOf(api.ActRegistrationRead), long: true},
		func(ctx context.Context, s Session, in *progressQuery) (api.InstallLog, error) {
			return s.InstallLog(ctx, api.InstallQuery{ServerUUID: in.UUID, Epoch: in.Epoch, After: in.After, Wait: secondsToDuration(in.Wait)})
		})
	handleJSON(a, op{method: get, path: "/v1/install-logs/{id}", id: "get-install-log", summary: "Get an install log by operation ID", actions: anyOf(api.ActRegistrationRead)},
		func(ctx context.Context, s Session, in *operationQuery) (api.InstallLog, error) {
			return s.InstallLog(ctx, api.InstallQuery{OperationID: in.ID, After: in.After})
		})
}
