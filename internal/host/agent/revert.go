package agent

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// This file decides which parts of a declaration are reverted. A part holds the resources of one
// placement, or those that are declared directly on the node. A reverted part keeps its earlier
// content, even in later declarations, until the control plane changes that part again. One mistake
// therefore does not hold up the node's other changes.
//
// The agent never retries by itself a change that restarts a running placement. Only the planner knows
// the disruption budget, so the agent waits until the planner starts that placement anew.

// A RevertedPart records that the agent reverted one part of a declaration, such as the resources of one
// placement. It also identifies the change that was undone.
type RevertedPart struct {
	resource.Revert
	// Change is the changeDigest of the reverted change.
	Change string `json:"change"`
	// Since is the generation of the declaration that started or restarted the part's placement with
	// the reverted change.
	Since int64 `json:"since,omitempty"`
}

// Sent returns the newest declaration as the control plane sent it, or nil.
func (h PersistedState) Sent() *resource.Declaration { return cmp.Or(h.Delivered, h.Declaration) }

// withDeclaration returns h with a declaration from the control plane (sentDecl) in effect. Reverted
// parts keep the content that they have in the earlier declaration (earlierDecl), and revoked SSH keys,
// groups and accounts are left out. Every declaration takes effect through this method.
func (h PersistedState) withDeclaration(sentDecl, earlierDecl *resource.Declaration) PersistedState {
	d := sentDecl
	if len(h.Reverts) > 0 {
		var ids []string
		for _, r := range h.Reverts {
			ids = append(ids, r.Part)
		}
		d = sentDecl.Reverting(earlierDecl, ids)
		keepStopped(d, sentDecl)
		keepNewKeys(d, sentDecl)
	}
	h.Declaration, h.Withheld = d.WithoutRevoked(h.Revocations)
	h.Delivered = nil
	if h.Declaration != sentDecl {
		h.Delivered = sentDecl
	}
	return h
}

// keepStopped keeps a revert from restarting a paused placement. sentDecl is the control plane's
// declaration, and d is the same with some parts reverted. In each placement that the control plane has
// paused, the workloads that the revert would run again are marked as stopped in d.
func keepStopped(d, sentDecl *resource.Declaration) {
	sentParts := sentDecl.Split()
	for id, part := range d.Split() {
		if !sentParts[id].Has(isDeclaredStopped) {
			continue
		}
		for _, r := range part.All {
			if asSent := sentDecl.Find(r.Ref()); r.KeepsRunning() && (asSent == nil || !asSent.KeepsRunning()) {
				r.Stopped = true
			}
		}
	}
}

func isDeclaredStopped(r *resource.Resource) bool { return r.Stopped }

// changeDigest returns a hash of the part with the given ID in the control plane's declaration
// (sentDecl), so that a reverted change is recognized in later declarations. If that declaration removes
// the part, the hash is based on the part's resources in the declaration in effect. It then covers which
// of those resources other parts still declare.
func changeDigest(sentDecl, inEffect *resource.Declaration, id string) string {
	var hashed []any
	if part := sentDecl.Split()[id]; part != nil {
		// Pausing a placement or starting it anew is not a different change. Otherwise draining the node
		// would put a reverted change back into effect.
		for i, r := range part.All {
			part.All[i] = new(*r)
			part.All[i].Stopped = false
		}
		part.Since = 0
		hashed = []any{part.Part, part.Digest(sentDecl.Values)}
	} else if part := inEffect.Split()[id]; part != nil {
		for _, ref := range part.Resources {
			hashed = append(hashed, sentDecl.Find(ref) != nil)
		}
	}
	text, _ := json.Marshal(hashed) // strings, numbers and booleans cannot fail
	return resource.Hash(string(text))
}

// startOf returns the generation of the declaration that last started or restarted the placement with
// the given ID. It returns 0 if d has no such part.
func startOf(d *resource.Declaration, id string) int64 {
	if c := d.Split()[id]; c != nil {
		return c.Since
	}
	return 0
}

