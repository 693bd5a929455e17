package store

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var SetNodeLabelsQuery = db.Define("nodes/labels", `UPDATE nodes SET labels = $2, seq = $3 WHERE node_id = $1`)

// ActionLabel is the audit action for changing labels.
const ActionLabel = "label"

// SetAuditedField writes an audit entry, then runs q to store value as JSON.
func (t *Tx) SetAuditedField(action, subject string, d db.Detail, q *db.Query, id string, value any) error {
	seq, err := t.Audit(action, subject, d)
	if err != nil {
		return err
	}
	text, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return t.UpdateOne(q, id, string(text), seq)
}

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
