package power

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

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
	if behind, err := FindBootersBehind(t.Store, t, x); err != nil {
		return err
	} else if len(behind) > 0 && p.registered.Tombstone != nil {
		return api.Problemf(api.CodeConflict, "cannot power on machine %s: booter %s has not received its erasure, and could start its expunged node; see muster boot booter ls", p.name, api.JoinList(behind))
	}
	x.KeptOffBy = ""
	return t.PutMachineErasure(x)
}

// FindBootersBehind returns the booters that have yet to learn that an erasure is due.
func FindBootersBehind(s *store.Store, from db.Querier, x *store.MachineErasure) (names []string, err error) {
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
	return x != nil && x.EndedAt != nil && clock.Since(*x.EndedAt, t.Now) < api.MaxPowerAge, err
}
