package httpapi

import (
	"context"

	"muster.internal/api"
)

type statusQuery struct {
	All bool `query:"all" doc:"List every attention item, install and rollout, instead of 10 of each kind"`
}

type machineViewQuery struct {
	Search         string `query:"search" maxLength:"256" doc:"Words that must each occur in the name, serial number, UUID, an ID, a MAC address or the address"`
	Status         string `query:"status" maxLength:"64" doc:"Filter by status, such as in_service"`
	Selector       string `query:"selector" maxLength:"1024" doc:"Filter by labels or properties, such as rack=r1,host!=web3"`
	NeedsAttention bool   `query:"needs_attention" doc:"Return only servers that have an attention item"`
	Sort           string `query:"sort" enum:"name,status,rack,serial,cpus,memory,last_seen" doc:"Sort order; name by default"`
	Descending     bool   `query:"descending" doc:"Reverse the order"`
	After          string `query:"after" maxLength:"4096" doc:"Cursor: the value of next in the previous page"`
	Limit          int    `query:"limit" minimum:"1" maximum:"1000" doc:"Page size; 100 by default"`
}

type machineRef struct {
	Ref string `path:"ref" maxLength:"512" doc:"ID, UUID, node ID, name, serial number, MAC address or IP address"`
}

// registerStatusRoutes registers the routes of api.StatusService.
func (a *API) registerStatusRoutes() {
	handleJSON(a, op{method: get, path: "/v1/status", id: "get-status", summary: "Summarize the fleet and list what needs attention", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *statusQuery) (api.FleetStatus, error) {
			return s.FleetStatus(ctx, api.StatusFilter{All: in.All})
		})
	handleJSON(a, op{method: get, path: "/v1/machine-views", id: "list-machine-views", summary: "List servers, each joined from its registration, boot records and node", actions: anyOf(api.ActMachineRead)},
		func(ctx context.Context, s Session, in *machineViewQuery) (api.MachineViewPage, error) {
			return s.MachineViews(ctx, api.MachineViewFilter{Search: in.Search, Status: api.MachineStatus(in.Status), Selector: in.Selector, NeedsAttention: in.NeedsAttention,
				Sort: api.MachineSort(in.Sort), Descending: in.Descending, After: in.After, Limit: in.Limit})
		})
	handleJSON(a, op{method: get, path: "/v1/machine-views/{ref}", id: "get-machine-view", summary: "Get a server with all its records", actions: anyOf(api.ActMachineRead)},
		func(ctx context.Context, s Session, in *machineRef) (api.MachineDetail, error) {
			return s.MachineView(ctx, in.Ref)
		})
}
