package power

import (
	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// checkBootersKnowErasure refuses to power on an expunged machine for its erasure until all its booters know
// of the erasure. A booter that does not know of it yet could boot the machine as the expunged node again.
func checkBootersKnowErasure(t *store.Tx, p powerTarget, action api.PowerAction) error {
	if !p.erasing || !action.PowersOn() || p.registered.Tombstone == nil {
		return nil
	}
	x, err := store.FindOpenMachineErasure(t, p.registered.UUID)
	if err != nil {
		return err
	}
	behind, err := FindBootersBehind(t.Store, t, x)
	if err != nil {
		return err
	}
	if len(behind) > 0 {
		return api.Problemf(api.CodeConflict, "cannot power on machine %s: booter %s has not received its erasure, and could start its expunged node; "+
			"see muster boot booter ls", p.name, api.JoinList(behind))
	}
	return nil
}

// checkNoDiskIsBeingErased returns a conflict if the machine has begun to erase a disk. Until then, an
// operator may switch the machine off to postpone its erasure.
func (p powerTarget) checkNoDiskIsBeingErased(from db.Querier) error {
	erasures, err := store.FindOpenErasures(from, p.registered.Node.ID)
	if err != nil {
		return err
	}
	for _, e := range erasures {
		if e.State == api.ErasureRunning {
			return api.Problemf(api.CodeConflict, "cannot cut the power of machine %s: disk %s is being erased, and would keep some of its data; "+
				"wait for the erasure, or interrupt it with --now", p.name, e.Disk.Describe())
		}
	}
	return nil
}

// applyPowerToErasure is called after the power operation o was carried out on the machine with the given
// UUID. If the erasure of that machine is due, and an operator has switched the machine off, it stores the
// operator's name in the erasure's KeptOffBy. Switching the machine on clears the name. The BMC's record
// could not tell this later, because it keeps only the latest operation.
func applyPowerToErasure(t *store.Tx, uuid string, o *api.PowerOperation) error {
	switchesPower := o.Action.PowersOn() || o.Action.CutsPower()
	if !switchesPower || o.RequestedBy == api.SystemCaller.String() {
		return nil
	}
	x, err := store.FindOpenMachineErasure(t, uuid)
	if err != nil {
		return err
	}
	if x == nil || !x.IsDue() || o.StartAt.Before(*x.DueAt) {
		return nil
	}
	x.KeptOffBy = o.RequestedBy
	if o.Action.PowersOn() {
		x.KeptOffBy = ""
	}
	return t.PutMachineErasure(x)
}

// FindBootersBehind returns the booters that have yet to learn that the erasure x is due. It ignores
// the booters that serve none of the machine's networks.
func FindBootersBehind(s *store.Store, from db.Querier, x *store.MachineErasure) (names []string, err error) {
	elsewhere, err := store.FindBootersElsewhere(from, x.ServerUUID)
	if err != nil {
		return nil, err
	}
	all, err := s.BooterConfirmations(from, x.DueSeq)
	for _, c := range all {
		if !c.Confirmed && !elsewhere[c.Booter] {
			names = append(names, c.Booter)
		}
	}
	return names, err
}

// wasOnToErase reports whether the machine's erasure ended so recently that the last reading of its power
// may date from the erasure, when the machine was meant to be on.
func wasOnToErase(t *store.Tx, uuid string) (bool, error) {
	n, err := store.FindNode(t, uuid)
	if err != nil {
		return false, err
	}
	x, err := store.FindMachineErasure(t, n.ID)
	return x != nil && x.EndedAt != nil && clock.Since(*x.EndedAt, t.Now) < api.MaxPowerAge, err
}
