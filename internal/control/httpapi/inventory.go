package httpapi

import (
	"context"

	"muster.internal/api"
)

type (
	collectionQuery struct {
		ID     string `path:"id" maxLength:"64" doc:"of a node, or the server UUID of a machine, adopted or not"`
		Number int64  `query:"number" minimum:"0" doc:"of the collection; 0: the newest"`
	}
	diffQuery struct {
		ID   string `path:"id" maxLength:"64" doc:"of a node, or the server UUID of a machine, adopted or not"`
		From int64  `query:"from" minimum:"0" doc:"number of the earlier collection; 0: the one before"`
		To   int64  `query:"to" minimum:"0" doc:"number of the later one; 0: the newest"`
	}
	firmwareQuery struct {
		Vendor string `query:"vendor" maxLength:"512"`
		Part   string `query:"part" required:"true" maxLength:"512"`
	}
)

// registerInventoryRoutes registers the routes of api.InventoryService.
func (a *API) registerInventoryRoutes() {
	add(a, op{method: get, path: "/v1/nodes/{id}/inventory", id: "get-inventory", summary: "Show what a node's machine is made of, and firmware below its minimum", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *collectionQuery) (api.Collection, error) {
			return s.NodeInventory(ctx, in.ID, in.Number)
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/inventories", id: "list-inventories", summary: "List the collections of a node's machine, or of any by its server UUID, the newest first", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *id) (list[api.Collection], error) {
			return listed(s.NodeInventories(ctx, in.ID))
		})
	add(a, op{method: get, path: "/v1/nodes/{id}/inventory-diff", id: "diff-inventory", summary: "Say what differs between two collections: what came, went, moved", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *diffQuery) (api.HardwareDiff, error) {
			return s.DiffInventory(ctx, in.ID, in.From, in.To)
		})
	add(a, op{method: get, path: "/v1/inventory/machines", id: "list-unadopted-machines", summary: "List machines that are known and not of the fleet", acts: may(api.ActMachineRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.UnadoptedMachine], error) {
			return listed(s.UnadoptedMachines(ctx))
		})
	add(a, op{method: get, path: "/v1/firmware-minimums", id: "list-firmware-minimums", summary: "List the versions below which firmware is warned of", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.FirmwareMinimum], error) {
			return listed(s.FirmwareMinimums(ctx))
		})
	add(a, op{method: put, path: "/v1/firmware-minimums", id: "set-firmware-minimum", summary: "State the version below which a part's firmware is warned of", acts: may(api.ActPolicyChange)},
		func(ctx context.Context, s Session, in *body[api.FirmwareMinimum]) (api.FirmwareMinimum, error) {
			return s.SetFirmwareMinimum(ctx, in.Body)
		})
	do(a, op{method: remove, path: "/v1/firmware-minimums", id: "remove-firmware-minimum", summary: "State no minimum for a part any more", acts: may(api.ActPolicyChange), status: 204},
		func(ctx context.Context, s Session, in *firmwareQuery) error {
			return s.RemoveFirmwareMinimum(ctx, in.Vendor, in.Part)
		})
}
