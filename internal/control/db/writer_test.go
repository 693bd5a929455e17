package db

import (
	"context"
	"database/sql"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

// The writer's own time limit must not look like the end of the caller's context.
func TestBatchTimeoutBlamesTheDatabase(t *testing.T) {
	forEachEmptyDatabase(t, func(t *testing.T, url string, _ *sql.DB) {
		d := openDB(t, url)
		err := d.Write(t.Context(), "writing", time.Now(), api.SystemCaller, func(x *Tx) error {
			return x.conn.recordError(context.DeadlineExceeded)
		})
		if !api.IsCode(err, api.CodeUnavailable) || !strings.Contains(err.Error(), "the database is not responding; nothing was changed") {
			t.Errorf("error = %v", err)
		}
		check(t, auditOnce(t, d))
	})
}
