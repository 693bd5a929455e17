package httpapi

import (
	"context"

	"muster.internal/api"
)

type (
	collectionQuery struct {
		ID     string `path:"id" maxLength:"64" doc:"Node ID, or the server UUID of any machine"`
		Number int64  `query:"number" minimum:"0" doc:"Collection number; 0 selects the newest"`
	}
	diffQuery struct {
		ID   string `path:"id" maxLength:"64" doc:"Node ID, or the server UUID of any machine"`
		From int64  `query:"from" minimum:"0" doc:"Number of the earlier collection; 0 selects the previous one"`
		To   int64  `query:"to" minimum:"0" doc:"Number of the later collection; 0 selects the newest"`
	}
	firmwareQuery struct {
		Vendor string `query:"vendor" maxLength:"512"`
		Part   string `query:"part" required:"true" maxLength:"512"`
	}
)

// registerInventoryRoutes registers the routes of api.InventoryService.
func (a *API) registerInventoryRoutes() {
	add(a, op{method: get, path: "/v1/nodes/{id}/inventory", id: "get-inventory", summary: "Get a machine's hardware inventory and firmware warnings", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *collectionQuery) (api.Collection, error) {
			return s.NodeInventory(ctx, in.ID, in.Number)
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/inventories", id: "list-inventories", summary: "List a machine's inventory collections by node ID or server UUID, newest first", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (list[api.Collection], error) {
			return listed(s.NodeInventories(ctx, in.ID))
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/inventory-diff", id: "diff-inventory", summary: "Compare two inventory collections", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *diffQuery) (api.HardwareDiff, error) {
			return s.DiffInventory(ctx, in.ID, in.From, in.To)
		})
	add(a, op{method: get, path: "/v1/inventory/machines", id: "list-unadopted-machines", summary: "List known machines that are not part of the fleet", acts: may(api.ActMachineRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.UnadoptedMachine], error) {
			return listed(s.UnadoptedMachines(ctx))
		})
	add(a, op{method: get, path: "/v1/firmware-minimums", id: "list-firmware-minimums", summary: "List minimum firmware versions", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.FirmwareMinimum], error) {
			return listed(s.FirmwareMinimums(ctx))
		})
	add(a, op{method: put, path: "/v1/firmware-minimums", id: "set-firmware-minimum", summary: "Set the version below which a part's firmware causes a warning", acts: may(api.ActPolicyChange)},
		func(ctx context.Context, s Session, in *body[api.FirmwareMinimum]) (api.FirmwareMinimum, error) {
			return s.SetFirmwareMinimum(ctx, in.Body)
		})
	do(a, op{method: remove, path: "/v1/firmware-minimums", id: "remove-firmware-minimum", summary: "Delete a part's minimum firmware version", acts: may(api.ActPolicyChange), status: 204},
		func(ctx context.Context, s Session, in *firmwareQuery) error {
			return s.RemoveFirmwareMinimum(ctx, in.Vendor, in.Part)
		})
}
