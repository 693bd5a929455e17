package booter

import (
	"context"
	"time"

	"muster.internal/api"
)

// passPause returns how long a loop waits after a pass over n machines. When many machines boot at
// once, each causes changes, and a pass after every change would take time in proportion to n².
// With the pause, a loop's share of the CPU is constant.
func passPause(n int) time.Duration { return min(time.Duration(n)*time.Millisecond, time.Second) }

// maxMachineCalls limits the concurrent calls about single machines that use one API key. It is
// high enough for the control plane to commit them in batches, and leaves streams of the HTTP/2
// connection free for other calls.
const maxMachineCalls = 32

// A queuedControl makes calls about single machines wait their turn in the booter. Otherwise
// a boot storm queues them in the control plane, where they time out, and where they delay
// the reports of boot requests, whose results firmware is waiting for. Other calls do not wait.
type queuedControl struct {
	api.BooterService
	slots chan struct{}
}

func newQueuedControl(control api.BooterService) queuedControl {
	return queuedControl{control, make(chan struct{}, maxMachineCalls)}
}

// withSlot runs call once fewer than maxMachineCalls are in progress, unless ctx ends first.
func (q queuedControl) withSlot(ctx context.Context, call func() error) error {
	select {
	case q.slots <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-q.slots }()
	return call()
}

func (q queuedControl) Announce(ctx context.Context, a api.Announcement) (got api.Announced, err error) {
	err = q.withSlot(ctx, func() error {
		got, err = q.BooterService.Announce(ctx, a)
		return err
	})
	return got, err
}

func (q queuedControl) Survey(ctx context.Context, uuid string, s api.Survey) error {
	return q.withSlot(ctx, func() error { return q.BooterService.Survey(ctx, uuid, s) })
}

func (q queuedControl) ReportBurnIn(ctx context.Context, uuid string, r api.BusBurnInReport) error {
	return q.withSlot(ctx, func() error { return q.BooterService.ReportBurnIn(ctx, uuid, r) })
}

func (q queuedControl) TakeBundle(ctx context.Context, uuid string, r api.TakeRequest) (got api.TakenBundle, err error) {
	err = q.withSlot(ctx, func() error {
		got, err = q.BooterService.TakeBundle(ctx, uuid, r)
		return err
	})
	return got, err
}

func (q queuedControl) SetupProgress(ctx context.Context, uuid string, p api.SetupProgress) error {
	return q.withSlot(ctx, func() error { return q.BooterService.SetupProgress(ctx, uuid, p) })
}

func (q queuedControl) SetupComplete(ctx context.Context, uuid string, o api.SetupOutcome) error {
	return q.withSlot(ctx, func() error { return q.BooterService.SetupComplete(ctx, uuid, o) })
}

func (q queuedControl) SetupFailed(ctx context.Context, uuid string, o api.SetupOutcome) error {
	return q.withSlot(ctx, func() error { return q.BooterService.SetupFailed(ctx, uuid, o) })
}
