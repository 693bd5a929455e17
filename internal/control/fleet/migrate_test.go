package fleet

import (
	"database/sql"
	"testing"

	"github.com/pressly/goose/v3"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// TestOutOfOrderMigrationIsApplied checks that a database that ran migrations out of order
// still opens and is consistent.
func TestOutOfOrderMigrationIsApplied(t *testing.T) {
	t.Parallel()
	for _, order := range [][]int64{{6}, {7, 6}, {6, 7}} {
		unmigrated(t, func(t *testing.T, shared bool, at func(testing.TB) string) {
			url := at(t)
			ctx := t.Context()
			if err := db.WithMigrator(ctx, url, func(p *goose.Provider, _ *sql.DB) {
				if _, err := p.UpTo(ctx, 4); err != nil {
					t.Fatal(err)
				}
				for _, v := range order {
					if _, err := p.ApplyVersion(ctx, v, true); err != nil {
						t.Fatalf("version %d before 5: %v", v, err)
					}
				}
			}); err != nil {
				t.Fatal(err)
			}
			s := openFleet(t, url)
			setUpSite(t, s)
			announceAndSurvey(t, s, machineNo(1), startTime)
			if ms := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{})); len(ms) != 1 {
				t.Errorf("%d machines", len(ms))
			}
			checkStore(t, s)
		})
	}
}
