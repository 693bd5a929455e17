package agent

import (
	"errors"
	"maps"
	"slices"

	"muster.internal/api/resource"
)

// A DeclarationReader is an implementation of Resources that needs to see the whole declaration
// before an apply. It uses the declaration to keep a change of packages from undoing another declared package,
// to avoid giving a new account an ID that another account declares, and to skip reading a file that is too
// large to match its declared content.
type DeclarationReader interface {
	// Expect is called before d is applied. names holds the template variables.
	Expect(d *resource.Declaration, names map[string]string)
}

// Packages with no other resource between them form a batch, which the machine changes in one call.
// The step of the first package that needs a change covers the whole batch. The steps of the other
// packages then only return their report lines.

// PackageErrors is the error of Resources.ChangePackages. It holds the cause of each package in the batch
// that could not be changed. The other packages of the batch have been changed.
type PackageErrors map[resource.Ref]error

func (e PackageErrors) Error() string { return errors.Join(e.Unwrap()...).Error() }

// Unwrap returns the causes, in the order of the packages' names.
func (e PackageErrors) Unwrap() (causes []error) {
	for _, ref := range slices.Sorted(maps.Keys(e)) {
		causes = append(causes, e[ref])
	}
	return causes
}

// causeOf returns the part of err, the result of Resources.ChangePackages, that concerns the package ref.
func causeOf(ref resource.Ref, err error) error {
	if causes, ok := errors.AsType[PackageErrors](err); ok {
		return causes[ref]
	}
	return err
}

// A packageChange is a change of one package that the agent has decided to make.
type packageChange struct {
	declared      *resource.Resource
	entry         resource.Owned // the package's ledger entry
	current, want resource.State
	line          resource.Line // the report line if the change succeeds
	// isOptional marks a package that is declared after the batch. It changes only if the batch needs that.
	isOptional bool
	// wasInConflict marks an adopted package whose conflict takeOver has cleared for this change.
	wasInConflict bool
}

// changePackage makes a change together with the rest of its batch, and returns the package's report line.
// While beginBatch gathers a batch, it only adds the change to that batch. It returns only errors of the ledger.
func (a *applier) changePackage(c packageChange) (resource.Line, error) {
	if a.batch != nil {
		return c.line, a.addToBatch(c)
	}
	workloads := slices.DeleteFunc(a.ledger.All(), func(o resource.Owned) bool { return !o.Ref.Kind().IsWorkload() })
	changes, err := a.beginBatch(c)
	if err != nil {
		return c.line, err
	}
	var batch, optional []*resource.Resource
	for _, change := range changes {
		if change.isOptional {
			optional = append(optional, change.declared)
		} else {
			batch = append(batch, change.declared)
		}
	}
	a.noteIntact(c.entry.Ref)
	if a.packageLines == nil {
		a.packageLines = map[resource.Ref]resource.Line{}
	}

	changeErr := a.machine.ChangePackages(batch, optional)
	for _, change := range changes {
		if err := a.finishPackage(change, changeErr); err != nil {
			return c.line, err
		}
	}
	return a.packageLines[c.entry.Ref], a.dropNeedlessMarks(workloads, changes)
}

// beginBatch returns the change first, followed by the changes that the later packages of the declaration
// need and that the agent may make. When it returns, the ledger durably holds all that must survive
// if the agent is killed while it makes those changes.
func (a *applier) beginBatch(first packageChange) ([]packageChange, error) {
	defer func() { a.batch = nil }()
	if err := a.addToBatch(first); err != nil {
		return nil, err
	}
	// The agent's own package usually comes from the control plane, so it never shares a transaction.
	hasEnded := first.entry.Ref == resource.AgentPackage
	differing := []resource.Ref{first.entry.Ref}
	differs := func(ref resource.Ref) bool { return slices.Contains(differing, ref) }
	later := a.declaredAfter(first.entry.Ref)
	for i := range later {
		r := &later[i]
		// A package that names another in "after" must wait for the result of that package's change.
		if r.Package == nil || slices.ContainsFunc(r.After, differs) {
			hasEnded = true
		}
		if r.Package == nil {
			continue
		}
		if !a.packageDiffers(r) {
			a.noteAsDeclared(r.Ref())
			continue
		}
		differing = append(differing, r.Ref())
		if a.Jobs != nil && a.findPrerequisite(r.Ref()) != "" {
			hasEnded = true // a job holds this package, and so perhaps those after it
		}
		before, _ := a.ledger.Get(r.Ref())
		waitsForPause := a.isPaused() && !a.ignoresPause(r, before)
		if r.Ref() == resource.AgentPackage || waitsForPause {
			continue
		}
		// The usual rules decide whether the agent may change the package. If so, they lead to addToBatch.
		// If not, the package's own step reports why.
		if _, err := a.applyResource(r); err != nil {
			return nil, err
		}
		if last := &a.batch[len(a.batch)-1]; last.entry.Ref == r.Ref() {
			last.isOptional, last.wasInConflict = hasEnded, before.Conflict
		}
	}
	return a.batch, nil
}

