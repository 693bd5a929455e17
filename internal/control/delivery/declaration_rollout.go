package delivery

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

// controlOwnRollout changes a node's own declaration for an operator's event e on its rollout r.
func controlOwnRollout(t *store.Tx, r api.Rollout, e api.Event) error {
	m, err := t.LoadMachineByNode(r.Own.NodeID)
	if err != nil {
		return err
	}
	own, err := store.FindOwnDeclaration(t, m.Node.ID)
	switch {
	case err != nil:
		return err
	case own.Rollout != r.ID:
		return api.Problemf(api.CodeConflict, "the %s has ended; change them with muster machine config set %s FILE", r.Title(), m.Node.Ref())
	case e == lifecycle.UndoRollout:
		return undoOwnChange(t, m, own)
	case r.State != api.RolloutHalted:
		return nil
	case !own.Reverted: // with a new generation, the report on the failed attempt no longer counts
		return t.RedeliverOwnDeclaration(m.Node.ID)
	}
	if _, err := queueCommand(t, m, api.CommandReportNow); err != nil { // the agent retries a reverted change only on request
		return err
	}
	return retryOwnDeclaration(t, m)
}

// undoOwnChange declares the resources that were last verified, without the access that has been revoked since.
// That starts another rollout. The values that only modules use stay, because they have their own rollouts.
func undoOwnChange(t *store.Tx, m *store.Machine, own store.OwnDeclarationRow) error {
	newest, err := t.Store.OpenOwn(own)
	if err != nil {
		return err
	}
	d, err := t.Store.OpenVerifiedOwn(own)
	if err != nil {
		return err
	}
	revoked := blueprint.RevokedAccess(d.Resources, newest.Resources)
	d.Resources, _ = blueprint.WithoutAccess(d.Resources, revoked)
	// If the change has replaced a user's keys, the undo takes the new ones away, and must not return the old ones.
	for _, access := range revoked {
		isLockedOut := hasSSHKey(newest, access.User) && !hasSSHKey(d, access.User)
		if access.Key != "" && isLockedOut {
			return api.Problemf(api.CodeConflict, "cannot undo the change of node %s: that would leave user %s without an SSH key, "+
				"because the earlier ones stay revoked; declare what the node should have with muster machine config set %s FILE",
				m.Node.Title(), access.User, m.Node.Ref())
		}
	}
	d = blueprint.WithOtherValues(d, newest.Values)
	losesData := slices.ContainsFunc(blueprint.Own(newest.Resources).Data(), func(ref resource.Ref) bool { return d.Find(ref) == nil })
	if losesData || blueprint.SameOwnResources(d, newest) {
		return api.Problemf(api.CodeConflict, "cannot undo the change of node %s: that would drop a resource with data, or restore nothing "+
			"but revoked access; declare what it should have with muster machine config set %s FILE", m.Node.Title(), m.Node.Ref())
	}
	if err := checkOwn(t, m, own, d, nil); err != nil {
		return err
	}
	t.ShowChange(store.DiffDeclaration, m.Node.Name(), store.DeclarationForDiff(newest, t.Caller), store.DeclarationForDiff(d, t.Caller))
	return planning.GuardValues(t, own, d.Values, nil, func() error { return t.PutOwnDeclaration(own, d) })
}

// hasSSHKey reports whether d gives the named user an SSH key.
func hasSSHKey(d resource.Declaration, user string) bool {
	isKey := func(a resource.Access) bool { return a.User == user && a.Key != "" }
	return slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return slices.ContainsFunc(r.Access(""), isKey) })
}
