package store

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// A restore can bring back a label that gave an operator a node. Repeating the lost change could move or
// end placements, so the label stays, but counts for no operator's limit until it is set or removed again.

var (
	lostLabelsQuery    = db.Define("nodes/lost-labels", `SELECT lost_labels FROM nodes WHERE node_id = $1`)
	setLostLabelsQuery = db.Define("nodes/set-lost-labels", `UPDATE nodes SET lost_labels = $2, seq = $3 WHERE node_id = $1`)
)

// ActionDistrustLabels is the audit action for MarkLabelsLost.
const ActionDistrustLabels = "distrust_labels"

func (t *Tx) lostLabels(nodeID string) ([]string, error) {
	var text string
	_, err := t.Get(lostLabelsQuery, []any{nodeID}, &text)
	return strings.Fields(text), err
}

// MarkLabelsLost keeps some labels of a node from counting for operators' limits.
func (t *Tx) MarkLabelsLost(nodeID string, keys []string) error {
	lost, err := t.lostLabels(nodeID)
	if err != nil {
		return err
	}
	seq, err := t.Audit(ActionDistrustLabels, NodeSubject(nodeID), db.Detail{"labels": keys})
	if err != nil {
		return err
	}
	lost = slices.Compact(slices.Sorted(slices.Values(append(lost, keys...))))
	return t.UpdateOne(setLostLabelsQuery, nodeID, strings.Join(lost, " "), seq)
}

// ConfirmLabels undoes MarkLabelsLost for the labels that c sets or removes, and reports whether there
// were any. The node's labels must then be written in the same transaction.
func (t *Tx) ConfirmLabels(nodeID string, c api.LabelChange) (bool, error) {
	lost, err := t.lostLabels(nodeID)
	left := slices.DeleteFunc(slices.Clone(lost), func(key string) bool { return c.Set[key] != "" || slices.Contains(c.Remove, key) })
	if err != nil || len(left) == len(lost) {
		return false, err
	}
	return true, t.UpdateOne(setLostLabelsQuery, nodeID, strings.Join(left, " "), 0)
}
