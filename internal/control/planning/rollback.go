package planning

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/store"
)

// findRestoredVersion returns the version to which a rollback of r returns, with the placement rule of the
// desired version. The version keeps its number, so that the access which the failed version revoked stays
// revoked. The result's Document is nil if there is no such version, or if an operator has chosen another
// version than r's since.
func findRestoredVersion(t *store.Tx, r api.Rollout) (v api.ModuleVersion, err error) {
	failed, err := findDesiredModule(t, r.Module)
	if err != nil {
		return v, err
	}
	if failed.Version != r.To.Version || r.From.Version == 0 {
		return v, nil
	}
	v = api.ModuleVersion{Name: r.Module, Version: r.From.Version}
	if err := loadModuleDocument(t, &v); err != nil {
		return v, err
	}
	if v.Document == nil {
		return v, refuseRollback(r, "it is not stored")
	}
	restored := v.Document.WithRuleOf(&failed)
	// If only the placement rule has changed, an operator has chosen to run this workload several times.
	wasSingleton := v.Document.IsExclusive() && v.Document.Copies() == 1
	if wasSingleton && restored.Copies() != 1 && !v.Document.SameWorkload(&failed) {
		return v, refuseRollback(r, fmt.Sprintf("it is a singleton, and the current placement rule would run it several times; "+
			"to return to its own rule too, run muster module use %s %d", r.Module, v.Version))
	}
	if !restored.Equal(v.Document) {
		v.Document, v.KeptRule = restored, &restored.Place
	}
	return v, nil
}

// restoreDesiredVersion makes the result of findRestoredVersion the desired version. If that version cannot be
// restored, it returns a conflict that haltRefusedRollback recognizes.
func restoreDesiredVersion(t *store.Tx, r api.Rollout) error {
	v, err := findRestoredVersion(t, r)
	if err != nil {
		return err
	}
	if v.Document == nil {
		return nil
	}
	if errs := v.Document.Validate(); v.KeptRule != nil && len(errs) > 0 {
		return refuseRollback(r, "it does not fit the current placement rule: "+errs[0].Error())
	}

	// The other modules may have changed since this version was last desired.
	all, err := store.FindModules(t, store.DesiredModulesQuery)
	if err != nil {
		return err
	}
	var desired []module.Module
	for _, other := range all {
		desired = append(desired, *other.Document)
	}
	if cycle := module.FindCycle(v.Document, desired); cycle != nil {
		return refuseRollback(r, "dependency cycle: "+strings.Join(cycle, " after ")+"; remove one of the dependencies")
	}
	for _, name := range v.Document.After {
		if module.Find(desired, name) == nil && !slices.Contains(module.Find(desired, v.Name).After, name) {
			return refuseRollback(r, "it depends on module "+name+", which was removed; add that module again")
		}
	}
	err = setDesiredModule(t, &v)
	if cause, isProblem := errors.AsType[*api.Problem](err); isProblem {
		return refuseRollback(r, cause.Error())
	}
	return err
}

// newRollbacks returns the rollouts of versions that are rolled back in b, but not in its parent, which may be nil.
func newRollbacks(parent, b *api.Blueprint) (all []api.Rollout) {
	for _, r := range b.Rollouts {
		isStored := func(old api.Rollout) bool { return old.ID == r.ID && old.State == r.State }
		isRolledBack := r.Kind == api.RolloutModule && r.State == api.RolloutRolledBack
		if isRolledBack && (parent == nil || !slices.ContainsFunc(parent.Rollouts, isStored)) {
			all = append(all, r)
		}
	}
	return all
}

// reviewRollbacks restores the earlier version of each module that the planner rolls back in b, a child of parent.
// Nobody is there to confirm an impact, so any impact refuses the rollback. Call it before b is stored.
func reviewRollbacks(t *store.Tx, parent, b *api.Blueprint) error {
	for _, r := range newRollbacks(parent, b) {
		review, err := ReviewChange(t, func() error { return restoreDesiredVersion(t, r) })
		switch {
		case err != nil:
			return err
		case len(review.Obstacles) > 0:
			return refuseRollback(r, review.Obstacles[0].Reason)
		case len(review.Impacts) > 0:
			return refuseRollback(r, review.Impacts[0].String())
		}
	}
	return nil
}

// refuseRollback returns the conflict that says why rollout r cannot be rolled back.
func refuseRollback(r api.Rollout, reason string) error {
	p := api.Problemf(api.CodeConflict, "cannot return module %s to version %d: %s", r.Module, r.From.Version, reason)
	p.State = refusedRollbackPrefix + r.ID
	return p
}

// refusedRollbackPrefix marks the error of refuseRollback. The error's
// State field is this prefix followed by the rollout's ID.
const refusedRollbackPrefix = "rollout/"

// haltRefusedRollback reports whether err refuses a rollback that b contains, for example because a secret
// of the old version was deleted. If so, it changes that rollout in b to halted, so that b can be stored.
// Otherwise every later plan would be rejected for the same reason.
func haltRefusedRollback(b *api.Blueprint, err error) bool {
	var p *api.Problem
	if !errors.As(err, &p) {
		return false
	}
	for i, r := range b.Rollouts {
		if p.State == refusedRollbackPrefix+r.ID && r.State == api.RolloutRolledBack {
			r.State, r.Reason = api.RolloutHalted, fmt.Sprintf("%s; %s", r.Reason, p.Detail)
			b.Rollouts = slices.Clone(b.Rollouts)
			b.Rollouts[i] = r
			return true
		}
	}
	return false
}
