package cli

import (
	"context"
	"slices"

	"muster.internal/api"
)

const forgottenHint = "a machine that was forgotten is named by its whole UUID: muster audit ls --after 0 -o json has that beside its serial number"

// formerNode finds the newest decommissioned node by its host name or its machine's
// UUID, which outlive the registration. What names two machines names none.
func formerNode(ns []api.Node, ref string) (api.Node, error) {
	var rs []api.Registration
	for _, n := range slices.Backward(ns) {
		if n.State == api.NodeDecommissioned {
			rs = append(rs, api.Registration{ServerUUID: n.ServerUUID, Hostname: n.Hostname, NodeID: n.ID})
		}
	}
	exact, found := match(rs, ref)
	if len(exact) > 0 {
		found = exact
	}
	if len(found) == 0 {
		return api.Node{}, &hinted{api.Problemf(api.CodeNotFound, "%q is no node, and names no machine", ref), "muster node ls --all"}
	}
	if slices.ContainsFunc(found, func(r api.Registration) bool { return r.ServerUUID != found[0].ServerUUID }) {
		return api.Node{}, &hinted{usagef("%q names former nodes of several machines: %s", ref, describeAll(found)), "muster node ls --all"}
	}
	return ns[slices.IndexFunc(ns, func(n api.Node) bool { return n.ID == found[0].NodeID })], nil
}

// pastUUID is uuidOf for commands that only read: an old name must not lead a change
// to a machine that is called otherwise by now.
func pastUUID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	uuid, unknown := uuidOf(ctx, f, ref)
	if !api.IsCode(unknown, api.CodeNotFound) {
		return uuid, unknown
	}
	ns, err := f.Nodes(ctx)
	if err != nil {
		return "", err
	}
	n, err := formerNode(ns, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return "", unknown
	}
	return n.ServerUUID, err
}

// endedAsExpunged tells whether a node's policy may mislead: a deletion or a factory
// reset sets it, too, and keeps nothing out.
func endedAsExpunged(n api.Node) bool {
	return n.State == api.NodeDecommissioned && n.Policy == api.PolicyExpunged
}

// nodePolicy is a node's policy for people.
func nodePolicy(n api.Node, tombstone *api.Expunged) string {
	if endedAsExpunged(n) && tombstone == nil {
		return "-"
	}
	return said(string(n.Policy))
}

// tombstonesOf are those that nodePolicy needs, by node.
func tombstonesOf(ctx context.Context, f api.Fleet, ns []api.Node) (map[string]*api.Expunged, error) {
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

// diskPolicy is a disk's policy for people. One that ended with its node has the
// policy expunged, however the node left.
func diskPolicy(d api.NodeDisk) string {
	if d.State == api.DiskDecommissioned {
		return "-"
	}
	return said(string(d.Policy))
}

// liveNodeOf is the node that would end with a machine's registration; nil: none.
func liveNodeOf(ctx context.Context, f api.Fleet, uuid string) (*api.Node, error) {
	ns, err := f.Nodes(ctx)
	for _, n := range ns {
		if n.State != api.NodeDecommissioned && (n.ServerUUID == uuid || n.ServerUUID == api.SwapUUID(uuid)) {
			return &n, err
		}
	}
	return nil, err
}
