package main

import (
	"context"
	"slices"

	muster "muster.internal"
)

const forgottenHint = "a machine that was forgotten is named by its whole UUID: muster audit ls --after 0 -o json has that beside its serial number"

// formerNode finds the newest decommissioned node by its host name or its machine's
// UUID, which outlive the registration. What names two machines names none.
func formerNode(ns []muster.Node, ref string) (muster.Node, error) {
	var rs []muster.Registration
	for _, n := range slices.Backward(ns) {
		if n.State == muster.NodeDecommissioned {
			rs = append(rs, muster.Registration{ServerUUID: n.ServerUUID, Hostname: n.Hostname, NodeID: n.ID})
		}
	}
	exact, found := match(rs, ref)
	if len(exact) > 0 {
		found = exact
	}
	if len(found) == 0 {
		return muster.Node{}, &hinted{muster.Problemf(muster.CodeNotFound, "%q is no node, and names no machine", ref), "muster node ls --all"}
	}
	if slices.ContainsFunc(found, func(r muster.Registration) bool { return r.ServerUUID != found[0].ServerUUID }) {
		return muster.Node{}, &hinted{usagef("%q names former nodes of several machines: %s", ref, describeAll(found)), "muster node ls --all"}
	}
	return ns[slices.IndexFunc(ns, func(n muster.Node) bool { return n.ID == found[0].NodeID })], nil
}

// pastUUID is uuidOf for commands that only read: an old name must not lead a change
// to a machine that is called otherwise by now.
func pastUUID(ctx context.Context, f muster.Fleet, ref string) (string, error) {
	uuid, unknown := uuidOf(ctx, f, ref)
	if !muster.IsCode(unknown, muster.CodeNotFound) {
		return uuid, unknown
	}
	ns, err := f.Nodes(ctx)
	if err != nil {
		return "", err
	}
	n, err := formerNode(ns, ref)
	if muster.IsCode(err, muster.CodeNotFound) {
		return "", unknown
	}
	return n.ServerUUID, err
}

// endedAsExpunged tells whether a node's policy may mislead: a deletion or a factory
// reset sets it, too, and keeps nothing out.
func endedAsExpunged(n muster.Node) bool {
	return n.State == muster.NodeDecommissioned && n.Policy == muster.PolicyExpunged
}

// nodePolicy is a node's policy for people.
func nodePolicy(n muster.Node, tombstone *muster.Expunged) string {
	if endedAsExpunged(n) && tombstone == nil {
		return "-"
	}
	return said(string(n.Policy))
}

// tombstonesOf are those that nodePolicy needs, by node.
func tombstonesOf(ctx context.Context, f muster.Fleet, ns []muster.Node) (map[string]*muster.Expunged, error) {
	all := map[string]*muster.Expunged{}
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
func diskPolicy(d muster.NodeDisk) string {
	if d.State == muster.DiskDecommissioned {
		return "-"
	}
	return said(string(d.Policy))
}

// liveNodeOf is the node that would end with a machine's registration; nil: none.
func liveNodeOf(ctx context.Context, f muster.Fleet, uuid string) (*muster.Node, error) {
	ns, err := f.Nodes(ctx)
	for _, n := range ns {
		if n.State != muster.NodeDecommissioned && (n.ServerUUID == uuid || n.ServerUUID == muster.SwapUUID(uuid)) {
			return &n, err
		}
	}
	return nil, err
}
