package booter

import (
	"context"
	"fmt"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// burnInTimeout is how long a machine under full load gets to answer, and the control plane to take that answer.
const burnInTimeout = 2 * time.Minute

// followBurnIns starts relayBurnIn for each connection whose machine has an open burn-in.
func (b *Bus) followBurnIns(ctx context.Context) {
	var relayed sync.Map // by session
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
		ctxtime.Sleep(ctx, passPause(len(open)))
		select {
		case <-changed:
		case <-ended:
		case <-ctx.Done():
			return
		}
	}
}

// relayBurnIn keeps passing the current order to the machine, and its report to the control plane, until it has
// passed on the order to stop. Both are complete each time, so a lost message or a restart needs no care.
func (c *busConn) relayBurnIn(ctx context.Context) {
	for {
		order := c.bus.o.Machines.openBurnIns()[c.session]
		err := c.exchangeBurnIn(ctx, order)
		if order.ID == "" || ctx.Err() != nil {
			return
		}
		if err != nil {
			c.bus.logRejection(c.source, c.uuid, c.mac, "cannot report on the machine's burn-in yet: "+err.Error())
		}
		select {
		case <-time.After(order.ReportInterval()):
		case <-c.closed:
			return
		case <-ctx.Done():
			return
		}
	}
}

func (c *busConn) exchangeBurnIn(ctx context.Context, order api.BurnInOrder) error {
	ctx, cancel := context.WithTimeout(ctx, burnInTimeout)
	defer cancel()
	reply, err := c.runScript(ctx, setup.BurnInScript, setup.BurnInEnv(order))
	if err != nil || order.ID == "" {
		return err
	}
	r := api.BusBurnInReport{Session: c.session}
	if reply.Status != "0" {
		err = fmt.Errorf("%s (exit status %s)", setup.CutReason(tail(reply.Stderr, 200)), reply.Status)
	} else {
		err = parseObject([]byte(reply.Stdout), &r.Report, nil)
	}
	if err != nil {
		r.Report = api.BurnInReport{ID: order.ID, Done: true, Problem: "the machine gave no report: " + err.Error()}
	}
	return c.bus.o.Control.ReportBurnIn(ctx, c.uuid, r)
}
