package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

type diskEvent struct {
	ID    string `path:"id" maxLength:"64"`
	Event string `path:"event" maxLength:"64" doc:"graceful-remove or keep"`
}

// registerDiskRoutes registers the routes of api.DiskService.
func (a *API) registerDiskRoutes() {
	handleList(a, op{method: get, path: "/v1/disks", id: "list-disks", summary: "List adopted disks by node, including decommissioned ones", actions: anyOf(api.ActNodeRead, api.ActClaim)}, Session.Disks)
	handleList(a, op{method: get, path: "/v1/inventory/disks", id: "list-unadopted-disks", summary: "List disks that are attached to nodes but not adopted", actions: anyOf(api.ActNodeRead)}, Session.UnadoptedDisks)
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/disks", id: "adopt-disk", summary: "Adopt a disk from a node's inventory", actions: anyOf(api.ActNodeChange), status: 201},
		func(ctx context.Context, s Session, in *idBody[api.AdoptDiskRequest]) (api.AdoptedDisk, error) {
			return s.AdoptDisk(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/disks/{id}/{event}", id: "transition-disk", dryRun: true, summary: "Change a disk's policy (graceful-remove, keep)", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *diskEvent) (api.NodeDisk, error) {
			e, err := parseEvent(lifecycle.Disks, "a disk", in.Event)
			if err != nil {
				return api.NodeDisk{}, err
			}
			return s.TransitionDisk(ctx, in.ID, e)
		})
	handleJSON(a, op{method: post, path: "/v1/disks/{id}/expunge", id: "expunge-disk", dryRun: true, summary: "Permanently mark a disk as lost or unusable", actions: anyOf(api.ActExpunge)},
		func(ctx context.Context, s Session, in *idBody[api.ExpungeRequest]) (api.NodeDisk, error) {
			return s.ExpungeDisk(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/disks/{id}/replace", id: "replace-disk", dryRun: true, summary: "Replace a pool member with another disk of the node", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[api.ReplaceDiskRequest]) (api.NodeDisk, error) {
			return s.ReplaceDisk(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: patch, path: "/v1/disks/{id}/labels", id: "label-disk", summary: "Set and remove labels of a disk", actions: anyOf(api.ActNodeChange, api.ActPlanChange)},
		func(ctx context.Context, s Session, in *idBody[api.LabelChange]) (api.NodeDisk, error) {
			return s.LabelDisk(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: patch, path: "/v1/disk-labels", id: "label-disks", dryRun: true, summary: "Set and remove labels of several disks atomically", actions: anyOf(api.ActNodeChange, api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.BulkLabelChange]) (list[api.NodeDisk], error) {
			return newList(s.LabelDisks(ctx, in.Body))
		})
}
