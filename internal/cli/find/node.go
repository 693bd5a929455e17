package find

import (
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// Node resolves a node's ID, name, serial number or UUID, or a prefix of the ID or UUID.
// If no live node matches and ref identifies a machine, it returns that machine's newest node.
func Node(ctx context.Context, f api.Fleet, ref string) (api.Node, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: ref})
	if err != nil {
		return api.Node{}, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	if i := slices.IndexFunc(ns, func(n api.Node) bool { return n.ID == low }); i >= 0 {
		return ns[i], nil
	}
	switch found := matchNodes(ns, low); {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return api.Node{}, cmdutil.WithHint(cmdutil.Usagef("%q matches %d nodes, such as %s and %s: use a longer prefix or a full ID", ref, len(found), found[0].ID, found[1].ID), "muster machine ls")
	}
	m, err := Registration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return findDecommissionedNode(ns, ref)
	}
	if err != nil {
		return api.Node{}, err
	}
	if ns, err = api.All(ctx, f.Nodes, api.NodeFilter{Name: m.ServerUUID}); err != nil {
		return api.Node{}, err
	}
	for i := len(ns) - 1; i >= 0; i-- {
		if ns[i].ServerUUID == m.ServerUUID {
			return ns[i], nil
		}
	}
	return api.Node{}, api.Problemf(api.CodeNotFound, "machine %s is %s and has no node", m.ServerUUID, m.State)
}

// matchNodes returns the nodes whose ID starts with ref, and the live nodes that ref names.
// A machine chooses its name and serial number, so they never stand for a full UUID or a MAC
// address.
func matchNodes(ns []api.Node, ref string) (found []api.Node) {
	_, notUUID := api.ParseUUID(ref)
	_, notMAC := api.ParseMAC(ref)
	for _, n := range ns {
		named := ref != "" && notUUID != nil && notMAC != nil && (strings.EqualFold(n.Hostname, ref) || strings.EqualFold(n.Serial, ref))
		if api.MatchesID(n.ID, ref) || n.State != api.NodeDecommissioned && (named || hasUUIDPrefix(n.ServerUUID, ref)) {
			found = append(found, n)
		}
	}
	return found
}

// DeletedMachineHint says how to name a machine that has no registration any more.
const DeletedMachineHint = "for a deleted machine, use its full UUID, which you can look up by serial number with muster audit ls --subject SERIAL -o json"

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
		return api.Node{}, cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no node or machine matches %q", ref), "muster machine ls")
	}
	if slices.ContainsFunc(found, func(r api.Registration) bool { return r.ServerUUID != found[0].ServerUUID }) {
		return api.Node{}, cmdutil.WithHint(cmdutil.Usagef("%q matches decommissioned nodes of several machines: %s", ref, DescribeRegistrations(found)), "muster machine ls --former")
	}
	return ns[slices.IndexFunc(ns, func(n api.Node) bool { return n.ID == found[0].NodeID })], nil
}

// HistoricalUUID is like UUID, but also searches decommissioned nodes. Use it
// only in read-only commands: an old name must not direct a change to a machine that
// has since been renamed.
func HistoricalUUID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	uuid, unknown := UUID(ctx, f, ref)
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

// NodeID is like Node, for an optional filter: it returns "" if ref is empty.
func NodeID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if ref == "" {
		return "", nil
	}
	n, err := Node(ctx, f, ref)
	return n.ID, err
}
