package planning

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	updateMigrationQuery = db.Define("moves/migration", `UPDATE moves SET migration = $2 WHERE move_id = $1`)
	// endMigrationQuery records how a live migration ended. It overwrites the outcome that syncPlacements
	// has derived from the state of the placement on the destination node, because that state is the same
	// for a failed migration and a canceled one.
	endMigrationQuery = db.Define("moves/end-migration", `UPDATE moves SET outcome = $2, ended_at = $3 WHERE move_id = $1`)
)

// ActionMigration returns the audit action for a live migration entering state s.
func ActionMigration(s api.MigrationState) string { return "migration_" + string(s) }

var migrationOutcomes = map[api.MigrationState]api.MoveOutcome{
	api.MigrationCompleted: api.MoveDone,
	api.MigrationFailed:    api.MoveFailed,
	api.MigrationCanceled:  api.MoveCancelled,
}

// syncMigrations updates the rows in the table moves for the live migrations that differ between two
// target blueprints, and audits each change of state. prev may be nil.
func syncMigrations(t *store.Tx, prev, next *api.Blueprint) error {
	before := map[string]*api.MigrationAttempt{} // by the ID of the destination's placement
	if prev != nil {
		for i := range prev.Guests {
			if m := prev.Guests[i].Migration; m != nil {
				before[m.Destination.Placement] = m
			}
		}
	}
	for i := range next.Guests {
		g := &next.Guests[i]
		if g.Migration == nil {
			continue
		}
		old := before[g.Migration.Destination.Placement]
		stateChanged := old == nil || old.State != g.Migration.State
		if stateChanged || old.CopiedMiB != g.Migration.CopiedMiB {
			if err := saveMigration(t, g, stateChanged); err != nil {
				return err
			}
		}
	}
	return nil
}

// saveMigration stores the live migration of a virtual machine in the migration's row of the table moves.
// If stateChanged is set, it also audits the new state.
func saveMigration(t *store.Tx, g *api.Guest, stateChanged bool) error {
	m, id := g.Migration, g.Migration.Destination.Placement
	document, err := json.Marshal(m)
	if err != nil {
		return err
	}
	if _, err := t.Exec(updateMigrationQuery, id, string(document)); err != nil {
		return err
	}
	if !stateChanged {
		return nil
	}
	if m.State.Ended() {
		if _, err := t.Exec(endMigrationQuery, id, string(migrationOutcomes[m.State]), t.Now); err != nil {
			return err
		}
	}
	detail := db.Detail{
		"module": g.Module, "name": g.Name,
		"from_node": m.Source.Node, "to_node": m.Destination.Node,
		"reason": m.Reason, "attempt": m.Attempt,
	}
	if m.Error != "" {
		detail["error"] = m.Error
	}
	_, err = t.Audit(ActionMigration(m.State), "placement/"+id, detail)
	return err
}
