package machinecmd

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// endedAsExpunged reports whether a decommissioned node has the policy "expunged".
// Deletion and factory reset set that policy too, without creating the tombstone that
// bars the machine from registering.
func endedAsExpunged(n api.Node) bool {
	return n.State == api.NodeDecommissioned && n.Policy == api.PolicyExpunged
}

// formatNodePolicy returns a node's policy for display. It hides "expunged" if the
// machine has no tombstone, because the node then ended by deletion or factory reset.
func formatNodePolicy(n api.Node, tombstone *api.Expunged) string {
	if endedAsExpunged(n) && tombstone == nil {
		return "-"
	}
	return display.Clean(string(n.Policy))
}

// loadTombstones returns the records of expunged machines (tombstones) that
// formatNodePolicy needs, keyed by node ID.
func loadTombstones(ctx context.Context, f api.Fleet, ns []api.Node) (map[string]*api.Expunged, error) {
	all := map[string]*api.Expunged{}
	for _, n := range ns {
		if endedAsExpunged(n) {
			d, err := f.Node(ctx, n.ID)
			if err != nil {
				return nil, err
			}
			all[n.ID] = d.Expunged
		}
	}
	return all, nil
}

// findLiveNode returns the node that would be decommissioned with a machine's
// registration, or nil.
func findLiveNode(ctx context.Context, f api.Fleet, uuid string) (*api.Node, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: uuid, Live: true})
	for _, n := range ns {
		if n.State != api.NodeDecommissioned && (n.ServerUUID == uuid || n.ServerUUID == api.SwapUUID(uuid)) {
			return &n, err
		}
	}
	return nil, err
}
