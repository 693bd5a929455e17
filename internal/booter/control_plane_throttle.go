package booter

import (
	"context"
	"time"

	"muster.internal/api"
)

// passPause returns how long a background loop of the booter waits after it has gone through n
// machines. When n machines boot at once, each of them wakes the loop, and going through all of them
// every time would take time in proportion to n². The pause grows with n like the work does, up to
// one second, so the loop's share of the CPU stays the same.
func passPause(n int) time.Duration { return min(time.Duration(n)*time.Millisecond, time.Second) }

// maxMachineCalls limits the concurrent calls about single machines that use one API key. It is
// high enough for the control plane to commit them in batches, and leaves streams of the HTTP/2
// connection free for other calls.
const maxMachineCalls = 32

// A queuedControl is a client of the control plane that limits how many calls about a single
// machine, such as Announce, are in progress at once. The excess calls wait in the booter. When many
// machines boot together, those calls would otherwise queue in the control plane and time out there.
// They would also delay the booter's reports of boot requests, whose results the machines' firmware
// is waiting for. All other methods pass through without waiting.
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

func (q queuedControl) ReportTask(ctx context.Context, uuid string, r api.BusTaskReport) error {
	return q.withSlot(ctx, func() error { return q.BooterService.ReportTask(ctx, uuid, r) })
}

func (q queuedControl) TakeBundle(ctx context.Context, uuid string, r api.TakeRequest) (got api.TakenBundle, err error) {
	err = q.withSlot(ctx, func() error {
		got, err = q.BooterService.TakeBundle(ctx, uuid, r)
		return err
	})
	return got, err
}

func (q queuedControl) PermitSetup(ctx context.Context, uuid string, r api.SetupPermitRequest) error {
	return q.withSlot(ctx, func() error { return q.BooterService.PermitSetup(ctx, uuid, r) })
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
