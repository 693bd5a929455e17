package erasure

import (
	"context"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// PowerErasingMachines restarts each machine whose erasure has become due, and switches it on
// again after a power cut.
func (s *Service) PowerErasingMachines(ctx context.Context, now time.Time) error {
	var due []string
	err := s.Snapshot(ctx, "looking for machines to erase", func(r *db.ReadTx) error {
		all, err := store.FindOpenMachineErasures(r)
		due = nil
		if err != nil {
			return err
		}
		for i := range all {
			_, action, err := findErasurePower(s.Store, r, &all[i], now)
			if err != nil {
				return err
			}
			if action != "" {
				due = append(due, all[i].ServerUUID)
			}
		}
		return nil
	})
	for _, uuid := range due {
		failure := s.Write(ctx, "powering a machine to erase it", now, api.SystemCaller, func(t *store.Tx) error {
			return powerForErasure(t, uuid)
		})
		err = errors.Join(err, failure)
	}
	return err
}

// powerForErasure queues the power action that a machine's open erasure needs now, if any.
func powerForErasure(t *store.Tx, uuid string) error {
	x, err := store.FindOpenMachineErasure(t, uuid)
	if err != nil {
		return err
	}
	if x == nil {
		return nil
	}
	b, action, err := findErasurePower(t.Store, t, x, t.Now)
	if err != nil {
		return err
	}
	if action == "" {
		return nil
	}
	return power.QueueAutomaticPower(t, b, action, "the machine is to be erased")
}

// findErasurePower returns the machine's BMC and the power action that the erasure x needs now. The
// action is "" if none is needed, or if it is not yet safe to boot the machine.
func findErasurePower(s *store.Store, from db.Querier, x *store.MachineErasure, now time.Time) (*store.BMC, api.PowerAction, error) {
	b, err := store.FindBMC(from, x.ServerUUID)
	if err != nil {
		return nil, "", err
	}
	if !x.IsDue() || !b.Controllable() {
		return nil, "", nil
	}

	n, err := store.FindNodeByID(from, x.NodeID)
	if err != nil {
		return nil, "", err
	}
	if n.Unfenced() {
		return nil, "", nil // the expunged node must first be confirmed to have stopped
	}

	// Act only if one of the node's erasures is still within its deadline. After an outage of the
	// control plane, erasures that have missed their deadline may not have been marked as expired yet.
	open, err := store.FindOpenErasures(from, x.NodeID)
	if err != nil {
		return nil, "", err
	}
	if !slices.ContainsFunc(open, func(e api.Erasure) bool { return e.Deadline.After(now) }) {
		return nil, "", nil
	}

	// A booter that has not learned of the node's removal would boot the node, with its workloads.
	behind, err := power.FindBootersBehind(s, from, x)
	if err != nil {
		return nil, "", err
	}
	if len(behind) > 0 {
		return nil, "", nil
	}
	return b, chooseErasurePower(b, x, now), nil
}

// chooseErasurePower returns the action that makes a machine boot for its due erasure, or "" to wait.
// A machine that is off is switched on. A running machine that has not booted to erase is power-cycled,
// unless such a restart has already succeeded.
func chooseErasurePower(b *store.BMC, x *store.MachineErasure, now time.Time) api.PowerAction {
	last := operationSince(b, *x.DueAt)
	retryDelay := power.MinFenceRetry
	if last.Outcome == api.PowerFailed {
		retryDelay = power.MaxFenceRetry
	}
	triedRecently := last.Action.PowersOn() && clock.Since(last.FinishedAt, now) < retryDelay
	wasRestarted := last.Action.PowersOn() && last.Outcome == api.PowerSucceeded
	switch {
	case x.KeptOffBy != "", b.Operation.IsPending(), triedRecently:
		return ""
	case b.StateAt(now) == api.PowerOff:
		return api.PowerActionOn
	case x.BootedAt == nil && !wasRestarted:
		return api.PowerActionCycle
	}
	return ""
}

// operationSince returns the BMC's latest power operation. It returns the zero value if there is none,
// or if the operation started before the given time.
func operationSince(b *store.BMC, since time.Time) api.PowerOperation {
	if o := b.Operation; o != nil && !o.StartAt.Before(since) {
		return *o
	}
	return api.PowerOperation{}
}

// awaitsPowerCycle reports whether a working BMC has yet to restart the machine for its erasure. No
// erasure key may be registered until then: the node's old software could pose as the enrollment
// image, and while the machine is off, any host could take its address. b may be nil.
func awaitsPowerCycle(b *store.BMC, x *store.MachineErasure, now time.Time) bool {
	if b.StateAt(now) == api.PowerOff {
		return true
	}
	if !b.Controllable() || b.Error != "" || x.BootedAt != nil {
		return false
	}
	last := operationSince(b, *x.DueAt)
	shutdownFailed := last.Action == api.PowerActionShutdown && last.Outcome == api.PowerFailed
	powerWasSwitched := last.Action.CutsPower() || last.Action.PowersOn()
	return b.Operation.IsPending() || shutdownFailed || !powerWasSwitched
}
