package agent

import "muster.internal/api/resource"

// A DeclarationReader is a Resources that needs the whole declaration. Packages that depend
// on each other must change in one transaction, a new account must not take an ID that a
// later one declares, and a file that is too large to match need not be read.
type DeclarationReader interface {
	// Expect is called before an apply, with its template variables. mayChange reports
	// whether the agent would change a declared package if it were that package's turn.
	Expect(d *resource.Declaration, names map[string]string, mayChange func(*resource.Resource) bool)
}

func (a *applier) mayChangePackage(r *resource.Resource) bool {
	current, err := a.machine.Read(r.Ref())
	if _, blocked := a.firstFailed(r.After); blocked || err != nil || a.RolledBack.blocksInstall(r, current) {
		return false
	}
	o, known := a.ledgerEntry(r.Ref())
	if !known || o.Origin == resource.OriginFound {
		return current == nil && o.Resolved == ""
	}
	return !o.Conflict || a.resolution(r, o) == resource.ResolveTake
}

// notePackages saves the state of the declared packages before the first of them changes.
func (a *applier) notePackages() {
	if a.packagesBefore != nil {
		return
	}
	a.packagesBefore = map[resource.Ref]resource.State{}
	for i := range a.Declaration.Resources {
		if r := &a.Declaration.Resources[i]; r.Package != nil {
			if state, err := a.machine.Read(r.Ref()); err == nil {
				a.packagesBefore[r.Ref()] = state
			}
		}
	}
}

// reportJointChange corrects the line of a package that needed no change at its turn
// because it had changed together with an earlier one.
func (a *applier) reportJointChange(r *resource.Resource, line *resource.Line) error {
	before, noted := a.packagesBefore[line.Ref]
	if !noted || a.hasChanged(line.Ref) || line.Outcome != resource.OutcomeOK && line.Outcome != resource.OutcomeChanged {
		return nil
	}
	want, err := r.DesiredState(nil)
	if err != nil || before.Satisfies(want) {
		return nil
	}
	line.Outcome, line.Action = resource.OutcomeChanged, changeAction(r, resource.Owned{}, before, want)
	line.Differences, line.Reason = resource.Differences(before, want), "together with an earlier package"
	_, err = a.markDependents(line.Ref)
	return err
}