// declaredAfter returns the resources that the apply reaches after the declared resource ref.
func (a *applier) declaredAfter(ref resource.Ref) []resource.Resource {
	all := a.Declaration.Resources
	return all[slices.IndexFunc(all, func(r resource.Resource) bool { return r.Ref() == ref })+1:]
}

// packageDiffers reports whether the package r is not known to match its declaration.
func (a *applier) packageDiffers(r *resource.Resource) bool {
	want, err := r.DesiredState(nil)
	if err != nil {
		return true
	}
	current, err := a.machine.Read(r.Ref())
	if err != nil {
		return true
	}
	return !current.Satisfies(want)
}

// addToBatch durably records a change in the ledger, with the restarts and reloads that it makes
// necessary, and appends it to a.batch.
func (a *applier) addToBatch(c packageChange) error {
	if _, err := a.markDependents(c.entry.Ref); err != nil {
		return err
	}
	if err := a.renewIntent(c.entry, c.current, c.want); err != nil {
		return err
	}
	c.entry.NotCreated = false
	a.batch = append(a.batch, c)
	return nil
}

// finishPackage reads a package back after ChangePackages has returned batchErr, and records the result in
// the ledger and in a.packageLines. An optional package that still differs is left to its own step.
func (a *applier) finishPackage(c packageChange, batchErr error) error {
	ref := c.entry.Ref
	noteUnchanged := func() error {
		delete(a.changed, ref)
		if !c.wasInConflict {
			return nil
		}
		c.entry.Conflict = true
		return a.record(c.entry)
	}
	cause := causeOf(ref, batchErr)
	if c.isOptional {
		after, err := a.machine.Read(ref)
		if err != nil {
			return nil
		}
		if maps.Equal(after, c.current) {
			return noteUnchanged()
		}
		if !after.Satisfies(c.want) {
			return nil
		}
		cause = nil
		c.line.AddReason("together with an earlier package")
	}
	line, err := a.finishChange(c.declared, c.entry, c.current, c.want, c.line, cause, noteUnchanged)
	a.packageLines[ref] = line
	return err
}

// dropNeedlessMarks takes back the restarts and reloads that only unchanged packages asked for. before holds
// the workloads' ledger entries from before the batch. The undo functions of markDependents do not serve
// here, because a workload may depend on a package that has failed and on another that has changed.
func (a *applier) dropNeedlessMarks(before []resource.Owned, changes []packageChange) error {
	isNeeded := map[dependent]bool{}
	var packages []resource.Ref
	for _, c := range changes {
		packages = append(packages, c.entry.Ref)
		for _, d := range a.dependents[c.entry.Ref] {
			isNeeded[d] = isNeeded[d] || a.hasChanged(c.entry.Ref)
		}
	}
	for _, o := range before {
		_, mayRestart := isNeeded[dependent{o.Ref, restart}]
		_, mayReload := isNeeded[dependent{o.Ref, reload}]
		if !mayRestart && !mayReload {
			continue
		}
		if isNeeded[dependent{o.Ref, restart}] {
			o.RestartDigest, o.OutdatedInstance = outdated, ""
		}
		if isNeeded[dependent{o.Ref, reload}] {
			o.ReloadDigest, o.OutdatedInstance = outdated, ""
		}
		if err := a.resetMarks(o, packages...); err != nil {
			return err
		}
	}
	return nil
}
