package planner

import (
	"testing"
	"time"

	"muster.internal/api/module"
)

func TestOnlyLargeBatchesAcceptOlderAnswers(t *testing.T) {
	for _, c := range []struct {
		batch module.Amount
		age   time.Duration
		alive bool
	}{
		{"500", 5 * time.Second, true},
		{"500", 6 * time.Second, false},
		{"10%", 10 * time.Second, true},
		{"10%", 11 * time.Second, false},
		{"100%", 30 * time.Second, true},
		{"100%", 31 * time.Second, false},
	} {
		k := &moduleState{desired: &module.Module{Rollout: module.Rollout{Batch: c.batch}}, progress: progress{total: 10_000}}
		if got := c.age <= k.maxAnswerAge(); got != c.alive {
			t.Errorf("batch %s of 10,000: an answer after %v counts: %v, want %v", c.batch, c.age, got, c.alive)
		}
	}
}
