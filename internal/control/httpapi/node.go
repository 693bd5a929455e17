package httpapi

import (
	"context"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/lifecycle"
)

type nodeEvent struct {
	ID    string `path:"id" maxLength:"64"`
	Event string `path:"event" maxLength:"64" doc:"no-provision, quiesce, resume or graceful-remove"`
}

type commandRequest struct {
	Kind api.CommandKind `json:"kind" enum:"report_now,retire,rekey,reboot,reboot_drained"`
}

// registerNodeRoutes registers the routes of api.NodeService.
func (a *API) registerNodeRoutes() {
	handleList(a, op{method: get, path: "/v1/nodes", id: "list-nodes", summary: "List nodes", actions: anyOf(api.ActNodeRead, api.ActClaim)}, Session.Nodes)
	handleJSON(a, op{method: get, path: "/v1/nodes/{id}", id: "get-node", summary: "Get a node with its disks, placements and claims", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *idInput) (api.NodeDetail, error) { return s.Node(ctx, in.ID) })
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/{event}", id: "transition-node", dryRun: true, summary: "Change a node's policy (no-provision, quiesce, resume, graceful-remove)", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *nodeEvent) (api.Node, error) {
			e, err := parseEvent(lifecycle.Nodes, "a node", in.Event)
			if err != nil {
				return api.Node{}, err
			}
			return s.TransitionNode(ctx, in.ID, e)
		})
	handleJSON(a, op{method: put, path: "/v1/nodes/{id}/drain", id: "drain-node", dryRun: true, summary: "Drain a node, optionally overriding the disruption budget", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[api.Override]) (api.Node, error) {
			return s.DrainNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/reboots", id: "reboot-nodes", dryRun: true, summary: "Start a rolling reboot or image upgrade", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *body[api.RebootRequest]) (api.Rollout, error) {
			return s.RebootNodes(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/forced-reboots", id: "force-reboot", dryRun: true, summary: "Reboot nodes at once, overriding the disruption budget", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *body[api.ForceRebootRequest]) (api.RebootImpact, error) {
			return s.ForceReboot(ctx, in.Body)
		})
	handleJSON(a, op{method: put, path: "/v1/nodes/{id}/removal", id: "remove-node", dryRun: true, summary: "Remove a node gracefully, optionally keeping its boot records", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[api.RemoveNodeRequest]) (api.Node, error) {
			return s.RemoveNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/expunge", id: "expunge-node", dryRun: true, summary: "Permanently cut a node off from the fleet", actions: anyOf(api.ActExpunge)},
		func(ctx context.Context, s Session, in *idBody[api.ExpungeRequest]) (api.NodeDetail, error) {
			return s.ExpungeNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/fence", id: "fence-node", dryRun: true, summary: "Assert that an expunged node is off", actions: anyOf(api.ActExpunge)},
		func(ctx context.Context, s Session, in *idBody[api.FenceRequest]) (api.NodeDetail, error) {
			return s.FenceNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/acknowledge-foreign", id: "acknowledge-foreign", summary: "Accept the loss of workloads that muster does not manage", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idInput) (api.NodeDetail, error) {
			return s.AcknowledgeForeign(ctx, in.ID)
		})
	handleJSON(a, op{method: patch, path: "/v1/nodes/{id}/labels", id: "label-node", summary: "Set and remove labels of a node", actions: anyOf(api.ActNodeChange, api.ActPlanChange)},
		func(ctx context.Context, s Session, in *idBody[api.LabelChange]) (api.Node, error) {
			return s.LabelNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: patch, path: "/v1/node-labels", id: "label-nodes", dryRun: true, summary: "Set and remove labels of several nodes atomically", actions: anyOf(api.ActNodeChange, api.ActPlanChange)},
		func(ctx context.Context, s Session, in *body[api.BulkLabelChange]) (list[api.Node], error) {
			return newList(s.LabelNodes(ctx, in.Body))
		})
	handleJSON(a, op{method: put, path: "/v1/nodes/{id}/reservoir", id: "set-reservoir", summary: "Withhold capacity of a node from all placements; an empty value releases it", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[module.Capacity]) (api.Node, error) {
			return s.SetReservoir(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: put, path: "/v1/nodes/{id}/hostname", id: "rename-node", dryRun: true, summary: "Set a node's name", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[api.RenameRequest]) (api.Node, error) {
			return s.RenameNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: put, path: "/v1/nodes/{id}/note", id: "note-node", summary: "Set a node's note; an empty note removes it", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[api.Note]) (api.Node, error) {
			return s.NoteNode(ctx, in.ID, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/commands", id: "send-command", dryRun: true, summary: "Send a command to a node's agent (report_now, rekey, retire, reboot, reboot_drained)", actions: anyOf(api.ActNodeChange)},
		func(ctx context.Context, s Session, in *idBody[commandRequest]) (api.NodeCommand, error) {
			return s.SendCommand(ctx, in.ID, in.Body.Kind)
		})
}
