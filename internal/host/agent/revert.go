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

// This file decides which parts of a declaration are reverted. A reverted part stays as it was, also
// in later declarations, until the control plane changes it again. So one mistake does not hold up
// the node's other changes. A change that restarts a running placement takes effect again only when the
// planner, which has the disruption budget, starts that placement anew.

// A RevertedPart is a revert, with the change that it undid.
type RevertedPart struct {
	resource.Revert
	Change string `json:"change"`          // see changeDigest
	Since  int64  `json:"since,omitempty"` // the start of the placement that the change belongs to
}

// Sent returns the newest declaration as the control plane sent it, or nil.
func (h PersistedState) Sent() *resource.Declaration { return cmp.Or(h.Delivered, h.Declaration) }

// withDeclaration returns h with sent in effect, except for the reverted parts, which are taken
// from before, and for revoked access. Nothing else puts a declaration into effect.
func (h PersistedState) withDeclaration(sent, before *resource.Declaration) PersistedState {
	d := sent
	if len(h.Reverts) > 0 {
		var ids []string
		for _, r := range h.Reverts {
			ids = append(ids, r.Part)
		}
		d = sent.Reverting(before, ids)
		keepStopped(d, sent)
	}
	h.Declaration, h.Withheld = d.WithoutRevoked(h.Revocations)
	if h.Delivered = nil; h.Declaration != sent {
		h.Delivered = sent
	}
	return h
}

// keepStopped stops the workloads that a revert put back in d, if sent pauses their placement.
func keepStopped(d, sent *resource.Declaration) {
	asked := sent.Split()
	for id, c := range d.Split() {
		if !asked[id].Has(isDeclaredStopped) {
			continue
		}
		for _, r := range c.All {
			if now := sent.Find(r.Ref()); r.KeepsRunning() && (now == nil || !now.KeepsRunning()) {
				r.Stopped = true
			}
		}
	}
}

func isDeclaredStopped(r *resource.Resource) bool { return r.Stopped }

// changeDigest identifies what sent asks of a part. For a removal, that is which of the part's
// resources in effect others take over. A pause does not count, or a drain would bring a reverted
// change back. Neither does a new start, which asks for the same change again.
func changeDigest(sent, inEffect *resource.Declaration, id string) string {
	var what []any
	if c := sent.Split()[id]; c != nil {
		for i, r := range c.All {
			c.All[i] = new(*r)
			c.All[i].Stopped = false
		}
		c.Since = 0
		what = []any{c.Part, c.Digest(sent.Values)}
	} else if c := inEffect.Split()[id]; c != nil {
		for _, ref := range c.Resources {
			what = append(what, sent.Find(ref) != nil)
		}
	}
	text, _ := json.Marshal(what) // strings and numbers
	return resource.Hash(string(text))
}

// startOf returns the generation that last started a part of d, or 0.
func startOf(d *resource.Declaration, id string) int64 {
	if c := d.Split()[id]; c != nil {
		return c.Since
	}
	return 0
}

// restartsPlacement reports whether going from inEffect to sent restarts a running placement, so that
// the planner has to allow it.
func restartsPlacement(inEffect, sent *resource.Declaration, id string) bool {
	was, is := inEffect.Split()[id], sent.Split()[id]
	runs := func(c *resource.Contents) bool { return c != nil && !c.Has(isDeclaredStopped) }
	return runs(was) && runs(is) && was.Since != is.Since
}

// standingReverts returns the reverts that remain with d.
func (h PersistedState) standingReverts(d *resource.Declaration) (all []RevertedPart) {
	for _, r := range h.Reverts {
		switch change := changeDigest(d, h.Declaration, r.Part); {
		case startOf(d, r.Part) != r.Since:
		case change == r.Change:
			all = append(all, r)
		case restartsPlacement(h.Declaration, d, r.Part): // a new value would bring the reverted restart with it
			r.Change, r.Requested = change, true
			all = append(all, r)
		}
	}
	return all
}

// isRetriedBy reports whether the planner begins, with d, the second attempt at a change that may have
// cut the node off.
func (h PersistedState) isRetriedBy(d *resource.Declaration) bool {
	return slices.ContainsFunc(h.Reverts, func(r RevertedPart) bool {
		return r.Retrying && startOf(d, r.Part) != r.Since && changeDigest(d, h.Declaration, r.Part) == r.Change
	})
}

// A change is a part that differs between two declarations. One of its sides may be nil.
type change struct{ was, is *resource.Contents }

func (c change) part() resource.Part { return cmp.Or(c.is, c.was).Part }

func (c change) has(match func(*resource.Resource) bool) bool {
	return c.is.Has(match) || c.was.Has(match)
}

func isNetwork(r *resource.Resource) bool { return r.Network != nil }

// stops reports whether the change pauses a placement. An update of one that is already paused does
// not, and may cut the node off like any other.
func (c change) stops() bool {
	return c.is.Has(isDeclaredStopped) && (!c.was.Has(isDeclaredStopped) || c.was.Has((*resource.Resource).KeepsRunning))
}

// isProtected reports whether the part is known to be able to cut a node off.
func (c change) isProtected() bool { return c.part().Confirm != "" || c.has(isNetwork) }

