package power

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// ActionReadLogs is the audit action of a request for the logs of a node or of a BMC.
const ActionReadLogs = "read_logs"

// bmcLogTimeout limits the login and the reading of an event log together.
const bmcLogTimeout = 90 * time.Second

// BMCLog takes no lease on the BMC, because it changes nothing. Like a poll, it gives way to a power action.
func (op Operations) BMCLog(ctx context.Context, machine string) (api.LogBatch, error) {
	if err := op.History.CheckNotRecovering(ctx); err != nil { // the BMC may have been removed since the backup
		return api.LogBatch{}, err
	}
	var b *store.BMC
	err := op.Write(ctx, "reading a BMC's event log", op.Now(), op.by, func(t *store.Tx) error {
		p, err := findPowerTarget(t, machine)
		if err != nil {
			return err
		}
		if err := p.checkControllable(t); err != nil {
			return err
		}
		b = p.bmc
		_, err = t.Audit(ActionReadLogs, store.PowerSubject(p.id), db.Detail{"address": b.Address})
		return err
	})
	if err != nil {
		return api.LogBatch{}, err
	}

	ctx, cancel := context.WithTimeout(ctx, bmcLogTimeout)
	defer cancel()
	defer op.addPoll(b.ID, cancel)()
	log, err := op.readEventLog(ctx, b)
	switch {
	case err == nil:
		return log, nil
	case ctx.Err() == context.Canceled:
		return log, api.Problemf(api.CodeConflict, "cannot read the event log of machine %s now: a power action needs its BMC; retry afterward", b.Name())
	}
	return log, bmcProblem(err)
}

func (s *Service) readEventLog(ctx context.Context, b *store.BMC) (api.LogBatch, error) {
	controller, err := s.connectBMC(ctx, b, bmcUse{isPoll: true})
	if err != nil {
		return api.LogBatch{}, err
	}
	defer controller.Close()
	return controller.EventLog(ctx)
}
