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
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/inventory", id: "get-inventory", summary: "Get a machine's hardware inventory and firmware warnings", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *collectionQuery) (api.Collection, error) {
			return s.NodeInventory(ctx, in.ID, in.Number)
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/inventories", id: "list-inventories", summary: "List a machine's inventory collections by node ID or server UUID, newest first", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (list[api.Collection], error) {
			return newList(s.NodeInventories(ctx, in.ID))
		})
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}/inventory-diff", id: "diff-inventory", summary: "Compare two inventory collections", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *diffQuery) (api.HardwareDiff, error) {
			return s.DiffInventory(ctx, in.ID, in.From, in.To)
		})
	handleList(a, op{method: get, path: "/v1/inventory/machines", id: "list-unadopted-machines", summary: "List known machines that are not part of the fleet", actions: anyOf(api.ActMachineRead)}, Session.UnadoptedMachines)
	handleJSON(a, op{method: get, path: "/v1/firmware-minimums", id: "list-firmware-minimums", summary: "List minimum firmware versions", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, _ *noInput) (list[api.FirmwareMinimum], error) {
			return newList(s.FirmwareMinimums(ctx))
		})
	handleJSON(a, op{method: put, path: "/v1/firmware-minimums", id: "set-firmware-minimum", summary: "Set the version below which a part's firmware causes a warning", actions: anyOf(api.ActPolicyChange)},
		func(ctx context.Context, s Session, in *body[api.FirmwareMinimum]) (api.FirmwareMinimum, error) {
			return s.SetFirmwareMinimum(ctx, in.Body)
		})
	handleNoContent(a, op{method: remove, path: "/v1/firmware-minimums", id: "remove-firmware-minimum", dryRun: true, summary: "Delete a part's minimum firmware version", actions: anyOf(api.ActPolicyChange), status: 204},
		func(ctx context.Context, s Session, in *firmwareQuery) error {
			return s.RemoveFirmwareMinimum(ctx, in.Vendor, in.Part)
		})
}
