package cli

import (
	"context"
	"slices"

	"muster.internal/api"
)

const deletedMachineHint = "for a deleted machine, use its full UUID, which you can look up by serial number in muster audit ls --after 0 -o json"

// findDecommissionedNode returns the newest decommissioned node with the given hostname
// or machine UUID, both of which outlive the registration. It is an error if ref
// matches several machines.
func findDecommissionedNode(ns []api.Node, ref string) (api.Node, error) {
	var rs []api.Registration
	for _, n := range slices.Backward(ns) {
		if n.State == api.NodeDecommissioned {
			rs = append(rs, api.Registration{ServerUUID: n.ServerUUID, Hostname: n.Hostname, NodeID: n.ID})
		}
	}
	found := matchRegistrations(rs, ref)
	if len(found) == 0 {
		return api.Node{}, withHint(api.Problemf(api.CodeNotFound, "no node or machine matches %q", ref), "muster node ls --all")
	}
	if slices.ContainsFunc(found, func(r api.Registration) bool { return r.ServerUUID != found[0].ServerUUID }) {
		return api.Node{}, withHint(usagef("%q matches decommissioned nodes of several machines: %s", ref, describeRegistrations(found)), "muster node ls --all")
	}
	return ns[slices.IndexFunc(ns, func(n api.Node) bool { return n.ID == found[0].NodeID })], nil
}

// findHistoricalUUID is like findUUID, but also searches decommissioned nodes. Use it
// only in read-only commands: an old name must not direct a change to a machine that
// has since been renamed.
func findHistoricalUUID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	uuid, unknown := findUUID(ctx, f, ref)
	if !api.IsCode(unknown, api.CodeNotFound) {
		return uuid, unknown
	}
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: ref, State: api.NodeDecommissioned})
	if err != nil {
		return "", err
	}
	n, err := findDecommissionedNode(ns, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return "", unknown
	}
	return n.ServerUUID, err
}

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
	return sanitize(string(n.Policy))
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

// formatDiskPolicy returns a disk's policy for display. It hides the policy of a
// decommissioned disk, which is "expunged" however its node was removed.
func formatDiskPolicy(d api.NodeDisk) string {
	if d.State == api.DiskDecommissioned {
		return "-"
	}
	return sanitize(string(d.Policy))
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
