package controlplane_test

import (
	"database/sql"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/testbed"
)

func TestReadyRequiresWrites(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	direct, err := sql.Open("pgx", p.StoreURL)
	p.OK(err)
	defer direct.Close()
	await := func(what string, ready bool) {
		t.Helper()
		var err error
		reached := testbed.Poll(func() bool {
			err = p.Control.Ready(t.Context())
			if ready {
				return err == nil
			}
			return api.IsCode(err, api.CodeUnavailable)
		})
		if !reached {
			t.Fatalf("%s: Ready returns %v", what, err)
		}
	}
	await("at the start", true)
	// Reads go on, as they do on a server whose synchronous standby is gone.
	tx, err := direct.Begin()
	p.OK(err)
	defer tx.Rollback()
	_, err = tx.Exec("LOCK TABLE replicas IN SHARE MODE")
	p.OK(err)
	await("while writes hang", false)
	p.OK(tx.Rollback())
	await("afterward", true)
}
