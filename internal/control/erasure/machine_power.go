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
		for i := 0; i < len(all) && err == nil; i++ {
			var action api.PowerAction
			if _, action, err = findErasurePower(s.Store, r, &all[i], now); action != "" {
				due = append(due, all[i].ServerUUID)
			}
		}
		return err
	})
	for _, uuid := range due {
		err = errors.Join(err, s.Write(ctx, "powering a machine to erase it", now, api.SystemCaller, func(t *store.Tx) error { return powerForErasure(t, uuid) }))
	}
	return err
}

func powerForErasure(t *store.Tx, uuid string) error {
	x, err := store.FindOpenMachineErasure(t, uuid)
	if err != nil || x == nil {
		return err
	}
	b, action, err := findErasurePower(t.Store, t, x, t.Now)
	if err != nil || action == "" {
		return err
	}
	return power.QueueAutomaticPower(t, b, action, "the machine is to be erased")
}

// findErasurePower returns the power action that x needs now, or "".
func findErasurePower(s *store.Store, from db.Querier, x *store.MachineErasure, now time.Time) (*store.BMC, api.PowerAction, error) {
	b, err := store.FindBMC(from, x.ServerUUID)
	if err != nil || !x.IsDue() || !b.Controllable() {
		return nil, "", err
	}
	if n, err := store.FindNodeByID(from, x.NodeID); err != nil || n.Unfenced() { // fencing powers it off first
		return nil, "", err
	}
	// After an outage, this can run before the expiry of an old approval.
	open, err := store.FindOpenErasures(from, x.NodeID)
	if err != nil || !slices.ContainsFunc(open, func(e api.Erasure) bool { return e.Deadline.After(now) }) {
		return nil, "", err
	}
	// A booter that has missed the removal would boot the node, with its workloads.
	if behind, err := power.FindBootersBehind(s, from, x); err != nil || len(behind) > 0 {
		return nil, "", err
	}
	return b, chooseErasurePower(b, x, now), nil
}

func chooseErasurePower(b *store.BMC, x *store.MachineErasure, now time.Time) api.PowerAction {
	o := operationSince(b, *x.DueAt)
	delay := power.MinFenceRetry
	if o.Outcome == api.PowerFailed {
		delay = power.MaxFenceRetry
	}
	switch {
	case x.KeptOffBy != "", b.Operation.IsPending(), o.Action.PowersOn() && clock.Since(o.FinishedAt, now) < delay:
		return ""
	case b.StateAt(now) == api.PowerOff:
		return api.PowerActionOn
	case x.BootedAt == nil && (!o.Action.PowersOn() || o.Outcome != api.PowerSucceeded):
		return api.PowerActionCycle
	}
	return ""
}

// operationSince returns the BMC's latest operation, or a zero one if that is older than since.
func operationSince(b *store.BMC, since time.Time) api.PowerOperation {
	if o := b.Operation; o != nil && !o.StartAt.Before(since) {
		return *o
	}
	return api.PowerOperation{}
}

// awaitsPowerCycle reports whether a working BMC has yet to restart the machine. Until then, the
// node's old software could pose as the enrollment image, and while the machine is off, any host
// could take its address. b may be nil.
func awaitsPowerCycle(b *store.BMC, x *store.MachineErasure, now time.Time) bool {
	if b.StateAt(now) == api.PowerOff {
		return true
	}
	if !b.Controllable() || b.Error != "" || x.BootedAt != nil {
		return false
	}
	o := operationSince(b, *x.DueAt)
	ignored := o.Action == api.PowerActionShutdown && o.Outcome == api.PowerFailed
	return b.Operation.IsPending() || ignored || !o.Action.CutsPower() && !o.Action.PowersOn()
}
