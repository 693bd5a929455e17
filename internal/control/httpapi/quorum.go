package httpapi

import (
	"context"

	"muster.internal/api"
)

type quorumInput struct {
	Name string `path:"name" maxLength:"256"`
}

type quorumBody[T any] struct {
	Name string `path:"name" maxLength:"256"`
	Body T
}

// registerQuorumRoutes registers the routes of api.QuorumService, and the agent's side of it.
func (a *API) registerQuorumRoutes() {
	handleJSON(a, op{method: get, path: "/v1/quorums", id: "get-quorum-status", summary: "Get the quorum policy, the trust quorums and their members", actions: anyOf(api.ActNodeRead)},
		func(ctx context.Context, s Session, in *api.QuorumFilter) (api.QuorumStatus, error) {
			return s.QuorumStatus(ctx, *in)
		})
	handleJSON(a, op{method: patch, path: "/v1/quorum-policy", id: "set-quorum-policy", dryRun: true, summary: "Change settings of the quorum policy", actions: anyOf(api.ActQuorumManage)},
		func(ctx context.Context, s Session, in *body[api.QuorumPolicyChange]) (api.QuorumPolicy, error) {
			return s.SetQuorumPolicy(ctx, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/quorums/{name}/rotate", id: "rotate-quorum", dryRun: true, summary: "Propose an epoch with a new secret", actions: anyOf(api.ActQuorumManage)},
		func(ctx context.Context, s Session, in *quorumBody[api.RotateQuorumRequest]) (api.Quorum, error) {
			return s.RotateQuorum(ctx, in.Name, in.Body)
		})
	handleJSON(a, op{method: post, path: "/v1/quorums/{name}/abort", id: "abort-quorum-epoch", dryRun: true, summary: "Abort an unfinished epoch", actions: anyOf(api.ActQuorumManage)},
		func(ctx context.Context, s Session, in *quorumBody[api.AbortEpochRequest]) (api.Quorum, error) {
			return s.AbortQuorumEpoch(ctx, in.Name, in.Body)
		})
	handleJSON(a, op{method: get, path: "/v1/quorums/{name}/certificate", id: "get-quorum-certificate", summary: "Get the certificate that the recovery key opens", actions: anyOf(api.ActQuorumManage)},
		func(ctx context.Context, s Session, in *quorumInput) (api.QuorumCertificate, error) {
			return s.QuorumCertificate(ctx, in.Name)
		})
	handleJSON(a, op{method: put, path: "/v1/link/quorum", id: "link-quorum", summary: "Report the state of the node's quorum member, and get its assignment", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[api.QuorumReport]) (api.QuorumAssignment, error) {
			return s.LinkQuorum(ctx, in.Body)
		})
}