// restartsPlacement reports whether going from the declaration in effect to the one that the control
// plane sent restarts the running placement with the given ID.
// Such a restart needs the planner's permission.
func restartsPlacement(inEffect, sent *resource.Declaration, id string) bool {
	before, after := inEffect.Split()[id], sent.Split()[id]
	runs := func(c *resource.Contents) bool { return c != nil && !c.Has(isDeclaredStopped) }
	return runs(before) && runs(after) && before.Since != after.Since
}

// standingReverts returns the reverts that stay in force when the new declaration d arrives.
func (h PersistedState) standingReverts(d *resource.Declaration) (standing []RevertedPart) {
	for _, r := range h.Reverts {
		switch change := changeDigest(d, h.Declaration, r.Part); {
		case startOf(d, r.Part) != r.Since:
			// The planner has started the placement anew, which ends the revert.
		case change == r.Change:
			standing = append(standing, r)
		case restartsPlacement(h.Declaration, d, r.Part):
			// The part has changed, perhaps in just one value, but applying it would also repeat the
			// reverted restart. The revert stays, and asks the planner for another attempt.
			r.Change = change
			r.Requested = true
			standing = append(standing, r)
		}
	}
	return standing
}

// isRetriedBy reports whether the new declaration d is the planner's second attempt at a change that
// was reverted on suspicion of having disconnected the node.
func (h PersistedState) isRetriedBy(d *resource.Declaration) bool {
	return slices.ContainsFunc(h.Reverts, func(r RevertedPart) bool {
		return r.Retrying && startOf(d, r.Part) != r.Since && changeDigest(d, h.Declaration, r.Part) == r.Change
	})
}

// A change is a part that differs between two declarations. before is nil if the part is new, and after
// is nil if it was removed.
type change struct{ before, after *resource.Contents }

func (c change) part() resource.Part { return cmp.Or(c.after, c.before).Part }

// has reports whether the part has a resource for which match returns true, before or after the change.
func (c change) has(match func(*resource.Resource) bool) bool {
	return c.after.Has(match) || c.before.Has(match)
}

func isNetwork(r *resource.Resource) bool { return r.Network != nil }

// stops reports whether the change pauses a placement. Updating a placement that is already paused does
// not count, because that can disconnect the node like any other change.
func (c change) stops() bool {
	return c.after.Has(isDeclaredStopped) && (!c.before.Has(isDeclaredStopped) || c.before.Has((*resource.Resource).KeepsRunning))
}

// isProtected reports whether the part is known to be able to disconnect a node: it asks for
// confirmation, or configures the network.
func (c change) isProtected() bool { return c.part().Confirm != "" || c.has(isNetwork) }

// revertibleChanges returns the parts that differ between the previous declaration (before, which may
// be nil) and d. Removed parts come last. It leaves out changes to placements of virtual machines, and
// changes that stop a placement or remove an exclusive one (one that must not run twice). Reverting
// those could start work that the control plane has since started on another node.
func revertibleChanges(before, d *resource.Declaration) (all []change) {
	before = cmp.Or(before, &resource.Declaration{})
	oldParts, newParts := before.Split(), d.Split()
	ids := slices.Sorted(maps.Keys(newParts))
	for _, id := range slices.Sorted(maps.Keys(oldParts)) {
		if newParts[id] == nil {
			ids = append(ids, id)
		}
	}
	for _, id := range ids {
		c := change{before: oldParts[id], after: newParts[id]}
		hasGuest := id != resource.OwnPart && c.has(func(r *resource.Resource) bool { return r.VM != nil })
		noLongerExclusive := slices.Contains(before.Exclusive, id) && !slices.Contains(d.Exclusive, id)
		if hasGuest || c.stops() || noLongerExclusive {
			continue
		}
		if c.before.Digest(before.Values) != c.after.Digest(d.Values) {
			all = append(all, c)
		}
	}
	return all
}

