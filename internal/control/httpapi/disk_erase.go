package httpapi

import (
	"context"

	"muster.internal/api"
)

type erasurePlanInput struct {
	ID   string `path:"id" maxLength:"64"`
	Disk string `query:"disk" maxLength:"512" doc:"Serial number, WWN, path or ID of a disk of the node"`
}

// registerErasureRoutes registers the routes of api.ErasureService, and the agent's side of it.
func (a *API) registerErasureRoutes() {
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/erasure-plan", id: "plan-erasure", summary: "Show the disk that an erasure would destroy", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *erasurePlanInput) (api.ErasurePlan, error) {
			return s.PlanErasure(ctx, in.ID, in.Disk)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/erasures", id: "erase-disk", dryRun: true, summary: "Approve the erasure of a disk", actions: anyOf(api.ActErase), status: 201},
		func(ctx context.Context, s Session, in *idBody[api.EraseDiskRequest]) (api.Erasure, error) {
			return s.EraseDisk(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/machine-erasure-plan", id: "plan-machine-erasure", summary: "Show the disks that the erasure of a machine would destroy", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.MachineErasurePlan, error) {
			return s.PlanMachineErasure(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/machine-erasure", id: "erase-machine", dryRun: true, summary: "Approve the erasure of all disks of a machine whose node has left", actions: anyOf(api.ActErase)},
		func(ctx context.Context, s Session, in *idBody[api.EraseMachineRequest]) (api.NodeDetail, error) {
			return s.EraseMachine(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/booter/boot-records/{mac}/erasure-key", id: "register-erasure-key", summary: "Register the key of a machine that has booted to erase its disks", actions: anyOf(api.ActBooterInstall)},
		func(ctx context.Context, s Session, in *macBody[api.ErasureKeyRequest]) (api.ErasureContact, error) {
			return s.RegisterErasureKey(ctx, in.MAC, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/agent/erasure", id: "report-machine-erasure", summary: "Ask, with an erasure key, which disks to erase, or report on one", actions: anyOf(api.ActRegister), lenient: true},
		func(ctx context.Context, s Session, in *body[api.MachineErasureReport]) (api.MachineErasureReceipt, error) {
			return s.ReportMachineErasure(ctx, in.Body)
		})
	handleList(a, op{method: get, path: "/v1/erasures", id: "list-erasures", summary: "List erasures, newest first", actions: anyOf(api.ActNodeRead)}, Session.Erasures)
	handleJSON(a, op{method: get, path: "/v1/erasures/{id}", id: "get-erasure", summary: "Get an erasure", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.Erasure, error) { return s.Erasure(ctx, in.ID) })
	handleJSON(a, op{method: post, path: "/v1/erasures/{id}/cancel", id: "cancel-erasure", dryRun: true, summary: "Cancel an erasure", actions: anyOf(api.ActErase)},
		func(ctx context.Context, s Session, in *idBody[api.CancelErasureRequest]) (api.Erasure, error) {
			return s.CancelErasure(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/erasures/{id}/certificate", id: "get-erasure-certificate", summary: "Get the signed certificate of a verified erasure", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.ErasureCertificate, error) {
			return s.ErasureCertificate(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/link/erasure", id: "link-erasure", summary: "Ask to start an erasure, or report its progress or result", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[api.ErasureReport]) (api.ErasureReceipt, error) {
			return s.LinkErasure(ctx, in.Body)
		})
}
