package agent

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// Resources reads and changes the resources of a machine. Each call performs one change
// or one read. An interrupted change must leave either the old state or the new one,
// never a mix. Errors are shown to operators and must not contain secrets.
type Resources interface {
	// Read returns the current state of ref, or nil if it does not exist. It is never
	// called for actions.
	Read(ref resource.Ref) (resource.State, error)
	// Create creates a missing resource. It fails if the resource has appeared in the
	// meantime.
	Create(r *resource.Resource, text string) error
	// Update changes an existing resource to match its declaration. It fails if an
	// object of another type is in its place.
	Update(r *resource.Resource, text string, is resource.State) error
	// Restart restarts a service or container.
	Restart(ref resource.Ref) error
	// Done reports whether an action can be skipped. Run runs it.
	Done(a *resource.Action) (bool, error)
	Run(a *resource.Action) error
	// Backup durably copies the original of a resource before it is adopted, and
	// returns the location of the copy.
	Backup(ref resource.Ref) (string, error)
	// Remove deletes a resource that the agent created, including leftovers of an
	// interrupted creation. Stop stops a service or container, if it exists, and
	// disables it at boot.
	Remove(ref resource.Ref) error
	Stop(ref resource.Ref) error
	// Halt stops a service or container but leaves it enabled at boot. Restore returns
	// an adopted resource to its original state.
	Halt(ref resource.Ref) error
	Restore(o resource.Owned) error
	// Sync makes all changes durable across a power loss.
	Sync() error
	Now() time.Time
}

// ErrNotEmpty means that a directory contains files that the agent did not create.
var ErrNotEmpty = errors.New("the directory contains files that the agent does not manage")

// A Ledger records the resources that the agent owns. Write and Forget only buffer
// their changes. Sync makes them durable in call order, so the record of a change never
// reaches the disk before the change itself.
type Ledger interface {
	Get(ref resource.Ref) (resource.Owned, bool)
	All() []resource.Owned
	Write(o resource.Owned) error
	Forget(ref resource.Ref) error
	Sync() error
}

// Work holds a declaration and the options for applying it.
type Work struct {
	// StateDirs lists the paths of the agent's state directory. No file or directory
	// may be declared inside them.
	StateDirs []string

	Declaration *resource.Declaration
	Names       map[string]string // facts and values available to templates
	Trigger     string
	Version     string // version of the running agent
	// Root identifies the root file system. A resource that was applied in another root
	// has not drifted if it differs in this one.
	Root string
	// RolledBack is the agent version that was rolled back and must not be reinstalled.
	RolledBack RolledBack
	// Local marks an apply started by an operator on the machine. Undeclared resources
	// are not removed, and new resources are recorded as local.
	Local bool
	// DryRun reports what would change without changing anything.
	DryRun  bool
	Resolve map[resource.Ref]resource.Resolution
	// Begin, if not nil, is called before each resource is read.
	Begin func(index int, ref resource.Ref)
}

// syncInterval is the number of ledger entries for files that are written between
// syncs. The intent to create each file is durable before the first change, so a crash
// between syncs only means reading those files again.
const syncInterval = 64

// An applier holds the state of one apply.
type applier struct {
	Work
	machine   Resources
	ledger    Ledger
	failures  map[resource.Ref]resource.Outcome // resources whose failure blocks their dependents
	missing   map[resource.Ref]bool             // missing disks and the resources that depend on them
	triggered map[resource.Ref][]resource.Ref   // maps a trigger to the resources it restarts
	intended  map[resource.Ref]bool             // resources that this apply first recorded in the ledger as about to be created or adopted
	unsynced  int
	report    resource.Report
}

// Apply makes the machine match the declaration. It first removes resources that are no
// longer declared, then processes the list in order. Each resource is read, changed if
// it differs, read back and recorded in the ledger of owned resources. A failure blocks
// only its dependents. A ledger error aborts the apply and is returned, because a
// change that cannot be recorded must not be made.
func Apply(w Work, m Resources, ledger Ledger) (resource.Report, error) {
	a := &applier{Work: w, machine: m, ledger: ledger, failures: map[resource.Ref]resource.Outcome{}, missing: map[resource.Ref]bool{}, triggered: map[resource.Ref][]resource.Ref{}, intended: map[resource.Ref]bool{}}
	a.report = resource.Report{Generation: w.Declaration.Generation, Trigger: w.Trigger, Started: m.Now(), Version: w.Version}
	for i := range w.Declaration.Resources {
		r := &w.Declaration.Resources[i]
		for _, t := range r.RestartOn() {
			a.triggered[t] = append(a.triggered[t], r.Ref())
		}
	}
	err := a.applyAll()
	if e := a.sync(); err == nil {
		err = e
	}
	a.report.Finished = m.Now()
	outcomes := make([]resource.Outcome, 0, len(a.report.Lines))
	for _, l := range a.report.Lines {
		outcomes = append(outcomes, l.Outcome)
	}
	a.report.Outcome = resource.Worst(outcomes...)
	if err != nil {
		a.report.Outcome = resource.OutcomeFailed
	}
	return a.report, err
}

