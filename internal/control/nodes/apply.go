package nodes

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var removedNodesQuery = db.Define("nodes/removed", `SELECT `+store.NodeColumns+` FROM nodes WHERE state = 'decommissioned' OR policy = 'expunged'`)

// FindConfigurable returns the nodes that a configuration can describe, which are neither decommissioned nor expunged.
func FindConfigurable(from db.Querier) ([]api.Node, error) {
	all, err := store.FindLiveNodes(from)
	return slices.DeleteFunc(all, func(n api.Node) bool { return n.Policy == api.PolicyExpunged }), err
}

// Resolve returns the node that each entry of list names, or nil if there is none. A node that has left the
// fleet draws a warning. Any other mistake is collected in invalidList.
func Resolve(t *store.Tx, list []api.NodeConfiguration, invalidList *store.FieldErrors) (named []*api.Node, warnings []string, err error) {
	current, err := FindConfigurable(t)
	if err != nil {
		return nil, nil, err
	}
	removed, err := db.Collect(t, removedNodesQuery, nil, store.ScanNode)
	if err != nil {
		return nil, nil, err
	}
	index, removedIndex := NewIndex(current), NewIndex(removed)
	named = make([]*api.Node, len(list))
	listed := map[string]bool{} // by node ID
	for i, want := range list {
		path, name := fmt.Sprintf("nodes[%d].node", i), strings.ToLower(want.Node)
		switch found := index[name]; {
		case len(found) == 0 && len(removedIndex[name]) > 0:
			warnings = append(warnings, fmt.Sprintf("node %s was removed from the fleet, so its document is ignored; delete the document", want.Node))
		case len(found) == 0:
			invalidList.Addf(path, "no node has the hostname, serial number or ID %.64q; "+
				"to label a machine before it joins, use an expected_machine document", want.Node)
		case len(found) > 1:
			invalidList.Addf(path, "%d nodes are named %s; use the node ID", len(found), want.Node)
		case listed[found[0].ID]:
			invalidList.Addf(path, "node %s is defined more than once", found[0].Title())
		default:
			listed[found[0].ID], named[i] = true, found[0]
		}
	}
	return named, warnings, nil
}

// ApplyLabels gives each listed node exactly its listed labels, unless its entry omits them. named is the
// result of Resolve. If prune is true and some entry has labels, every node without an entry loses its
// labels, except those that it got from an imported list of machines. Mistakes in the list are
// collected in invalidList instead of being returned. The caller must check the effect on placements
// with planning.ReviewChange.
func ApplyLabels(t *store.Tx, list []api.NodeConfiguration, named []*api.Node, prune bool, invalidList *store.FieldErrors) error {
	listed := map[string]bool{} // by node ID
	for i, n := range named {
		if n == nil {
			continue
		}
		listed[n.ID] = true
		if list[i].Labels == nil {
			continue
		}
		if err := invalidList.Collect(fmt.Sprintf("nodes[%d]", i), replaceLabels(t, n, list[i].Labels)); err != nil {
			return err
		}
	}
	hasLabels := slices.ContainsFunc(list, func(n api.NodeConfiguration) bool { return n.Labels != nil })
	if !prune || !hasLabels {
		return nil
	}
	all, err := FindConfigurable(t)
	if err != nil {
		return err
	}
	for i := range all {
		if n := &all[i]; !listed[n.ID] && len(n.Labels) > 0 {
			if err := pruneLabels(t, n); err != nil {
				return err
			}
		}
	}
	return nil
}

// FindImageDetail returns n with the details that api.NodeDetail.ImageProblem needs, and no others.
func (s *Service) FindImageDetail(from db.Querier, n api.Node) (api.NodeDetail, error) {
	d := api.NodeDetail{Node: n}
	images, err := store.FindInitrdOnlyImages(from, machineImagesQuery, n.ServerUUID)
	if err != nil {
		return d, err
	}
	d.InitrdOnlyImage = images[n.ServerUUID]
	if d.Link, err = store.FindLink(from, n.ID); err != nil {
		return d, err
	}
	s.MarkConnected(&d.Node)
	return d, nil
}

// pruneLabels removes all labels of a node except those that its entry in the imported list of
// machines (its api.ExpectedMachine) has with the same value.
func pruneLabels(t *store.Tx, n *api.Node) error {
	expected, err := store.FindExpected(t, store.MatchedExpectedQuery, n.ServerUUID)
	if err != nil {
		return err
	}
	keep := maps.Clone(n.Labels)
	maps.DeleteFunc(keep, func(key, value string) bool { return len(expected) == 0 || expected[0].Labels[key] != value })
	return replaceLabels(t, n, keep)
}

func replaceLabels(t *store.Tx, n *api.Node, labels map[string]string) error {
	c := api.LabelChange{Set: labels}
	for _, key := range slices.Sorted(maps.Keys(n.Labels)) {
		if _, kept := labels[key]; !kept {
			c.Remove = append(c.Remove, key)
		}
	}
	return t.LabelNode(n, c)
}

// An Index finds nodes by lowercase hostname, serial number or ID. An ID always finds exactly its own
// node, even if another node has that ID as its name.
type Index map[string][]*api.Node

// NewIndex returns an index of the given nodes. It points into the slice, and does not copy the nodes.
func NewIndex(all []api.Node) Index {
	x := Index{}
	for i := range all {
		n := &all[i]
		for _, name := range []string{n.Hostname, n.Serial} {
			if key := strings.ToLower(name); key != "" && !slices.Contains(x[key], n) {
				x[key] = append(x[key], n)
			}
		}
	}
	for i := range all {
		x[all[i].ID] = []*api.Node{&all[i]}
	}
	return x
}

// Name returns the most readable name that identifies only n.
func (x Index) Name(n api.Node) string {
	for _, name := range []string{n.Hostname, n.Serial} {
		if found := x[strings.ToLower(name)]; len(found) == 1 && found[0].ID == n.ID {
			return name
		}
	}
	return n.ID
}
