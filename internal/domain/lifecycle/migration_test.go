package lifecycle

import (
	"testing"

	"muster.internal/api"
)

func TestMigrationLifecycle(t *testing.T) {
	if len(migrationLifecycle.states) != len(api.MigrationStates) {
		t.Errorf("the table has %d states, and the API %d", len(migrationLifecycle.states), len(api.MigrationStates))
	}
	for _, def := range migrationLifecycle.states {
		s := api.MigrationState(def.State)
		if s.Ended() != (MigrationTimeout(s) == 0) {
			t.Fatalf("%s has the timeout %v", s, MigrationTimeout(s))
		}
		for _, r := range migrationLifecycle.rows {
			if next, _ := ApplyMigration(s, r.On); next != s && (s.Ended() || next.Ended() && s != api.MigrationCleaningUp) {
				t.Errorf("%s leads from %s to %s", r.On, s, next)
			}
		}
		if !s.Ended() {
			if next, allowed := ApplyMigration(s, def.End.Raises); !allowed || string(next) != def.End.LeadsTo {
				t.Errorf("%s times out to %s, not %s", s, next, def.End.LeadsTo)
			}
		}
	}
}
