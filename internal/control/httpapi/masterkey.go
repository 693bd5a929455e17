package httpapi

import (
	"context"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// registerMasterKeyRoutes registers the routes of api.MasterKeyService and api.ReplicaLinkService.
func (a *API) registerMasterKeyRoutes() {
	handleJSON(a, op{method: get, path: "/v1/master-key", id: "get-master-key", summary: "List the nodes that have the master key", actions: anyOf(api.ActKeyRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.MasterKeyStatus, error) { return s.MasterKey(ctx) })
	handleJSON(a, op{method: post, path: "/v1/master-key/rotate", id: "rotate-master-key", summary: "Replace the master key on every running replica", actions: anyOf(api.ActMasterKey)},
		func(ctx context.Context, s Session, _ *noInput) (api.MasterKeyStatus, error) {
			return s.RotateMasterKey(ctx)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/allow-master-key", id: "allow-master-key", dryRun: true, summary: "Let a node run a replica and fetch the master key", actions: anyOf(api.ActMasterKey)},
		func(ctx context.Context, s Session, in *idInput) (api.MasterKeyStatus, error) {
			return s.AllowKeyHolder(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/nodes/{id}/deny-master-key", id: "deny-master-key", summary: "Move a node's replica away, and revoke its database login", actions: anyOf(api.ActMasterKey)},
		func(ctx context.Context, s Session, in *idInput) (api.MasterKeyStatus, error) {
			return s.DenyKeyHolder(ctx, in.ID)
		})
	handleJSON(a, op{method: post, path: "/v1/link/replica", id: "link-replica", summary: "Get the master key and a database login, if an admin has allowed the node", actions: anyOf(api.ActLink), lenient: true},
		func(ctx context.Context, s Session, in *body[api.ReplicaRequest]) (api.ReplicaSetup, error) {
			return s.LinkReplica(ctx, in.Body)
		})
	handleStream(a, op{method: get, path: "/v1/link/replica/program", id: "link-replica-program", produces: blobMediaType, summary: "Download musterd, if an admin has allowed the node", actions: anyOf(api.ActLink)},
		func(ctx context.Context, s Session, _ *noInput) (func(huma.Context), error) {
			file, err := s.LinkReplicaProgram(ctx)
			if err != nil {
				return nil, err
			}
			return func(ctx huma.Context) { sendBlob(ctx, "", file) }, nil
		})
}
