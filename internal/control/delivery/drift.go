package delivery

import (
	"context"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	oldDriftQuery    = db.Define("reports/old-drift", `SELECT node_id FROM node_reports WHERE drift <> '' AND drift_ended_at <= $1`)
	forgetDriftQuery = db.Define("reports/forget-drift", `UPDATE node_reports SET drift = '' WHERE node_id = $1 AND drift_ended_at <= $2`)
)

// encodeDrift returns the resources of a report that were changed outside muster as JSON, or "" if there are none.
func encodeDrift(r resource.Report) string {
	drifted := selectRefs(func(l resource.Line) bool { return l.Drift || l.RecurringDrift })(r)
	if len(drifted) == 0 {
		return ""
	}
	text, _ := json.Marshal(EventRefs(drifted)) // strings always encode
	return string(text)
}

// ForgetDrift forgets the drift that agents corrected more than store.DriftRetention ago.
func (s *Service) ForgetDrift(ctx context.Context) error {
	before := s.Now().Add(-store.DriftRetention)
	ids, err := db.QueryRows[string](ctx, s.DB, "looking for old drift", oldDriftQuery, before)
	if err != nil {
		return err
	}
	if len(ids) == 0 {
		return nil
	}
	return s.Write(ctx, "forgetting old drift", s.Now(), api.SystemCaller, func(t *store.Tx) error {
		for _, id := range ids {
			if _, err := t.Exec(forgetDriftQuery, id, before); err != nil {
				return err
			}
		}
		return nil
	})
}
