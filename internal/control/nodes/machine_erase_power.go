package nodes

import (
	"context"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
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
	return t.QueueAutomaticPower(b, action, "the machine is to be erased")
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
	if behind, err := findBootersBehind(s, from, x); err != nil || len(behind) > 0 {
		return nil, "", err
	}
	return b, chooseErasurePower(b, x, now), nil
}

func chooseErasurePower(b *store.BMC, x *store.MachineErasure, now time.Time) api.PowerAction {
	o := operationSince(b, *x.DueAt)
	delay := minFenceRetry
	if o.Outcome == api.PowerFailed {
		delay = maxFenceRetry
	}
	switch {
	case x.KeptOffBy != "", b.Operation.IsPending(), o.Action.PowersOn() && now.Sub(o.FinishedAt) < delay:
		return ""
	case b.StateAt(now) == api.PowerOff:
		return api.PowerActionOn
	case x.BootedAt == nil && (!o.Action.PowersOn() || o.Outcome != api.PowerSucceeded):
		return api.PowerActionCycle
	}
	return ""
}

// applyPowerToErasure checks and records an operator's action on a machine whose erasure is due.
// The BMC keeps only its latest operation, so it cannot tell who wants the machine off.
func applyPowerToErasure(t *store.Tx, p powerTarget, action api.PowerAction) error {
	if !p.erasing || !action.PowersOn() && !action.CutsPower() {
		return nil
	}
	x, err := store.FindOpenMachineErasure(t, p.registered.UUID)
	if err != nil {
		return err
	}
	if !action.PowersOn() {
		x.KeptOffBy = t.Caller.String()
		return t.PutMachineErasure(x)
	}
	if behind, err := findBootersBehind(t.Store, t, x); err != nil {
		return err
	} else if len(behind) > 0 && p.registered.Tombstone != nil {
		return api.Problemf(api.CodeConflict, "cannot power on machine %s: booter %s has not received its erasure, and could start its expunged node; see muster booter ls", p.name, api.JoinList(behind))
	}
	x.KeptOffBy = ""
	return t.PutMachineErasure(x)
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

func findBootersBehind(s *store.Store, from db.Querier, x *store.MachineErasure) (names []string, err error) {
	all, err := s.BooterConfirmations(from, x.DueSeq)
	for _, c := range all {
		if !c.Confirmed {
			names = append(names, c.Booter)
		}
	}
	return names, err
}

// wasOnToErase reports whether the machine's erasure ended so recently that it explains why the
// machine was seen on.
func wasOnToErase(t *store.Tx, uuid string) (bool, error) {
	n, err := store.FindNode(t, uuid)
	if err != nil {
		return false, err
	}
	x, err := store.FindMachineErasure(t, n.ID)
	return x != nil && x.EndedAt != nil && t.Now.Sub(*x.EndedAt) < api.MaxPowerAge, err
}
