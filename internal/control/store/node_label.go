package store

import (
	"encoding/json"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var setNodeLabelsQuery = db.Define("nodes/labels", `UPDATE nodes SET labels = $2, lost_labels = $3, seq = $4 WHERE node_id = $1`)

// Audit actions for labels.
const (
	ActionLabel          = "label"
	actionDistrustLabels = "distrust_labels"
)

// LabelNode applies and audits a change to a node's labels. api.Node.LostLabels lists the labels
// whose latest change was lost in a restore. Setting or removing a label takes it off that list, even if
// its value stays the same.
func (t *Tx) LabelNode(n *api.Node, c api.LabelChange) error {
	labels, changed, err := c.Apply(n.Labels)
	if err != nil {
		return err
	}
	lost := slices.DeleteFunc(slices.Clone(n.LostLabels), func(key string) bool {
		return c.Set[key] != "" || slices.Contains(c.Remove, key)
	})
	if !changed && len(lost) == len(n.LostLabels) {
		return nil
	}
	n.Labels, n.LostLabels = labels, lost
	if err := t.TouchQuorum(n.ID); err != nil {
		return err
	}
	return t.saveLabels(n, ActionLabel, LabelDetail(c))
}

// MarkLabelsLost records that a restore has lost a change to these labels of a node; see
// api.Node.LostLabels. The lost change is not repeated, because that could move or remove placements.
func (t *Tx) MarkLabelsLost(n *api.Node, keys []string) error {
	n.LostLabels = slices.Compact(slices.Sorted(slices.Values(append(n.LostLabels, keys...))))
	return t.saveLabels(n, actionDistrustLabels, db.Detail{"labels": keys})
}

func (t *Tx) saveLabels(n *api.Node, action string, d db.Detail) error {
	seq, err := t.Audit(action, NodeSubject(n.ID), d)
	if err != nil {
		return err
	}
	labels, _ := json.Marshal(n.Labels) // strings always encode
	return t.UpdateOne(setNodeLabelsQuery, n.ID, string(labels), strings.Join(n.LostLabels, " "), seq)
}

// LabelDetail returns the audit detail of a change to labels.
func LabelDetail(c api.LabelChange) db.Detail {
	d := db.Detail{}
	if len(c.Set) > 0 {
		d["set"] = c.Set
	}
	if len(c.Remove) > 0 {
		d["removed"] = c.Remove
	}
	return d
}