// revertibleChanges returns the changes from before, which may be nil, to d, with removals last. It
// leaves out guests and stops, because the control plane may have started their work elsewhere.
func revertibleChanges(before, d *resource.Declaration) (all []change) {
	before = cmp.Or(before, &resource.Declaration{})
	was, is := before.Split(), d.Split()
	ids := slices.Sorted(maps.Keys(is))
	for _, id := range slices.Sorted(maps.Keys(was)) {
		if is[id] == nil {
			ids = append(ids, id)
		}
	}
	for _, id := range ids {
		c := change{was[id], is[id]}
		switch {
		case id != resource.OwnPart && c.has(func(r *resource.Resource) bool { return r.VM != nil }):
		case c.stops():
		case slices.Contains(before.Exclusive, id) && !slices.Contains(d.Exclusive, id):
		case c.was.Digest(before.Values) != c.is.Digest(d.Values):
			all = append(all, c)
		}
	}
	return all
}

// reverting returns h after a revert of some unconfirmed changes. The others still await confirmation.
func (h PersistedState) reverting(reverts []resource.Revert) PersistedState {
	sent, before := h.Sent(), h.PendingConfirm.Before
	h.Reverts = slices.Clone(h.Reverts)
	for _, r := range reverts {
		r.Generation = h.Newest
		r.Requested = r.Retrying && restartsPlacement(before, sent, r.Part)
		h.Reverts = append(h.Reverts, RevertedPart{r, changeDigest(sent, before, r.Part), startOf(sent, r.Part)})
	}
	h = h.withDeclaration(sent, before)
	if len(h.unconfirmed()) == 0 {
		h.PendingConfirm = nil
	}
	return h
}

// unconfirmed returns the changes that await confirmation. A reverted part is not one of them, although
// it may differ by the access that it revoked.
func (h PersistedState) unconfirmed() []change {
	return slices.DeleteFunc(revertibleChanges(h.PendingConfirm.Before, h.Declaration), func(c change) bool {
		return slices.ContainsFunc(h.Reverts, func(r RevertedPart) bool { return r.Part == c.part().ID })
	})
}

// revertsForCutOff returns the reverts for a node that cannot reach the control plane. A change is
// blamed only if it was the only one, and is either protected or has failed this way before.
func (h PersistedState) revertsForCutOff() (all []resource.Revert) {
	t, changes := h.PendingConfirm, h.unconfirmed()
	for _, c := range changes {
		all = append(all, resource.Revert{
			Part: c.part().ID, Module: c.part().Module,
			Reason:   fmt.Sprintf("the agent could not reach the control plane within %v of applying it", t.Within),
			Retrying: len(changes) > 1 || !t.Retry && !c.isProtected(),
		})
	}
	return all
}

// revertsForFailures returns the reverts that the apply r calls for. failing lists the resources that
// failed before it.
func (h PersistedState) revertsForFailures(r resource.Report, failing []resource.Ref) (all []resource.Revert) {
	network, unapplied := h.unappliedNetwork(r)
	for _, c := range h.unconfirmed() {
		at := slices.IndexFunc(r.Lines, func(l resource.Line) bool {
			if c.part().Confirm == "" || l.Outcome != resource.OutcomeFailed || l.Crashed || slices.Contains(failing, l.Ref) {
				return false
			}
			same := func(r *resource.Resource) bool { return r.Ref() == l.Ref }
			return l.Ref == resource.DeclarationRef || c.is.Has(same) || c.was.Has(same) && h.Declaration.Find(l.Ref) == nil
		})
		cause := network
		if at >= 0 {
			cause = r.Lines[at]
		} else if !unapplied || !c.has(isNetwork) {
			continue
		}
		reason := fmt.Sprintf("%s failed: %.1000s", cause.Ref, cause.Reason)
		all = append(all, resource.Revert{Part: c.part().ID, Module: c.part().Module, Reason: reason})
	}
	return all
}

// retryingAll returns h with every revert due for another attempt.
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
	if h.PendingConfirm != nil {
		return -1
	}
	return slices.IndexFunc(h.Reverts, func(r RevertedPart) bool { return r.Retrying && !r.Requested })
}

// revert undoes changes that were not confirmed.
func (n *node) revert(reverts []resource.Revert) {
	n.saveBestEffort(n.state.reverting(reverts)) // the machine must reconnect even if the save fails
	for _, r := range reverts {
		n.link.Log(fmt.Sprintf("declaration %d: %s", n.state.Newest, r))
	}
	n.scheduleReconcile()
	n.apply(resource.TriggerRevert)
	n.pollAt, n.failures = 0, min(n.failures, 1) // connectivity should return shortly, so reset the backoff
}

// retryRevert puts one of the changes that were reverted together back into effect, to be confirmed by
// itself.
func (n *node) retryRevert() {
	h, at := n.state, n.state.nextRetry()
	if at < 0 {
		return
	}
	before := h.Declaration
	h.Reverts = slices.Delete(slices.Clone(h.Reverts), at, at+1)
	h = h.withDeclaration(h.Sent(), before)
	within := cmp.Or(h.Sent().ConfirmTimeout(), resource.NetworkConfirm)
	h.PendingConfirm = &PendingConfirm{Before: before, Within: within, Since: n.link.Moment(), Retry: true}
	if err := n.save(h); err != nil { // without that record, a crash would confirm the change
		n.link.Log(err.Error())
		return
	}
	n.trigger, n.accepted, n.pollAt = triggerDeclaration, true, 0
}

// annotate adds what is not in effect as it was sent to the report of an apply.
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
