package controlplane_test

import (
	"database/sql"
	"errors"
	"testing"
	"time"

	. "muster.internal/internal/control/controltest"
)

func TestRefusalsOutlastDatabaseOutage(t *testing.T) {
	t.Parallel()
	c, clock := OpenControl(t)
	c.Core.Store.InjectFault(func(*sql.Conn, string) error { return errors.New("disk failure") })
	for range 50 {
		RefuseAnonymous(c, "192.0.2.1")
		clock.Advance(time.Hour)
		if c.Events.SaveDueRefusalsForTest(t.Context()) == nil {
			t.Fatal("the write succeeded")
		}
	}
	c.Core.Store.InjectFault(nil)
	if err := c.Events.SaveDueRefusalsForTest(t.Context()); err != nil {
		t.Fatal(err)
	}
	var counts string
	err := c.Core.Store.ReadPool().QueryRow(`SELECT group_concat(detail ->> 'count') FROM audit WHERE subject = 'request/login'`).Scan(&counts)
	if err != nil || counts != "1,49" {
		t.Errorf("the entries count %s refusals, want 1,49: %v", counts, err)
	}
}
