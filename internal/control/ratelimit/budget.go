package ratelimit

import (
	"fmt"
	"sync"
)

// A Budget is an amount that callers borrow from, each up to a share.
type Budget struct {
	total, share int64

	mu    sync.Mutex
	free  int64
	taken map[string]int64
}

// NewBudget returns a budget of total, of which one key may hold share.
func NewBudget(total, share int64) *Budget {
	return &Budget{total: total, free: total, share: share, taken: map[string]int64{}}
}

// Describe describes the limits, for an error message. unit is what the budget counts.
func (b *Budget) Describe(unit string) string {
	return fmt.Sprintf("%d %s in total, and %d for each caller", b.total, unit, b.share)
}

// Take borrows n and reports whether that was possible.
func (b *Budget) Take(key string, n int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if n > b.free || b.taken[key]+n > b.share {
		return false
	}
	b.free -= n
	b.taken[key] += n
	return true
}

// Return gives back what Take borrowed.
func (b *Budget) Return(key string, n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.free += n
	b.taken[key] -= n
	if b.taken[key] == 0 {
		delete(b.taken, key)
	}
}