// reverting returns h with the given parts put back as they were before the unconfirmed declaration.
// Any other changes of that declaration still await confirmation.
func (h PersistedState) reverting(reverts []resource.Revert) PersistedState {
	return h.revertingTo(h.PendingConfirm.Before, reverts)
}

// revertingTo returns h with the given parts put back as they are in the declaration before.
func (h PersistedState) revertingTo(before *resource.Declaration, reverts []resource.Revert) PersistedState {
	sent := h.Sent()
	h.Reverts = slices.Clone(h.Reverts)
	for _, r := range reverts {
		r.Generation = h.Newest
		r.Requested = r.Retrying && restartsPlacement(before, sent, r.Part)
		h.Reverts = append(h.Reverts, RevertedPart{Revert: r, Change: changeDigest(sent, before, r.Part), Since: startOf(sent, r.Part)})
	}
	h = h.withDeclaration(sent, before)
	if h.PendingConfirm != nil && len(h.unconfirmed()) == 0 {
		h.PendingConfirm = nil
	}
	return h
}

// unconfirmed returns the changes that await confirmation. It leaves out reverted parts, which can still
// differ from the earlier declaration because a revert does not bring back revoked access.
func (h PersistedState) unconfirmed() []change {
	return slices.DeleteFunc(revertibleChanges(h.PendingConfirm.Before, h.Declaration), func(c change) bool {
		return slices.ContainsFunc(h.Reverts, func(r RevertedPart) bool { return r.Part == c.part().ID })
	})
}

// revertsForLostConnection returns a revert for each unconfirmed change, for a node that could not reach
// the control plane in time. A change is blamed only if it was the only one, and either is known to be
// able to disconnect a node or has failed this way before. All other changes are marked for a retry.
func (h PersistedState) revertsForLostConnection() (all []resource.Revert) {
	pending, changes := h.PendingConfirm, h.unconfirmed()
	for _, c := range changes {
		isToBlame := len(changes) == 1 && (pending.Retry || c.isProtected())
		all = append(all, resource.Revert{
			Part:     c.part().ID,
			Module:   c.part().Module,
			Reason:   fmt.Sprintf("the agent could not reach the control plane within %v of applying it", pending.Within),
			Retrying: !isToBlame,
		})
	}
	return all
}

// revertsForFailures returns the reverts of the unconfirmed changes that failed in the apply r. A part
// that asks for confirmation (Part.Confirm) is reverted if one of its resources fails, unless
// failedBefore shows that the resource was already failing.
// A change to the network is reverted whenever it was not completed.
func (h PersistedState) revertsForFailures(r resource.Report, failedBefore []resource.Ref) (all []resource.Revert) {
	networkLine, networkFailed := h.unappliedNetwork(r)
	for _, c := range h.unconfirmed() {
		// Find the first failure in the report for which this change is to blame.
		i := slices.IndexFunc(r.Lines, func(l resource.Line) bool {
			if c.part().Confirm == "" || l.Outcome != resource.OutcomeFailed {
				return false
			}
			if l.Crashed || l.InProgress || slices.Contains(failedBefore, l.Ref) {
				return false
			}
			isFailedResource := func(r *resource.Resource) bool { return r.Ref() == l.Ref }
			if l.Ref == resource.DeclarationRef || c.after.Has(isFailedResource) {
				return true
			}
			// The part is also to blame if the removal of one of its former resources failed.
			return c.before.Has(isFailedResource) && h.Declaration.Find(l.Ref) == nil
		})
		var cause resource.Line
		switch {
		case i >= 0:
			cause = r.Lines[i]
		case networkFailed && c.has(isNetwork):
			cause = networkLine
		default:
			continue
		}
		reason := fmt.Sprintf("%s failed: %.1000s", cause.Ref, cause.Reason)
		all = append(all, resource.Revert{Part: c.part().ID, Module: c.part().Module, Reason: reason})
	}
	return all
}