func (a *applier) applyAll() error {
	if a.Trigger == TriggerCutOff {
		return a.stopAll()
	}
	if !a.Local {
		if err := a.removeUndeclared(); err != nil {
			return err
		}
	}
	if err := a.recordIntents(); err != nil {
		return err
	}
	dirs := a.declaredDirectories()
	a.report.Lines = slices.Grow(a.report.Lines, len(a.Declaration.Resources))
	for i := range a.Declaration.Resources {
		r := &a.Declaration.Resources[i]
		ref := r.Ref()
		if a.Begin != nil {
			a.Begin(i, ref)
		}
		line, err := a.applyResource(r, dirs)
		if err != nil {
			return fmt.Errorf("cannot record %s in the ledger of managed resources: %w", ref, err)
		}
		line.Ref = ref
		if line.Outcome == resource.OutcomeFailed || line.Outcome == resource.OutcomeUnknown {
			a.failures[line.Ref] = line.Outcome
			if r.Disk != nil && line.Outcome == resource.OutcomeFailed {
				a.missing[line.Ref] = true
			}
		}
		a.report.Lines = append(a.report.Lines, line)
	}
	return nil
}

// declaredDirectories returns the declared directories and disks, keyed by path.
func (a *applier) declaredDirectories() map[string]resource.Ref {
	dirs := map[string]resource.Ref{}
	for i := range a.Declaration.Resources {
		if r := &a.Declaration.Resources[i]; r.Kind() == resource.KindDirectory || r.Kind() == resource.KindDisk {
			dirs[r.Path()] = r.Ref()
		}
	}
	return dirs
}

// failedDependency returns an earlier resource that r depends on and that failed.
func (a *applier) failedDependency(r *resource.Resource, dirs map[string]resource.Ref) (resource.Ref, bool) {
	if len(a.failures) == 0 {
		return "", false
	}
	for _, ref := range r.After {
		if a.failures[ref] != "" {
			return ref, true
		}
	}
	p := r.Path()
	if p == "" {
		return "", false
	}
	for dir := path.Dir(p); dir != "/"; dir = path.Dir(dir) {
		if ref := dirs[dir]; a.failures[ref] != "" {
			return ref, true
		}
	}
	return "", false
}

// recordIntents runs before any change. It reads each resource that is not in the
// ledger of owned resources, and records an intent: that the agent is about to create
// or adopt it. This lets the agent recognize as its own a service that its package
// started, or a file left by a crash.
func (a *applier) recordIntents() error {
	if a.DryRun {
		return nil
	}
	for i := range a.Declaration.Resources {
		r := &a.Declaration.Resources[i]
		ref := r.Ref()
		if ref == agentService || r.Unknown != nil {
			continue
		}
		o, known := a.ledgerEntry(ref)
		if known && (o.Origin != resource.OriginFound || !r.Adopt || a.resolution(r, o) == resource.ResolveKeep) {
			continue
		}
		o, owned, err := a.claimResource(r)
		if err != nil || !owned {
			continue // applyResource reports the reason later
		}
		if err := a.record(o); err != nil {
			return fmt.Errorf("cannot record %s in the ledger of managed resources: %w", ref, err)
		}
	}
	// Sync the ledger even if nothing was written: entries written by an earlier run
	// may not be durable yet.
	return a.sync()
}

// ledgerEntry returns the ledger entry for ref. It ignores a resource that was only found
// in another root, so that the agent creates it if this root lacks it.
func (a *applier) ledgerEntry(ref resource.Ref) (resource.Owned, bool) {
	o, known := a.ledger.Get(ref)
	if o.Root != a.Root && o.Origin == resource.OriginFound && o.Resolved == "" {
		return resource.Owned{}, false
	}
	return o, known
}

// claimResource decides whether the agent may take ownership of a resource that is not
// yet in its ledger of owned resources.
func (a *applier) claimResource(r *resource.Resource) (resource.Owned, bool, error) {
	o := resource.Owned{Ref: r.Ref(), Local: a.Local, Since: a.machine.Now(), Generation: a.Declaration.Generation, Origin: resource.OriginCreated, Pending: true, Root: a.Root}
	want, err := r.DesiredState(a.Names)
	if err != nil {
		return o, false, err
	}
	for _, dir := range a.StateDirs {
		if rest, in := strings.CutPrefix(r.Path(), dir); in && r.Disk == nil && (rest == "" || rest[0] == '/') {
			return o, false, fmt.Errorf("%s is the agent's state directory, which it needs to stay reachable; remove this resource from the declaration", dir)
		}
	}
	o.Applied = want
	if r.Kind() == resource.KindAction {
		return o, false, nil // an action is recorded in the ledger when it runs
	}
	current, err := a.machine.Read(r.Ref())
	switch {
	case err != nil:
		return o, false, err
	case isUnclaimed(r, current):
		a.intended[o.Ref] = true
		return o, true, nil
	case r.Adopt && r.Path() != "" && current[resource.FieldType] != string(r.Kind()):
		return o, false, fmt.Errorf("cannot adopt the existing path: want a %s, found type %s", r.Kind(), current[resource.FieldType])
	case r.Adopt:
		o.Origin, o.Found, o.Pending = resource.OriginAdopted, current, false
		if o.Conflict = !current.Satisfies(want); o.Conflict {
			o.Applied = current // nothing has been applied yet
		}
		if a.DryRun {
			return o, true, nil
		}
		if r.Path() != "" {
			o.Original, err = a.machine.Backup(r.Ref())
		}
		return o, err == nil, err
	case current.Satisfies(want) && r.IsStorage(): // the declared disk ID proves that the agent owns this storage
		o.Pending = false
		return o, true, nil
	case current.Satisfies(want):
		o.Origin, o.Found, o.Pending = resource.OriginFound, current, false
		return o, true, nil
	}
	return o, false, nil
}

