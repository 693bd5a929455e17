package power

import (
	"context"
	"maps"
	"slices"

	"muster.internal/internal/control/db"
)

var actingBMCsQuery = db.Define("bmcs/acting", `SELECT bmc_id FROM bmcs WHERE pending = $1 AND due_at <= $2`)

// addPoll records how to stop a call to a BMC that only reads, until remove is called.
func (s *Service) addPoll(bmcID string, stop context.CancelFunc) (remove func()) {
	s.polls.Store(&stop, bmcID)
	return func() { s.polls.Delete(&stop) }
}

// stopPollsInTheWay stops this replica's polls of the BMCs on which any replica acts, because a BMC
// has few sessions and may answer one request at a time.
func (s *Service) stopPollsInTheWay(ctx context.Context) error {
	polls := maps.Collect(s.polls.Range)
	if len(polls) == 0 {
		return nil
	}
	return s.Read(ctx, "looking for power actions", func(r *db.ReadTx) error {
		acting, err := db.Select[string](r, actingBMCsQuery, true, s.Now())
		slices.Sort(acting)
		for stop, id := range polls {
			if _, found := slices.BinarySearch(acting, id.(string)); found {
				(*stop.(*context.CancelFunc))()
			}
		}
		return err
	})
}
