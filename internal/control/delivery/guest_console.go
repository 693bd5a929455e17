package delivery

import (
	"cmp"
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
)

// A guest's console is a serial session and a log stream with the same ID. The session holds the operator's
// input until the agent takes it, and the stream carries the guest's output. Both pass through the database,
// encrypted, so the operator and the agent may be connected to different replicas.

const (
	// consoleBatchInterval is the pause between two batches of a console's output. It is shorter than
	// logBatchInterval, so that typed characters are echoed promptly.
	consoleBatchInterval = 50 * time.Millisecond
	// consoleCheckInterval is how often an idle console checks whether another operator has taken it over.
	consoleCheckInterval = time.Second
)

// findGuest returns the virtual machine that a placement declares, whether running or stopped, or nil.
func findGuest(d *resource.Declaration, placementID string) *resource.Resource {
	if part := d.Split()[placementID]; part != nil {
		for _, r := range part.All {
			if r.VM != nil {
				return r
			}
		}
	}
	return nil
}

func consoleProblem(session power.SerialSession, reason string) error {
	return api.Problemf(api.CodeConflict, "cannot use the serial console of %s: %s", session.Title, reason)
}

func (op Operations) OpenGuestConsole(
	ctx context.Context, placementID string, r api.SerialConsoleRequest, f func(api.SerialOutput) error,
) (err error) {
	if err := core.CheckText("id", placementID); err != nil {
		return err
	}
	p, err := op.planning.LoadPlacement(ctx, placementID)
	if err != nil {
		return err
	}
	n, err := op.findLogNode(ctx, p.NodeID)
	if err != nil {
		return err
	}
	d, err := op.LoadDeclaration(ctx, p.NodeID)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return err
	}
	session := power.SerialSession{Target: p.ID, Title: p.Name, Subject: "placement/" + p.ID}
	guest := findGuest(&d.Declaration, p.ID)
	switch {
	case guest == nil:
		return consoleProblem(session, "it runs no virtual machine; see muster module explain "+p.ID)
	case guest.Stopped:
		return consoleProblem(session, "it is stopped; see muster module explain "+p.ID)
	case logBlocker(n) != "":
		return consoleProblem(session, "node "+n.Title()+" is unavailable: "+logBlocker(n))
	}

	if session.ID, err = op.RandomHex(16); err != nil {
		return err
	}
	// The write ignores cancellation. Otherwise it could commit and still return an error, and the session
	// would never be closed.
	if err := op.Write(context.WithoutCancel(ctx), "opening a serial console", op.Now(), op.by, func(t *store.Tx) error {
		if err := session.Reserve(t, r, db.Detail{"module": p.Module, "name": p.Name, "node_id": n.ID}); err != nil {
			return err
		}
		return op.addLogStream(t, n.Node, api.TicketConsole, api.LogRequest{ID: session.ID, Console: guest.VM.Name})
	}); err != nil {
		return err
	}
	defer op.closeLogStream(ctx, n.Node, session.ID)
	defer func() { op.power.CloseSerialSession(ctx, op.by, session, err) }()
	return op.relayConsole(ctx, n.Node, session, f)
}

// relayConsole passes a guest's output to f until the session ends.
func (s *Service) relayConsole(ctx context.Context, n api.Node, session power.SerialSession, f func(api.SerialOutput) error) error {
	updates, unsubscribe, err := s.Watcher.Subscribe(ctx, logSubject(session.ID))
	if err != nil {
		return err
	}
	defer unsubscribe()
	// renewSession extends the session's lease, and returns an error once the session must end.
	renewSession := s.power.KeepSerialSession(session.ID)
	timeout, lastBatchAt := logStartTimeout, time.Now()
	for {
		u, err := s.awaitLogBatch(ctx, session.ID, updates, consoleCheckInterval)
		if err != nil {
			return err
		}
		if err := renewSession(ctx); err != nil {
			return err
		}
		if u == nil { // no output arrived within consoleCheckInterval
			if time.Since(lastBatchAt) < timeout {
				continue
			}
			return consoleProblem(session, "the agent of node "+n.Title()+" has not answered for "+timeout.String()+
				"; check its connection with muster machine show "+n.ID)
		}
		timeout, lastBatchAt = api.LogSilence, time.Now()
		if len(u.Output) > 0 || !u.End {
			if err := f(api.SerialOutput{SessionID: session.ID, Data: u.Output}); err != nil {
				return err
			}
		}
		if u.End {
			return consoleProblem(session, cmp.Or(u.Error, "the guest has stopped, restarted or moved; open it again once it runs"))
		}
		if err := ctxtime.Sleep(ctx, consoleBatchInterval); err != nil {
			return err
		}
	}
}
