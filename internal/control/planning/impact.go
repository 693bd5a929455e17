package planning

import (
	"cmp"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/safego"
)

// ActionOverride is the audit action for an emergency override of the disruption budget.
const ActionOverride = "override_budget"

// A Review says how a change to the planner's input would affect the placements.
type Review planner.Review

// ReviewChange calls the function change, which writes to t, and has the planner compare the outcomes of
// its input before and after.
//
// Every change to the desired modules, or to the labels, names or own declarations of nodes, must go
// through ReviewChange, which TestChangesAreReviewed enforces. The caller must fail the transaction if the
// review is not acceptable; see Accept.
func ReviewChange(t *store.Tx, change func() error) (Review, error) {
	return ReviewApply(t, false, change)
}

// ReviewApply is like ReviewChange. If restricted is true, the planner does not get what a read-only caller may
// not see, so that the review cannot reveal it. Such a review is no basis for committing t.
func ReviewApply(t *store.Tx, restricted bool, change func() error) (Review, error) {
	// Read the target blueprint now, and not after calling change. That function may replace the target,
	// and reading the new one would put an uncommitted blueprint into the store's cache.
	_, target, err := t.Store.FindTargetBlueprint(t)
	if err != nil {
		return Review{}, err
	}
	before, err := t.Store.ReadPlannerInput(t, target)
	if err != nil {
		return Review{}, err
	}
	// Make the change, and find the nodes that it adds to the recurring patching of nodes.
	joiners, err := findPatchJoiners(t, change)
	if err != nil {
		return Review{}, err
	}
	after, err := t.Store.ReadPlannerInput(t, target)
	if err != nil {
		return Review{}, err
	}
	if restricted {
		before, after = withoutSecrets(before), withoutSecrets(after)
	}
	r := Review(planner.ReviewChange(before, after))
	fatal, err := t.Store.ControlPlane.Obstacles(t, &before, &after, r.Impacts)
	r.Obstacles, r.Impacts = append(fatal, r.Obstacles...), append(r.Impacts, joiners...)
	return r, err
}

// GuardChange calls the function change, which writes to t. It returns an error if the planner could not
// carry the change out, or if the change harms a module that is not named in the list confirm.
func GuardChange(t *store.Tx, confirm []string, change func() error) error {
	r, err := ReviewChange(t, change)
	if err != nil {
		return err
	}
	return Accept(t, r, confirm)
}

// GuardValues is GuardChange for replacing prev, a node's own declaration, with one that has the given values.
// Without a new value the review could find nothing, so such a change, which may revoke access, is spared its cost.
func GuardValues(t *store.Tx, prev store.OwnDeclarationRow, values map[string]string, confirm []string, change func() error) error {
	old, _ := t.Store.OpenOwnInEffect(prev) // the planner also takes an unreadable declaration as empty
	if maps.Equal(old.Values, values) {
		return change()
	}
	return GuardChange(t, confirm, change)
}

// Accept checks that a reviewed change has no obstacles, and that the list confirm names every module
// that the change harms. It then records which of the modules' data is abandoned by the change.
func Accept(t *store.Tx, r Review, confirm []string) error {
	if err := r.Check(confirm); err != nil {
		return err
	}
	return abandonData(t, r.Abandoned)
}

// Check returns a problem if the review has an obstacle, or an impact on a module that is not named in
// the list confirm.
func (r Review) Check(confirm []string) error {
	if len(r.Obstacles) > 0 {
		o := r.Obstacles[0]
		if o.Node != "" {
			return api.Problemf(api.CodeConflict, "cannot change node %s: %s; correct the change, or the module that uses it", o.Node, o.Reason)
		}
		if o.Field == "" {
			return api.Problemf(api.CodeConflict, "cannot remove module %s: %s", o.Module, o.Reason)
		}
		p := api.Invalid(o.Field, "%s", o.Reason)
		p.Detail = "module " + o.Module + " cannot be deployed"
		return p
	}
	if slices.ContainsFunc(r.Impacts, func(i api.Impact) bool { return !slices.Contains(confirm, i.Module) }) {
		return api.Unconfirmed("confirm", r.Impacts)
	}
	return nil
}

// An Override is a change that does not wait for the disruption budget.
type Override struct {
	Impacts []api.Impact
	Confirm []string // modules whose impact the operator has accepted

	find func(planner.Input) []api.Impact // if set, review calls it to fill in Impacts
}

// review finds the impacts of the override from the planner's input as it is in t.
func (o *Override) review(t *store.Tx, target *api.Blueprint) error {
	if o.find == nil {
		return nil
	}
	in, err := t.Store.ReadPlannerInput(t, target)
	if err != nil {
		return err
	}
	o.Impacts = o.find(in)
	return nil
}

// Check returns a problem unless all the impacts are confirmed.
func (o Override) Check() error { return Review{Impacts: o.Impacts}.Check(o.Confirm) }

// abandons returns the modules whose data the operator has agreed to give up.
func (o Override) abandons() (modules []string) {
	for _, i := range o.Impacts {
		if i.AbandonsData && slices.Contains(o.Confirm, i.Module) {
			modules = append(modules, i.Module)
		}
	}
	return modules
}

// Describe returns one sentence for each impact.
func (o Override) Describe() []string {
	sentences := make([]string, len(o.Impacts))
	for k, i := range o.Impacts {
		sentences[k] = i.String()
	}
	return sentences
}

// RecordOverride refuses an override of the disruption budget unless all its impacts are confirmed. If
// there are impacts, it audits the override, with the impacts added to d.
func RecordOverride(t *store.Tx, o Override, subject string, d db.Detail) error {
	if err := o.Check(); err != nil {
		return err
	}
	if len(o.Impacts) == 0 {
		return nil
	}
	d["impacts"] = o.Describe()
	_, err := t.Audit(ActionOverride, subject, d)
	return err
}

// readUncommitted returns the planner's input as it is in t, with b as the target blueprint. It reads only
// the nodes that were written to since its last call. Write transactions run one at a time, so f needs
// no lock, but it must serve no other reads.
func (f *FleetReader) readUncommitted(t *store.Tx, b *api.Blueprint) (planner.Input, error) {
	r, now := t.AsRead(), t.Now
	writes, err := db.FindWritesAfter(r, f.mark)
	if err != nil {
		return planner.Input{}, err
	}
	// What the last call saw uncommitted may have been rolled back since, so it is read again. That includes
	// the modules, whose version numbers can then be used for other content.
	written := t.WrittenKeys()
	writes.Keys = writes.Keys.With(f.uncommitted).With(written)
	writes.Unknown = writes.Unknown || now.Sub(f.fullAt).Abs() >= FullReadInterval
	f.last.Modules, f.overwrites = nil, true
	for _, id := range f.uncommitted["own_declarations.node_id"] {
		delete(f.cache, id) // the cache notices a changed row, but not one that is gone
	}
	state := FleetState{Blueprint: b}
	if err := safego.Call(func() error { return f.loadState(r, &state, false, writes) }); err != nil {
		f.resetCache() // the cache may be partly updated
		return planner.Input{}, err
	}
	f.last, f.mark, f.uncommitted = state, writes.Mark, written
	if writes.Unknown {
		f.fullAt = now
	}
	for i := range state.Nodes {
		f.s.Presence.FillLink(now, &state.Nodes[i].Node)
	}
	return f.BuildInput(state, blueprint.NewRenderer(cmp.Or(b, new(api.Blueprint))), now), nil
}
