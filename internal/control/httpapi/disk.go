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
	add(a, op{method: get, path: "/v1/disks", id: "list-disks", summary: "List the disks that the fleet holds or held, by node", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.NodeDisk], error) {
			return listed(s.Disks(ctx))
		})
	add(a, op{method: get, path: "/v1/inventory/disks", id: "list-unadopted-disks", summary: "List disks that are plugged into nodes and not of the fleet", acts: may(api.ActNodeRead)},
		func(ctx context.Context, s Session, _ *nothing) (list[api.UnadoptedDisk], error) {
			return listed(s.UnadoptedDisks(ctx))
		})
	add(a, op{method: post, path: "/v1/nodes/{id}/disks", id: "adopt-disk", summary: "Take a disk that a node's inventory shows into the fleet", acts: may(api.ActNodeChange), status: 201},
		func(ctx context.Context, s Session, in *idBody[api.AdoptDiskRequest]) (api.AdoptedDisk, error) {
			return s.AdoptDisk(ctx, in.ID, in.Body)
		})
	add(a, op{method: post, path: "/v1/disks/{id}/{event}", id: "transition-disk", summary: "Change what is wanted of a disk (graceful-remove, keep)", acts: may(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *diskEvent) (api.NodeDisk, error) {
			e, err := event(lifecycle.Disks, "a disk", in.Event)
			if err != nil {
				return api.NodeDisk{}, err
			}
			return s.TransitionDisk(ctx, in.ID, e)
		})
	add(a, op{method: post, path: "/v1/disks/{id}/expunge", id: "expunge-disk", summary: "Say that a disk is gone or must go, for good", acts: may(api.ActExpunge)},
		func(ctx context.Context, s Session, in *idBody[api.ExpungeRequest]) (api.NodeDisk, error) {
			return s.ExpungeDisk(ctx, in.ID, in.Body)
		})
	add(a, op{method: post, path: "/v1/disks/{id}/replace", id: "replace-disk", summary: "Have another disk of the node take the place of one in its pool", acts: may(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[api.ReplaceDiskRequest]) (api.NodeDisk, error) {
			return s.ReplaceDisk(ctx, in.ID, in.Body)
		})
	add(a, op{method: patch, path: "/v1/disks/{id}/labels", id: "label-disk", summary: "Set and remove labels of a disk", acts: may(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[api.LabelChange]) (api.NodeDisk, error) {
			return s.LabelDisk(ctx, in.ID, in.Body)
		})
}
