package client

import (
	"context"
	"time"
)

// A Clock measures the time limits of requests. Its methods behave like the functions of the same names in
// the packages context and time.
type Clock interface {
	WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc)
	AfterFunc(d time.Duration, f func()) Timer
}

// A Timer is the result of Clock.AfterFunc. *time.Timer implements it.
type Timer interface {
	Reset(d time.Duration) bool
	Stop() bool
}

type systemClock struct{}

func (systemClock) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, d)
}

func (systemClock) AfterFunc(d time.Duration, f func()) Timer { return time.AfterFunc(d, f) }

func (a *Addresses) clock() Clock {
	if a.Clock == nil {
		return systemClock{}
	}
	return a.Clock
}
