package history

import (
	"context"
	"time"

	"muster.internal/api"
)

// RetrySeconds is how long an agent or booter waits before it repeats a request that was refused
// because the control plane is in recovery mode.
const RetrySeconds = 5

// ErrRecovering returns the error with which requests are refused in recovery mode. The control plane
// enters that mode when its database has lost recent changes, as after a restore from a backup.
func ErrRecovering() error {
	p := api.Problemf(api.CodeUnavailable, "the control plane is in recovery mode because its database went back in time; "+
		"an admin must review it with muster admin recovery show, and resume")
	p.Type, p.RetryAfter = api.TypeRecovery, RetrySeconds
	return p
}

// CheckNotRecovering returns ErrRecovering in recovery mode.
func (h *Cache) CheckNotRecovering(ctx context.Context) error {
	v, err := h.Recent(ctx)
	if err != nil {
		return err
	}
	if v.Active {
		return ErrRecovering()
	}
	return nil
}

// ServingSince returns when this replica began to serve booters: at its start, or at the end of
// recovery mode.
func (h *Cache) ServingSince() time.Time {
	if v := h.latest.Load(); v != nil && v.ResumedAt.After(h.opened) {
		return v.ResumedAt
	}
	return h.opened
}

// Recovering reports whether the control plane is in recovery mode. The answer is at most MaxLag old.
func (h *Cache) Recovering(ctx context.Context) (bool, error) {
	v, err := h.Recent(ctx)
	if err != nil {
		return false, err
	}
	return v.Active, nil
}

// UnlessRecovering calls work, except in recovery mode. Background tasks need not use it, because the
// scheduler pauses them in that mode.
func (h *Cache) UnlessRecovering(ctx context.Context, work func(context.Context) error) error {
	recovering, err := h.Recovering(ctx)
	if err != nil {
		return err
	}
	if recovering {
		return nil
	}
	return work(ctx)
}
