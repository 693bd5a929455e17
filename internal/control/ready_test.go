package control_test

import (
	"database/sql"
	"testing"
	"time"

	"muster.internal/api"
)

func TestReadyRequiresWrites(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	direct, err := sql.Open("pgx", p.store)
	p.ok(err)
	defer direct.Close()
	await := func(what string, ready bool) {
		t.Helper()
		for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
			err := p.c.Ready(t.Context())
			if ready && err == nil || !ready && api.IsCode(err, api.CodeUnavailable) {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s: Ready returns %v", what, err)
			}
		}
	}
	await("at the start", true)
	// Reads go on, as they do on a server whose synchronous standby is gone.
	tx, err := direct.Begin()
	p.ok(err)
	defer tx.Rollback()
	_, err = tx.Exec("LOCK TABLE replicas IN SHARE MODE")
	p.ok(err)
	await("while writes hang", false)
	p.ok(tx.Rollback())
	await("afterward", true)
}
