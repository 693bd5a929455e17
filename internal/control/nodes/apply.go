package nodes

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/store"
)

// ApplyLabels gives each listed node exactly its listed labels. If prune is true, every other node loses
// its labels, except those that it got from an imported list of machines. Mistakes in the list are
// collected in invalidList instead of being returned. The caller must check the effect on placements
// with planning.ReviewChange.
func ApplyLabels(t *store.Tx, list []api.NodeLabels, prune bool, invalidList *store.FieldErrors) error {
	all, err := store.FindLiveNodes(t)
	if err != nil {
		return err
	}
	index := NewIndex(all)
	listed := map[string]bool{} // by node ID
	for i, want := range list {
		path := fmt.Sprintf("nodes[%d]", i)
		switch found := index[strings.ToLower(want.Node)]; {
		case len(found) == 0:
			invalidList.Addf(path+".node", "no node has the hostname, serial number or ID %.64q; "+
				"to label a machine before it joins, use an expected_machine document", want.Node)
		case len(found) > 1:
			invalidList.Addf(path+".node", "%d nodes are named %s; use the node ID", len(found), want.Node)
		case listed[found[0].ID]:
			invalidList.Addf(path+".node", "node %s is defined more than once", found[0].Title())
		default:
			listed[found[0].ID] = true
			if err := invalidList.Collect(path, replaceLabels(t, found[0], want.Labels)); err != nil {
				return err
			}
		}
	}
	for i := range all {
		if n := &all[i]; prune && !listed[n.ID] && len(n.Labels) > 0 {
			if err := pruneLabels(t, n); err != nil {
				return err
			}
		}
	}
	return nil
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
