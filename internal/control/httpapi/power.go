package httpapi

import (
	"context"
	"net/http"

	"muster.internal/api"
)

// registerPowerRoutes registers the routes of api.PowerService.
func (a *API) registerPowerRoutes() {
	type ownership struct {
		ID   string `path:"id" maxLength:"64"`
		Body api.OwnershipRequest
	}
	type confirmation struct {
		ID   string `path:"id" maxLength:"64"`
		Body api.ConfirmBMCRequest
	}
	handleList(a, op{method: get, path: "/v1/power", id: "list-power", summary: "List the machines that have a BMC, with their power states", actions: anyOf(api.ActMachineRead)}, Session.PowerStates)
	handleJSON(a, op{method: post, path: "/v1/power", id: "request-power", dryRun: true, summary: "Queue a power action for machines; each machine's operation shows the outcome", actions: anyOf(api.ActPower), status: http.StatusAccepted},
		func(ctx context.Context, s Session, in *body[api.PowerRequest]) (api.RequestedPower, error) {
			return s.RequestPower(ctx, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/power/{id}", id: "get-power", summary: "Get the ownership, BMC and power state of a machine, by server UUID or expected machine ID", actions: anyOf(api.ActMachineRead)},
		func(ctx context.Context, s Session, in *idInput) (api.MachinePower, error) {
			return s.MachinePower(ctx, in.ID)
		})
	handleJSON(a, op{method: get, path: "/v1/power/{id}/reading", id: "read-power", summary: "Have a machine's BMC read, and get its power state; waits up to 10 seconds", actions: anyOf(api.ActMachineRead)},
		func(ctx context.Context, s Session, in *idInput) (api.MachinePower, error) {
			return s.ReadPower(ctx, in.ID)
		})
	handleJSON(a, op{method: put, path: "/v1/power/{id}/ownership", id: "set-ownership", dryRun: true, summary: "Mark a machine as fleet-owned or shared", actions: anyOf(api.ActBMCManage)},
		func(ctx context.Context, s Session, in *ownership) (api.MachinePower, error) {
			return s.SetOwnership(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: put, path: "/v1/power/{id}/bmc", id: "confirm-bmc", dryRun: true, summary: "Log in to a BMC, check that it belongs to the machine, and store it; a dry run does not call it", actions: anyOf(api.ActBMCManage)},
		func(ctx context.Context, s Session, in *confirmation) (api.MachinePower, error) {
			return s.ConfirmBMC(ctx, in.ID, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/power/{id}/bmc", id: "remove-bmc", dryRun: true, summary: "End the power control of a machine", actions: anyOf(api.ActBMCManage)},
		func(ctx context.Context, s Session, in *idInput) error { return s.RemoveBMC(ctx, in.ID) })
	handleJSON(a, op{method: post, path: "/v1/bmc-probes", id: "probe-bmc", summary: "Read the certificate of a Redfish service, without sending credentials", actions: anyOf(api.ActBMCManage)},
		func(ctx context.Context, s Session, in *body[api.ProbeBMCRequest]) (api.BMCCertificate, error) {
			return s.ProbeBMC(ctx, in.Body)
		})
}