// isUnclaimed reports whether the agent can create r without touching anything it does
// not own. The agent never owns a service's unit file, so a service that is stopped and
// disabled counts as unclaimed.
func isUnclaimed(r *resource.Resource, current resource.State) bool {
	return current == nil || r.Kind() == resource.KindService && !isActive(current)
}

// record writes an entry to the ledger of owned resources and syncs when needed. Files
// and directories can number in the thousands, so their syncs are batched. Other kinds
// are slow to apply and are synced at once, so that the work is not repeated.
func (a *applier) record(o resource.Owned) error {
	if a.DryRun {
		return nil
	}
	if err := a.ledger.Write(o); err != nil {
		return err
	}
	a.unsynced++
	if k := o.Ref.Kind(); !o.Pending && k != resource.KindFile && k != resource.KindDirectory || a.unsynced >= syncInterval {
		return a.sync()
	}
	return nil
}

// sync makes the changes to the machine durable, then the ledger entries that record
// them.
func (a *applier) sync() error {
	a.unsynced = 0
	if err := a.machine.Sync(); err != nil {
		return fmt.Errorf("cannot sync changes to disk: %w", err)
	}
	return a.ledger.Sync()
}

// removalOrder lists kinds in the order of removal: workloads go before the things they
// need.
var removalOrder = []resource.Kind{resource.KindContainer, resource.KindService, resource.KindFile, resource.KindDirectory, resource.KindDisk, resource.KindPoolMember, resource.KindFormerMember, resource.KindPackage, resource.KindAction}

// removeUndeclared deletes, stops, restores or leaves each owned resource that is no
// longer declared, depending on its kind and on whether the agent created or adopted
// it.
func (a *applier) removeUndeclared() error {
	declared := map[resource.Ref]bool{}
	for i := range a.Declaration.Resources {
		declared[a.Declaration.Resources[i].Ref()] = true
	}
	all := a.ledger.All()
	var gone []resource.Owned
	for _, o := range all {
		switch {
		case declared[o.Ref]:
		case !o.Local:
			gone = append(gone, o)
		case a.Trigger == resource.TriggerRetire:
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: "created by a local apply, so it stays on the machine"})
		}
	}
	slices.SortFunc(gone, func(x, y resource.Owned) int {
		if d := slices.Index(removalOrder, x.Ref.Kind()) - slices.Index(removalOrder, y.Ref.Kind()); d != 0 {
			return d
		}
		return strings.Compare(y.Ref.Key(), x.Ref.Key()) // deeper paths first
	})
	removed, unclear := map[resource.Ref]bool{}, a.Declaration.FirstUnidentified()
	for _, o := range gone {
		if unclear != "" {
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeKept, Reason: fmt.Sprintf("no longer declared, but it may have been replaced by %s, which this version of muster-host does not understand; a newer version will check again", unclear)})
			continue
		}
		if in, generation := findOwnedChild(o, all, removed); generation {
			a.report.Lines = append(a.report.Lines, resource.Line{Ref: o.Ref, Outcome: resource.OutcomeOK, Reason: fmt.Sprintf("will be removed once the agent no longer manages %s, which is inside it", in)})
			continue
		}
		line := Remove(o, a.machine, a.DryRun)
		a.report.Lines = append(a.report.Lines, line)
		if line.Outcome == resource.OutcomeFailed {
			continue // retried on the next apply
		}
		if removed[o.Ref] = true; a.DryRun {
			continue
		}
		if err := a.ledger.Forget(o.Ref); err != nil {
			return fmt.Errorf("cannot record %s in the ledger of managed resources: %w", o.Ref, err)
		}
	}
	return nil
}

// findOwnedChild returns an owned resource that still exists inside o, a directory that
// the agent created.
func findOwnedChild(o resource.Owned, all []resource.Owned, removed map[resource.Ref]bool) (resource.Ref, bool) {
	if o.Ref.Kind() != resource.KindDirectory || o.Removal() != resource.RemovalRemove {
		return "", false
	}
	for _, in := range all {
		k := in.Ref.Kind()
		if (k == resource.KindFile || k == resource.KindDirectory) && !removed[in.Ref] && in.Removal() == resource.RemovalRemove && strings.HasPrefix(in.Ref.Key(), o.Ref.Key()+"/") {
			return in.Ref, true
		}
	}
	return "", false
}
