package planning

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
)

// This file attributes the planner's work to the person who asked for it. The cause (who asked, and
// why) is read from the audit entry of the request, and copied into the audit entries that the work
// writes anyway. The cause therefore needs no audit entry of its own, and is still known after a
// rollout's record has been deleted.

// findRolloutCause returns who started a rollout and why, for the audit entries of the rollout's work.
func findRolloutCause(from db.Querier, id string) (api.Cause, error) {
	c, err := db.FindCause(from, "rollout/"+id, actionRolloutStarted, "")
	c.Rollout = id
	return c, err
}

// findStartCause returns who caused the new rollout r of blueprint b, and why. Depending on the rollout, the cause is a
// rollback, the current request, a changed input, or the choice of a module version.
func findStartCause(t *store.Tx, r api.Rollout, b *api.Blueprint) (api.Cause, error) {
	switch {
	case r.RollbackOf != "":
		return findRollbackCause(t, r.RollbackOf)
	case r.Kind == api.RolloutReboot:
		return t.Cause, nil
	case r.Automatic:
		return api.Cause{}, nil
	case r.Kind == api.RolloutInputs:
		return findInputCause(t, r, b)
	case r.Kind == api.RolloutOwn:
		own, err := store.FindOwnDeclaration(t, r.Own.NodeID)
		return api.Cause{By: own.DeclaredBy}, err
	}
	return db.FindCause(t, "module/"+r.Module, actionSetDesiredModule, "")
}

// findInputCause returns who set the first secret, value or label that rollout r of blueprint b changes, and why.
func findInputCause(t *store.Tx, r api.Rollout, b *api.Blueprint) (api.Cause, error) {
	name := r.Inputs[0]
	if secret, isSecret := strings.CutPrefix(name, resource.SecretPrefix); isSecret {
		return db.FindCause(t, "secret/"+secret, secrets.ActionSetSecret, "")
	}
	action := store.ActionDeclare
	if strings.HasPrefix(name, module.LabelPrefix) {
		action = store.ActionLabel
	}
	isChanged := func(p api.BlueprintPlacement) bool {
		return slices.ContainsFunc(p.Changes, func(c api.InputChange) bool { return c.Rollout == r.ID && c.Name == name })
	}
	for i := range b.Nodes {
		if slices.ContainsFunc(b.Nodes[i].Placements, isChanged) {
			return db.FindCause(t, store.NodeSubject(b.Nodes[i].ID), action, "")
		}
	}
	return api.Cause{}, nil
}

// findRollbackCause returns who undid the rollout with the given ID, and why.
func findRollbackCause(t *store.Tx, id string) (api.Cause, error) {
	c, err := db.FindCause(t, "rollout/"+id, actionRollout(api.RolloutRolledBack), "")
	if err != nil {
		return c, err
	}
	undone, err := findRollout(t, id)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return c, err
	}
	if undone.UndoRequest.By != "" {
		c.Reason = undone.UndoRequest.Reason // the audit entry's reason would name the operator a second time
	}
	text := "rollback"
	if c.Reason != "" {
		text += ": " + c.Reason
	}
	c.Reason = display.Truncate(text, api.MaxReasonBytes)
	return c, nil
}

// maxModuleChanges limits how many changed modules the audit entry of a node's new declaration lists.
const maxModuleChanges = 20

// findModuleChanges returns the modules whose version differs between a node's previous declaration
// and the declaration next, each with who asked for the change and why. The map from holds the previous
// versions by module name. A module that arrives on the node or leaves it without anybody's request is
// omitted, because the planner has merely moved it.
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
		isUpdate := c.From != 0 && c.To != 0
		if isUpdate || c.Cause != (api.Cause{}) {
			changes = append(changes, c)
		}
	}
	return changes, nil
}

// findModuleCause returns who caused a module to change on a node, through a rollout or by removing the
// module. The cause is zero otherwise. In c, version 0 means that the module is not on the node.
func findModuleCause(t *store.Tx, c audit.ModuleChange) (api.Cause, error) {
	if c.To == 0 {
		desired, err := findDesiredModule(t, c.Module)
		if err != nil {
			return api.Cause{}, err
		}
		if desired.Version != 0 {
			return api.Cause{}, nil // the module still exists, and has only left this node
		}
		return db.FindCause(t, "module/"+c.Module, ActionRemoveModule, "")
	}
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return api.Cause{}, err
	}
	for _, r := range cmp.Or(target, &api.Blueprint{}).Rollouts {
		if r.Module != c.Module || r.To.Version != c.To {
			continue
		}
		// A module that first arrives on the node after its rollout has ended is not part of that rollout.
		if c.From != 0 || !r.State.Ended() {
			return findRolloutCause(t, r.ID)
		}
	}
	return api.Cause{}, nil
}
