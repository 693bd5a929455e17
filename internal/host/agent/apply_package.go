package agent

import "muster.internal/api/resource"

// A DeclarationReader is an implementation of Resources that needs to see the whole declaration
// before an apply. It uses the declaration to change packages that depend on each other in one
// transaction, to avoid giving a new account an ID that another account declares, and to skip reading a
// file that is too large to match its declared content.
type DeclarationReader interface {
	// Expect is called before d is applied. names holds the template variables. mayChange reports
	// whether the agent is allowed to change a declared package right now.
	Expect(d *resource.Declaration, names map[string]string, mayChange func(*resource.Resource) bool)
}

// mayChangePackage reports whether the agent would change the declared package r if the apply had
// reached it. A package driver asks this before it adds r to another package's transaction.
func (a *applier) mayChangePackage(r *resource.Resource) bool {
	current, err := a.machine.Read(r.Ref())
	if err != nil {
		return false
	}
	// The package stays unchanged if a resource that must precede it has failed, or if it is a version
	// of the agent that was rolled back.
	if _, blocked := a.firstFailed(r.After); blocked || a.RolledBack.blocksInstall(r, current) {
		return false
	}
	o, known := a.ledgerEntry(r.Ref())
	if !known || o.Origin == resource.OriginFound {
		// The agent has never changed this package, so it may install it, but not replace it.
		return current == nil && o.Resolved == ""
	}
	return !a.awaitsResolution(r, o)
}

// notePackages records the current state of all declared packages in a.packagesBefore, once per apply.
// Call it before changing a package, so that reportJointChange can tell which others changed with it.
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

// reportJointChange corrects the report line of a package that was already up to date when the apply
// reached it, because it was changed in the same transaction as an earlier package. It also marks
// the workloads that depend on the package, so that they react to the change. It fails only if those
// marks cannot be saved in the ledger, the agent's record of the resources that it manages.
func (a *applier) reportJointChange(r *resource.Resource, line *resource.Line) error {
	before, noted := a.packagesBefore[line.Ref]
	if !noted || a.hasChanged(line.Ref) || !isAsDeclared(line.Outcome) {
		return nil
	}
	want, err := r.DesiredState(nil)
	if err != nil {
		return nil // without a desired state there is nothing to compare
	}
	if before.Satisfies(want) {
		return nil
	}
	line.Outcome = resource.OutcomeChanged
	line.Action = changeAction(r, resource.Owned{}, before, want)
	line.Differences = resource.Differences(before, want)
	line.Reason = "together with an earlier package"
	_, err = a.markDependents(line.Ref)
	return err
}
