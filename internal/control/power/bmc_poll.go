package power

import (
	"context"
	"maps"
	"slices"

	"muster.internal/internal/control/db"
)

var actingBMCsQuery = db.Define("bmcs/acting", `SELECT bmc_id FROM bmcs WHERE pending = $1 AND due_at <= $2`)

// addPoll registers a running poll or health check of a BMC, so that stopConflictingPolls can cancel it by
// calling the function stop. The caller must call the returned function when the poll has finished.
func (s *Service) addPoll(bmcID string, stop context.CancelFunc) (remove func()) {
	s.polls.Store(&stop, bmcID)
	return func() { s.polls.Delete(&stop) }
}

// stopConflictingPolls cancels this replica's polls of each BMC on which a power operation is due, even if
// another replica carries out that operation. A poll could delay the operation, because a BMC allows few
// sessions, and may answer only one request at a time.
func (s *Service) stopConflictingPolls(ctx context.Context) error {
	polls := maps.Collect(s.polls.Range)
	if len(polls) == 0 {
		return nil
	}
	return s.Read(ctx, "looking for power actions", func(r *db.ReadTx) error {
		acting, err := db.Select[string](r, actingBMCsQuery, true, s.Now())
		slices.Sort(acting)
		for key, id := range polls {
			if _, found := slices.BinarySearch(acting, id.(string)); found {
				stop := *key.(*context.CancelFunc)
				stop()
			}
		}
		return err
	})
}
