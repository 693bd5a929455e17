package ratelimit

import (
	"fmt"
	"sync"
)

// A Budget limits how much of a resource is in use at once, both in total and by each caller.
type Budget struct {
	total, share int64

	mu    sync.Mutex
	free  int64
	taken map[string]int64
}

// NewBudget returns a Budget with the given total. maxShare is the most that one caller may borrow at a
// time.
func NewBudget(total, maxShare int64) *Budget {
	return &Budget{total: total, free: total, share: maxShare, taken: map[string]int64{}}
}

// Describe describes the limits, for an error message. unit is what the budget counts.
func (b *Budget) Describe(unit string) string {
	return fmt.Sprintf("%d %s in total, and %d for each caller", b.total, unit, b.share)
}

// Take borrows n units for the caller that key identifies. It returns false, and borrows nothing, if
// that would exceed the total or the caller's share.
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
