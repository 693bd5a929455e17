package booter

import (
	"context"
	"fmt"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// burnInTimeout limits one call of exchangeBurnIn. It covers the wait for the reply of a machine that
// its hardware test (burn-in) keeps under full load, and passing that reply to the control plane.
const burnInTimeout = 2 * time.Minute

// firstBurnInPause is the pause after a burn-in's first report. It is short, so that an operator
// soon sees whether the tests have started. Later pauses double, up to BurnInOrder.ReportInterval.
const firstBurnInPause = 500 * time.Millisecond

// followBurnIns starts relayBurnIn for each connected machine for which the control plane currently
// orders a hardware test (burn-in). It keeps doing so until ctx is canceled.
func (b *Bus) followBurnIns(ctx context.Context) {
	var relayed sync.Map // the IDs of the connections for which relayBurnIn is running
	ended := make(chan struct{}, 1)
	for {
		changed := b.o.Machines.Changed()
		open := b.o.Machines.openBurnIns()
		for session := range open {
			c := b.findSession(session)
			if c == nil {
				continue
			}
			if _, running := relayed.LoadOrStore(session, true); !running {
				b.work.Go(func() {
					c.relayBurnIn(ctx)
					relayed.Delete(session)
					trySignal(ended)
				})
			}
		}
		ctxtime.Sleep(ctx, passPause(len(open))) // limits CPU use when changes come in quick succession
		select {
		case <-changed:
		case <-ended:
		case <-ctx.Done():
			return
		}
	}
}

// relayBurnIn repeatedly sends the current burn-in order to the machine, and the machine's report to
// the control plane. It returns after sending an empty order, which stops the burn-in. Each order
// and report holds the complete state, so a lost message or a restart needs no special handling.
func (c *busConn) relayBurnIn(ctx context.Context) {
	var last api.BurnInOrder
	for n := 0; ; n++ {
		order := c.bus.o.Machines.openBurnIns()[c.session]
		if order != last {
			last, n = order, 0 // a new order starts again with the shortest pause
		}
		err := c.exchangeBurnIn(ctx, order)
		if order.ID == "" || ctx.Err() != nil {
			return
		}
		if err != nil {
			c.bus.logRejection(c.source, c.uuid, c.mac, "cannot report on the machine's burn-in yet: "+err.Error())
		}
		if !c.awaitOtherOrder(ctx, order, backoff.Delay(firstBurnInPause, order.ReportInterval(), n)) {
			return
		}
	}
}

// awaitOtherOrder waits until the machine's burn-in order differs from the given one, or until the
// given pause has elapsed. It returns false if the connection or ctx has ended.
func (c *busConn) awaitOtherOrder(ctx context.Context, order api.BurnInOrder, pause time.Duration) bool {
	for due := time.After(pause); ; {
		changed := c.bus.o.Machines.Changed()
		if c.bus.o.Machines.openBurnIns()[c.session] != order {
			return true
		}
		select {
		case <-changed:
		case <-due:
			return true
		case <-c.closed:
			return false
		case <-ctx.Done():
			return false
		}
	}
}

// exchangeBurnIn sends a burn-in order to the machine, and passes its report to the control plane.
// If the machine's reply has no valid report, the burn-in is reported as done, with the reason in Problem.
func (c *busConn) exchangeBurnIn(ctx context.Context, order api.BurnInOrder) error {
	ctx, cancel := context.WithTimeout(ctx, burnInTimeout)
	defer cancel()
	reply, err := c.runScript(ctx, setup.BurnInScript, setup.BurnInEnv(order))
	if err != nil {
		return err
	}
	if order.ID == "" {
		return nil // the empty order stops the burn-in, so there is nothing to report
	}
	r := api.BusBurnInReport{Session: c.session}
	if reply.Status != "0" {
		err = fmt.Errorf("%s (exit status %s)", setup.CutReason(toolout.Cause(reply.Stderr, 200)), reply.Status)
	} else {
		err = parseObject([]byte(reply.Stdout), &r.Report, nil)
	}
	if err != nil {
		r.Report = api.BurnInReport{ID: order.ID, Done: true, Problem: "the machine gave no report: " + err.Error()}
	}
	return c.bus.o.Control.ReportBurnIn(ctx, c.uuid, r)
}
