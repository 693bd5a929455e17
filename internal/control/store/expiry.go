package store

import (
	"time"

	"muster.internal/internal/control/db"
)

// EndedRetention is how long an ended enrollment token, enrollment window or workload
// claim is retained. Its audit entries are kept.
const EndedRetention = 30 * 24 * time.Hour

// PurgeEnded deletes an ended enrollment token, enrollment window or workload claim. It
// rechecks the time, because another process may have reopened the window.
func (t *Tx) PurgeEnded(drop *db.Query, key string) (bool, error) {
	n, err := t.Exec(drop, key, db.Micros(t.Now.Add(-EndedRetention)))
	return n > 0, err
}
