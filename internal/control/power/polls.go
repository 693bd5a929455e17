package power

import (
	"context"
	"slices"
	"sync"

	"muster.internal/internal/control/db"
)

var actingBMCsQuery = db.Define("bmcs/acting", `SELECT bmc_id FROM bmcs WHERE pending = $1 AND due_at <= $2`)

// runningPolls are this replica's calls to BMCs that only read. They give way to an operation,
// because a BMC has few sessions and may answer one request at a time.
type runningPolls struct {
	mu    sync.Mutex
	byBMC map[string][]*context.CancelFunc
}

// add records how to stop a poll of a BMC, until remove is called.
func (p *runningPolls) add(id string, stop context.CancelFunc) (remove func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byBMC == nil {
		p.byBMC = map[string][]*context.CancelFunc{}
	}
	p.byBMC[id] = append(p.byBMC[id], &stop)
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.byBMC[id] = slices.DeleteFunc(p.byBMC[id], func(other *context.CancelFunc) bool { return other == &stop })
		if len(p.byBMC[id]) == 0 {
			delete(p.byBMC, id)
		}
	}
}

func (p *runningPolls) stop(ids []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, id := range ids {
		for _, stop := range p.byBMC[id] {
			(*stop)()
		}
	}
}

func (p *runningPolls) isEmpty() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.byBMC) == 0
}

// stopPollsInTheWay stops this replica's polls of the BMCs on which another replica acts.
func (s *Service) stopPollsInTheWay(ctx context.Context) error {
	if s.polls.isEmpty() {
		return nil
	}
	return s.Read(ctx, "looking for power actions", func(r *db.ReadTx) error {
		ids, err := db.Column[string](r, actingBMCsQuery, []any{true, db.Micros(s.Now())})
		s.polls.stop(ids)
		return err
	})
}
