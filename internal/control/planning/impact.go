package planning

import (
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

var diskLabelsQuery = db.Define("impact/disks", `SELECT disk_id, node_id, labels FROM disks WHERE state <> 'decommissioned'`)

// A Review says how a change to modules or labels would affect the placements.
type Review struct {
	Obstacles []planner.Obstacle // reasons why the change must be refused
	Impacts   []api.Impact       // effects that the operator must confirm

	abandoned []blueprint.Abandonment // the modules' data that is no longer kept after the change
}

// ReviewChange calls the function change, which writes to t, and judges the effect on placements by
// comparing the state before and after.
//
// Every change that an operator makes to the desired modules, or to labels that modules may select by,
// must go through ReviewChange. The caller must fail the transaction if the review is not acceptable;
// see Accept.
func ReviewChange(t *store.Tx, change func() error) (Review, error) {
	before, err := loadPlacementRules(t)
	if err != nil {
		return Review{}, err
	}
	// Read the target blueprint now, and not after calling change. That function may replace the target,
	// and reading the new one would put an uncommitted blueprint into the store's cache.
	if _, before.Parent, err = t.Store.FindTargetBlueprint(t); err != nil {
		return Review{}, err
	}
	// Make the change, and find the nodes that it adds to the recurring patching of nodes.
	joiners, err := findPatchJoiners(t, change)
	if err != nil {
		return Review{}, err
	}
	after, err := loadPlacementRules(t)
	if err != nil {
		return Review{}, err
	}
	impacts := planner.Impacts(before, after)
	fatal, err := t.Store.ControlPlane.Obstacles(t, before, after, impacts)
	if err != nil {
		return Review{}, err
	}
	return Review{
		Obstacles: append(fatal, planner.Obstacles(before, after)...),
		Impacts:   append(impacts, joiners...),
		abandoned: planner.Abandonments(before, after),
	}, nil
}

// GuardAddedLabels is GuardChange for a change that only adds labels. New labels cannot harm a module,
// so ReviewChange, which reads the whole fleet, is skipped. New labels can still add nodes to those that
// are patched on a recurring schedule, and the operator must confirm that.
func GuardAddedLabels(t *store.Tx, confirm []string, change func() error) error {
	joiners, err := findPatchJoiners(t, change)
	if err != nil {
		return err
	}
	return Review{Impacts: joiners}.Check(confirm)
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

// Accept checks that a reviewed change has no obstacles, and that the list confirm names every module
// that the change harms. It then records which of the modules' data is abandoned by the change.
func Accept(t *store.Tx, r Review, confirm []string) error {
	if err := r.Check(confirm); err != nil {
		return err
	}
	return abandonData(t, r.abandoned)
}

// Check returns a problem if the review has an obstacle, or an impact on a module that is not named in
// the list confirm.
func (r Review) Check(confirm []string) error {
	if len(r.Obstacles) > 0 {
		o := r.Obstacles[0]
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

// loadPlacementRules returns the part of the planner's input that decides where modules may run: the
// desired modules, and the nodes and disks with their labels.
func loadPlacementRules(t *store.Tx) (in *planner.Input, err error) {
	in = new(planner.Input)
	desired, err := store.FindModules(t, store.DesiredModulesQuery)
	if err != nil {
		return nil, err
	}
	for _, v := range desired {
		in.Modules = append(in.Modules, *v.Document)
	}
	disks := map[string][]planner.Disk{}
	if err := t.Each(diskLabelsQuery, nil, func(scan db.Scan) error {
		var d planner.Disk
		var node string
		err := scan(&d.ID, &node, db.JSON(&d.Labels))
		disks[node] = append(disks[node], d)
		return err
	}); err != nil {
		return nil, err
	}
	err = t.Each(store.LiveNodesQuery, nil, func(scan db.Scan) error {
		n, err := store.ScanNode(scan)
		in.Nodes = append(in.Nodes, planner.Node{
			ID: n.ID, Hostname: n.Hostname, Serial: n.Serial,
			Policy: n.Policy, State: n.State, Labels: n.Labels, Disks: disks[n.ID],
		})
		return err
	})
	return in, err
}
