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

// taskTimeout limits one call of exchangeTask. It covers the wait for the reply of a machine that
// its hardware test (burn-in) keeps under full load, and passing that reply to the control plane.
const taskTimeout = 2 * time.Minute

// firstTaskPause is the pause after a task's first report. It is short, so that an operator
// soon sees whether it has started. Later pauses double, up to BusTask.ReportInterval.
const firstTaskPause = 500 * time.Millisecond

// followTasks starts relayTask for each connected machine for which the control plane currently
// orders a hardware test (burn-in) or an operator's step. It keeps doing so until ctx is canceled.
func (b *Bus) followTasks(ctx context.Context) {
	var relayed sync.Map // the IDs of the connections for which relayTask is running
	ended := make(chan struct{}, 1)
	for {
		changed := b.o.Machines.Changed()
		open := b.o.Machines.openTasks()
		for session := range open {
			c := b.findSession(session)
			if c == nil {
				continue
			}
			if _, running := relayed.LoadOrStore(session, true); !running {
				b.work.Go(func() {
					c.relayTask(ctx)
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

// relayTask repeatedly sends the current order to the machine, and the machine's report to
// the control plane. It returns after sending an empty order, which withdraws the task. Each order
// and report holds the complete state, so a lost message or a restart needs no special handling.
func (c *busConn) relayTask(ctx context.Context) {
	var last api.BusTask
	for n := 0; ; n++ {
		order := c.bus.o.Machines.openTasks()[c.session]
		stepHasEnded := last.IsStep() && order.ID != last.ID
		if order != last {
			last, n = order, 0 // a new order starts again with the shortest pause
		}
		err := c.exchangeTask(ctx, order)
		if stepHasEnded {
			c.announceAgain() // the control plane answers by asking for a survey of the disks
		}
		if order.ID == "" || ctx.Err() != nil {
			return
		}
		if err != nil {
			c.bus.logRejection(c.source, c.uuid, c.mac, "cannot report on the machine's burn-in or step yet: "+err.Error())
		}
		if !c.awaitOtherOrder(ctx, order, backoff.Delay(firstTaskPause, order.ReportInterval(), n)) {
			return
		}
	}
}

// awaitOtherOrder waits until the machine's order differs from the given one, or until the
// given pause has elapsed. It returns false if the connection or ctx has ended.
func (c *busConn) awaitOtherOrder(ctx context.Context, order api.BusTask, pause time.Duration) bool {
	for due := time.After(pause); ; {
		changed := c.bus.o.Machines.Changed()
		if c.bus.o.Machines.openTasks()[c.session] != order {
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

// exchangeTask sends a task's order to the machine, and passes its report to the control plane.
// If the machine's reply has no valid report, a burn-in is reported as done and a step as not answered, with
// the reason in Problem.
func (c *busConn) exchangeTask(ctx context.Context, order api.BusTask) error {
	ctx, cancel := context.WithTimeout(ctx, taskTimeout)
	defer cancel()
	reply, err := c.runScript(ctx, setup.TaskScript, setup.TaskEnv(order))
	if err != nil {
		return err
	}
	if order.ID == "" {
		return nil // the empty order withdraws the task, so there is nothing to report
	}
	r := api.BusTaskReport{Session: c.session}
	if order.IsStep() {
		r.Step = parseStepReport(order.ID, reply)
	} else if err := parseReport(reply, &r.Report); err != nil {
		r.Report = api.BurnInReport{ID: order.ID, Done: true, Problem: err.Error()}
	}
	return c.bus.o.Control.ReportTask(ctx, c.uuid, r)
}

// parseReport decodes the reply to a setup.TaskScript, and stores it through the given pointer.
func parseReport(reply busReply, into any) error {
	if reply.Status != "0" {
		return fmt.Errorf("the machine gave no report: %s (exit status %s)", setup.CutReason(toolout.Cause(reply.Stderr, 200)), reply.Status)
	}
	if err := parseObject([]byte(reply.Stdout), into, nil); err != nil {
		return fmt.Errorf("the machine gave no report: %w", err)
	}
	return nil
}

// parseStepReport returns the report in a machine's reply to the order for the run with the given ID.
func parseStepReport(id string, reply busReply) *api.StepReport {
	var r api.StepReport
	if err := parseReport(reply, &r); err != nil {
		return &api.StepReport{ID: id, Phase: api.StepNotAnswered, Problem: err.Error()}
	}
	if r.ID != id {
		return &api.StepReport{ID: id, Phase: api.StepNotAnswered, Problem: "the agent in its image cannot run steps"}
	}
	return &r
}

// announceAgain asks the machine for its sysinfo, and has that announced even if it has not changed.
func (c *busConn) announceAgain() {
	c.mu.Lock()
	c.announcedSysinfo = nil
	c.mu.Unlock()
	c.requestSysinfo()
}
