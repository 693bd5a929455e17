package planning

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
)

// This file attributes the planner's work to whoever asked for it. A cause is copied from one audit
// entry to those that the work writes anyway, so it outlives the rollout and costs no further entry.

// findRolloutCause returns the cause of what a rollout does.
func findRolloutCause(from db.Querier, id string) (api.Cause, error) {
	c, err := db.FindCause(from, "rollout/"+id, actionRolloutStarted, "")
	c.Rollout = id
	return c, err
}

// findStartCause returns why a new rollout starts.
func findStartCause(t *store.Tx, r api.Rollout) (api.Cause, error) {
	switch {
	case r.RollbackOf != "":
		c, err := db.FindCause(t, "rollout/"+r.RollbackOf, actionRollout(api.RolloutRolledBack), "")
		why := strings.TrimPrefix(strings.TrimPrefix(c.Reason, "undone by "+c.By), ": ")
		c.Reason = display.Truncate(strings.TrimSuffix("rollback: "+why, ": "), api.MaxReasonBytes)
		return c, err
	case r.Kind == api.RolloutReboot:
		return t.Cause, nil
	case r.From.Version == r.To.Version:
		for _, name := range slices.Sorted(maps.Keys(r.To.Secrets)) {
			if r.To.Secrets[name] != r.From.Secrets[name] {
				return db.FindCause(t, "secret/"+name, secrets.ActionSetSecret, "")
			}
		}
	}
	return db.FindCause(t, "module/"+r.Module, actionSetDesiredModule, "")
}

// maxModuleChanges limits the changes that are audited with one declaration.
const maxModuleChanges = 20

// findModuleChanges compares a node's declaration with the module versions of the previous one. It omits
// modules that only move to or from the node.
func findModuleChanges(t *store.Tx, from map[string]int64, next resource.Declaration) (changes []audit.ModuleChange, _ error) {
	to := store.ModuleVersions(next.Parts)
	names := slices.AppendSeq(slices.Collect(maps.Keys(from)), maps.Keys(to))
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		c := audit.ModuleChange{Module: name, From: from[name], To: to[name]}
		if c.From == c.To || len(changes) == maxModuleChanges {
			continue
		}
		var err error
		if c.Cause, err = findModuleCause(t, c); err != nil {
			return nil, err
		}
		if c.Cause != (api.Cause{}) || c.From != 0 && c.To != 0 {
			changes = append(changes, c)
		}
	}
	return changes, nil
}

func findModuleCause(t *store.Tx, c audit.ModuleChange) (api.Cause, error) {
	if c.To == 0 {
		if desired, err := desiredVersion(t, c.Module); err != nil || desired != 0 {
			return api.Cause{}, err
		}
		return db.FindCause(t, "module/"+c.Module, ActionRemoveModule, "")
	}
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return api.Cause{}, err
	}
	for _, r := range cmp.Or(target, &api.Blueprint{}).Rollouts {
		if r.Module == c.Module && r.To.Version == c.To && (c.From != 0 || !r.State.Ended()) {
			return findRolloutCause(t, r.ID)
		}
	}
	return api.Cause{}, nil
}