// isStillApplying reports whether the period for confirmation cannot begin yet, because the apply r has not
// finished a part that is known to be able to disconnect the node. If there is no such part, every
// unconfirmed one counts.
func (h PersistedState) isStillApplying(r resource.Report) bool {
	if !r.InProgress() {
		return false
	}
	lines, changes := linesByRef(r), h.unconfirmed()
	if slices.ContainsFunc(changes, change.isProtected) {
		changes = slices.DeleteFunc(changes, func(c change) bool { return !c.isProtected() })
	}
	return slices.ContainsFunc(changes, func(c change) bool {
		return c.has(func(r *resource.Resource) bool { return lines[r.Ref()].InProgress })
	})
}

// retryingAll returns h with every reverted change marked for another attempt. The agent retries a
// change itself, unless that restarts a running placement; then it requests the attempt from the planner.
func (h PersistedState) retryingAll() PersistedState {
	h.Reverts = slices.Clone(h.Reverts)
	for i := range h.Reverts {
		r := &h.Reverts[i]
		r.Requested = restartsPlacement(h.Declaration, h.Sent(), r.Part)
		r.Retrying = r.Retrying || !r.Requested
	}
	return h
}

// nextRetry returns the index in h.Reverts of the change that the agent may try again by itself now, or -1.
func (h PersistedState) nextRetry() int {
	if h.PendingConfirm != nil || h.Paused != nil {
		return -1
	}
	return slices.IndexFunc(h.Reverts, func(r RevertedPart) bool { return r.Retrying && !r.Requested })
}

// revert puts the given parts back as they were before the unconfirmed declaration, and applies the result.
func (n *node) revert(reverts []resource.Revert) { n.applyRevert(n.state.reverting(reverts), reverts) }

// applyRevert saves the state h, in which the given reverts have taken effect, and applies its declaration.
func (n *node) applyRevert(h PersistedState, reverts []resource.Revert) {
	n.saveBestEffort(h) // the machine must reconnect even if the save fails
	for _, r := range reverts {
		n.Log(fmt.Sprintf("declaration %d: %s", n.state.Newest, r))
	}
	n.scheduleReconcile()
	n.apply(resource.TriggerRevert)
	// Connectivity should return shortly, so poll at once and reset the backoff.
	n.pollAt = 0
	n.failures = min(n.failures, 1)
}

// retryRevert puts the next reverted change that is marked for a retry back into effect, and requires
// confirmation for it. Trying the changes one at a time shows which of them disconnects the node.
func (n *node) retryRevert() {
	h, i := n.state, n.state.nextRetry()
	if i < 0 {
		return
	}
	before := h.Declaration
	h.Reverts = slices.Delete(slices.Clone(h.Reverts), i, i+1)
	h = h.withDeclaration(h.Sent(), before)
	within := cmp.Or(h.Sent().ConfirmTimeout(), resource.NetworkConfirm)
	h.PendingConfirm = &PendingConfirm{Before: before, Within: within, Since: n.Clock.Moment(), Retry: true}
	// The change must not be applied unless PendingConfirm is durable. Otherwise the agent would not
	// revert it after a crash.
	if err := n.save(h); err != nil {
		n.Log(err.Error())
		return
	}
	n.scheduleFirstApply()
}

// annotate adds to the report r how the declaration in effect differs from the one that the control
// plane sent: which parts are reverted, and which revoked access is withheld from users.
func (h PersistedState) annotate(r *resource.Report) {
	r.Reverts = nil
	for _, x := range h.Reverts {
		r.Reverts = append(r.Reverts, x.Revert)
	}
	withheld := map[string][]string{}
	for _, a := range h.Withheld {
		withheld[a.User] = append(withheld[a.User], a.String())
	}
	for _, user := range slices.Sorted(maps.Keys(withheld)) {
		reason := "withheld because a later change revoked it: " + strings.Join(slices.Compact(withheld[user]), ", ") +
			"; to give it back, declare it in a new version"
		r.Note(resource.NewRef(resource.KindUser, user), reason).Withheld = true
	}
}
