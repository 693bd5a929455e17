package agent

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// Resources reads and changes the resources of a machine. Each call performs one change
// or one read. An interrupted change must leave either the old state or the new one,
// never a mix. Errors are shown to operators, after the caller of Apply has masked the secrets in them.
type Resources interface {
	// Read returns the current state of ref, or nil if it does not exist. It is never
	// called for an action, the kind of resource that runs a command.
	Read(ref resource.Ref) (resource.State, error)
	// Create creates a missing resource, and fails if the resource has appeared in the meantime.
	// text is the rendered content of a file, and empty for other kinds.
	Create(r *resource.Resource, text string) error
	// Update changes an existing resource to its declared state; the last argument is the state that
	// it has now. It fails if an object of another type is in the resource's place.
	Update(r *resource.Resource, text string, current resource.State) error
	// ChangePackages installs, updates or removes the declared packages in batch, in one transaction if it
	// can. Create, Update and Remove are never called for a package. It may also change a package in optional,
	// but only if the batch needs that. Its error is a PackageErrors, or concerns the whole batch.
	ChangePackages(batch, optional []*resource.Resource) error
	// Restart restarts a service or container. Reload makes a running service reread its
	// configuration.
	Restart(ref resource.Ref) error
	Reload(ref resource.Ref) error
	// Done reports whether an action's command can be skipped. Run runs the command.
	Done(a *resource.Action) (bool, error)
	Run(a *resource.Action) error
	// Backup durably copies an existing resource before the agent takes it over (adopts it), and
	// returns the location of the copy.
	Backup(ref resource.Ref) (string, error)
	// Remove deletes a resource that the agent created or that is declared absent, including
	// leftovers of an interrupted creation.
	Remove(ref resource.Ref) error
	// Stop stops a service or container, if it exists, and disables it at boot.
	Stop(ref resource.Ref) error
	// RemoveTemporary deletes, if it can, the temporary copy that an interrupted change left
	// next to a file, link or directory. It ignores other kinds.
	RemoveTemporary(ref resource.Ref)
	// Halt stops a service or container but leaves it enabled at boot.
	Halt(ref resource.Ref) error
	// Restore returns an adopted resource to its original state.
	Restore(o resource.Owned) error
	// Pause stops a workload, even an adopted one, and keeps anything from starting it until the
	// next Update. Read then reports a service as resource.Blocked, even if it has no unit file.
	Pause(ref resource.Ref) error
	// Sync makes all changes durable across a power loss.
	Sync() error
	Now() time.Time
}

// ErrNotEmpty means that a directory contains files that the agent did not create.
var ErrNotEmpty = errors.New("the directory contains files that the agent does not manage")

// ErrLocked means that an encrypted disk is waiting for its key. That is not a failure.
var ErrLocked = errors.New("locked")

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
	// RunsInstalledAgent, if not nil, reports whether this process runs the agent's installed executable.
	// It does not between an update and the restart that follows.
	RunsInstalledAgent func() bool
	// Root identifies the running root file system. If a resource was last applied in another root
	// file system, a difference from its declaration does not count as drift.
	Root string
	// RolledBack is the agent version that was rolled back and must not be reinstalled.
	RolledBack RolledBack
	// Local marks an apply started by an operator on the machine. Undeclared resources
	// are not removed, and new resources are recorded as local.
	Local bool
	// Saved is the control plane's declaration if Declaration comes from an operator on the machine. It
	// may be nil. It keeps a local apply from starting a workload that must not run on two nodes, unless
	// the control plane has confirmed that workload.
	Saved *resource.Declaration
	// AfterPatch is set if a patch has run package scripts since the last apply. Those scripts may
	// have changed managed resources, so no difference counts as drift in this apply.
	AfterPatch *PatchBaseline
	// DryRun reports what would change without changing anything.
	DryRun bool
	// Resolve holds the decisions, take or keep, that an operator has made with a local command
	// about adopted resources that differ from their declarations.
	Resolve map[resource.Ref]resource.Resolution
	// Begin, if not nil, is called before each resource is read.
	Begin func(index int, ref resource.Ref)
	// Jobs, if not nil, lets the apply end before it has finished; see Line.InProgress. Only the running
	// agent sets it, because only it comes back to finish.
	Jobs *Jobs
}

// syncInterval is how many ledger entries for files are written between syncs. A crash between syncs
// only means reading those files again, because the ledger has durably listed every file to be created
// before the apply made its first change.
const syncInterval = 64

// An applier holds the state of one apply.
type applier struct {
	Work
	machine  Resources
	ledger   Ledger
	graph    *resource.Graph
	declared map[resource.Ref]*resource.Resource
	report   resource.Report
	unsynced int // number of ledger entries written since the last sync

	// failures holds the resources whose failure blocks their dependents.
	failures map[resource.Ref]resource.Outcome
	// lacksDisk holds the disks that are missing or locked, and the resources that depend on them.
	lacksDisk map[resource.Ref]bool
	// locked holds the resources in lacksDisk whose disk only waits for its encryption key.
	locked map[resource.Ref]bool
	// changed holds the resources that this apply has changed, or would change in a dry run.
	changed map[resource.Ref]bool
	// dependents maps a resource to the workloads that restart or reload when it changes. It is nil
	// until the first change.
	dependents map[resource.Ref][]dependent
	// workloadCount counts the declared workloads that the apply has reached so far.
	workloadCount int
	// released holds the undeclared resources that the agent has stopped owning in this apply.
	released map[resource.Ref]bool
	// intended holds the resources for which this apply has recorded the intent to create them.
	intended map[resource.Ref]bool
	// absent holds the resources in intended that did not exist when the intent was recorded.
	absent map[resource.Ref]bool
	// intact holds the resources that had not drifted before this apply first changed a package,
	// archive or account. It is nil until noteIntact fills it.
	intact map[resource.Ref]bool
	// stops holds the report lines of the workloads that stopDeclared has handled.
	stops map[resource.Ref]resource.Line
	// batch holds the changes of packages that beginBatch has gathered. It is nil at other times.
	batch []packageChange
	// packageLines holds the report lines of the packages that a batch has handled. It is nil until this
	// apply first changes a package.
	packageLines map[resource.Ref]resource.Line
	// markNotes holds what protectPackage has to report about the packages that it has tried to mark.
	markNotes map[resource.Ref]string
	// mustKeepRunning is the result of findUninterruptible from the start of this apply.
	mustKeepRunning    map[resource.Ref]bool
	hasRestartedDocker bool // or has begun to

	// The remaining fields serve Jobs.
	turn             turn
	lane             *lane   // the drivers of the steps that are not jobs; nil without Workers
	newParts         []*part // the placements that this apply is the first to start
	finished         map[stepID]resource.Line
	hasMarkedUpdates bool // markUpdatedPackages has run
	// removals holds the lines of the released resources, which later turns no longer find in the ledger.
	removals []resource.Line
}

// Apply makes the machine match the declaration. It first removes resources that are no
// longer declared, then processes the list in the order of its graph. Each resource is read, changed if
// it differs, read back and recorded in the ledger of owned resources. A failure blocks
// only its dependents. A ledger error aborts the apply and is returned, because a
// change that cannot be recorded must not be made.
//
// With w.Jobs, Apply is one turn of an apply. The report covers all its turns so far.
func Apply(w Work, m Resources, ledger Ledger) (resource.Report, error) {
	a := w.Jobs.continued(w)
	if a == nil {
		a = newApplier(w, ledger)
		w.Jobs.begin(a)
	}
	err := a.beginTurn(m, ledger)
	a.report.Started = cmp.Or(a.report.Started, a.machine.Now())
	for mayProgress := true; err == nil && mayProgress; {
		a.beginRound()
		err = a.applyAll()
		mayProgress = a.turn.hasEndedJob && a.report.InProgress() // a step may have waited for that job
	}
	w.Jobs.end(a, err)
	syncErr := a.endTurn() // also after a failure, to keep the record of what was done
	err = cmp.Or(err, syncErr)
	a.report.Finished = a.machine.Now()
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

func newApplier(w Work, ledger Ledger) *applier {
	a := &applier{
		Work:      w,
		ledger:    ledger,
		report:    resource.Report{Generation: w.Declaration.Generation, Trigger: w.Trigger, Version: w.Version},
		failures:  map[resource.Ref]resource.Outcome{},
		lacksDisk: map[resource.Ref]bool{},
		locked:    map[resource.Ref]bool{},
		changed:   map[resource.Ref]bool{},
		released:  map[resource.Ref]bool{},
		intended:  map[resource.Ref]bool{},
		absent:    map[resource.Ref]bool{},
		stops:     map[resource.Ref]resource.Line{},
		markNotes: map[resource.Ref]string{},
	}
	a.sortDeclaration()
	a.declared = resourcesByRef(a.Declaration)
	a.mustKeepRunning = a.findUninterruptible()
	return a
}

func resourcesByRef(d *resource.Declaration) map[resource.Ref]*resource.Resource {
	declared := make(map[resource.Ref]*resource.Resource, len(d.Resources))
	for i := range d.Resources {
		declared[d.Resources[i].Ref()] = &d.Resources[i]
	}
	return declared
}

// applyAll runs the stages of an apply and adds one line per resource to the report. It returns
// only errors of the ledger.
func (a *applier) applyAll() error {
	if a.Trigger == TriggerCutOff {
		return a.stopAll()
	}
	if err := a.recordGivenUp(); err != nil {
		return err
	}
	releaseLast, err := a.removeUndeclared()
	if err != nil {
		return err
	}
	if err := a.recordIntents(); err != nil {
		return err
	}
	if err := a.markUpdatedPackages(); err != nil {
		return err
	}
	if err := a.stopDeclared(); err != nil {
		return err
	}
	orderFailures := a.orderBoot() // before a service is enabled, so that no boot finds it without its disks

	a.report.Lines = slices.Grow(a.report.Lines, len(a.Declaration.Resources))
	for i := range a.Declaration.Resources {
		r := &a.Declaration.Resources[i]
		ref := r.Ref()
		if a.Begin != nil {
			a.Begin(i, ref)
		}
		if r.IsWorkload() {
			a.workloadCount++
		}
		line, err := a.step(stageApply, ref, func() (resource.Line, error) { return a.applyAndVerify(r, ref) })
		if err != nil {
			return ledgerError(ref, err)
		}
		a.report.Lines = append(a.report.Lines, line)
	}

	for _, ref := range releaseLast {
		if err := a.release(stageRemoveLast, ref); err != nil {
			return ledgerError(ref, err)
		}
	}
	a.finishBootOrder(orderFailures)
	return nil
}

// applyAndVerify applies the declared resource r, whose reference is ref, and returns its line for the
// report. It returns only errors of the ledger.
func (a *applier) applyAndVerify(r *resource.Resource, ref resource.Ref) (resource.Line, error) {
	line, isKept, err := a.keepIfPaused(r)
	if err != nil {
		return line, err
	}
	if isKept {
		return line, nil
	}
	entryBefore, _ := a.ledger.Get(ref)
	line, err = a.applyGuarded(r)
	if err != nil {
		return line, err
	}
	if err := a.recordNotCreated(ref, entryBefore); err != nil {
		return line, err
	}
	if err := a.checkMountedDisk(r, line); err != nil {
		line = failedLine("%v", err)
	}
	line.Ref = ref
	if err := a.protectPackage(r, &line); err != nil {
		return line, err
	}
	if err := a.revokeKeysAnyway(r, &line); err != nil {
		return line, err
	}
	a.revokeGroupsAnyway(r, &line)
	if err := a.addKeysAnyway(r, &line); err != nil {
		return line, err
	}
	if isApplyFailure(line) {
		a.failures[ref] = line.Outcome
		diskFailed := r.Disk != nil && line.Outcome == resource.OutcomeFailed
		if diskFailed || line.Locked {
			a.lacksDisk[ref] = true
			a.locked[ref] = line.Locked
		}
	}
	line = a.withRemarks(line)
	// A fault comes after the failures above, so that it neither skips nor stops the dependents.
	if verifier, ok := a.machine.(Verifier); ok && isAsDeclared(line.Outcome) && !a.DryRun {
		if err := verifier.Verify(r); err != nil {
			line.Outcome = resource.OutcomeFailed
			line.AddReason(err.Error())
		}
	}
	return line, nil
}

// A Verifier is a Resources that notices faults which no apply can repair.
type Verifier interface {
	// Verify returns an error if a resource is as declared, but does not serve its purpose.
	Verify(r *resource.Resource) error
}

// isApplyFailure reports whether the agent failed to apply or to verify the resource of a report
// line. A workload that crashed by itself is not a failure of the apply.
func isApplyFailure(l resource.Line) bool {
	return l.Outcome == resource.OutcomeUnknown || (l.Outcome == resource.OutcomeFailed && !l.Crashed)
}

func isFailedOrUnknown(o resource.Outcome) bool {
	return o == resource.OutcomeFailed || o == resource.OutcomeUnknown
}

// isAsDeclared reports whether a resource with this outcome matches its declaration.
func isAsDeclared(o resource.Outcome) bool {
	return o == resource.OutcomeOK || o == resource.OutcomeChanged
}

func ledgerError(ref resource.Ref, err error) error {
	return fmt.Errorf("cannot record %s in the ledger of managed resources: %w", ref, err)
}

// firstFailed returns the first of the given resources that failed in this apply.
func (a *applier) firstFailed(refs []resource.Ref) (resource.Ref, bool) {
	for _, ref := range refs {
		if a.failures[ref] != "" {
			return ref, true
		}
	}
	return "", false
}

// recordIntents runs before any change. It reads each resource that is not in the
// ledger of owned resources, and records an intent: that the agent is about to create
// or adopt it. This lets the agent recognize as its own a service that its package
// started, or a file left by a crash.
//
// During a pause, the few resources that are applied get their intents one by one.
func (a *applier) recordIntents() error {
	if a.DryRun || a.isPaused() {
		return nil
	}
	for i := range a.Declaration.Resources {
		r := &a.Declaration.Resources[i]
		ref := r.Ref()
		if ref == agentService || r.Unknown != nil {
			continue
		}
		o, known := a.ledgerEntry(ref)
		wantsAdoption := o.Origin == resource.OriginFound && a.wantsAdoption(r, o)
		if known && !wantsAdoption {
			if err := a.noteDeclared(r, o); err != nil {
				return ledgerError(ref, err)
			}
			continue
		}
		_, err := a.step(stageClaim, ref, func() (resource.Line, error) { return resource.Line{}, a.recordIntent(r) })
		if err != nil {
			return ledgerError(ref, err)
		}
	}
	// Sync the ledger even if nothing was written: entries written by an earlier run
	// may not be durable yet.
	return a.sync()
}

// recordIntent is the work of recordIntents for one resource.
func (a *applier) recordIntent(r *resource.Resource) error {
	o, owned, err := a.claimResource(r)
	switch {
	case err != nil: // applyResource meets the same error later, and reports it
		return a.recordUnreadAdoption(r)
	case owned:
		return a.record(o)
	}
	return nil
}

// wantsAdoption reports whether r is declared as adopted, and no operator has chosen to keep the
// existing state instead. o is the ledger entry of r.
func (a *applier) wantsAdoption(r *resource.Resource, o resource.Owned) bool {
	return r.Adopt && a.resolution(r, o) != resource.ResolveKeep
}

// ledgerEntry returns the ledger entry for ref. It ignores an entry that only says that the resource
// already existed in another root file system, so that the agent creates the resource if the
// current root lacks it.
func (a *applier) ledgerEntry(ref resource.Ref) (resource.Owned, bool) {
	o, known := a.ledger.Get(ref)
	if o.Root != a.Root && o.Origin == resource.OriginFound && o.Resolved == "" {
		return resource.Owned{}, false
	}
	return o, known
}

// claimResource decides whether the agent may take ownership of a resource that is not yet in its
// ledger. If the result owned is true, o is the ledger entry for the caller to record. If the agent is to
// take over an existing file or directory, claimResource first backs it up.
func (a *applier) claimResource(r *resource.Resource) (o resource.Owned, owned bool, err error) {
	o = resource.Owned{
		Ref:        r.Ref(),
		Origin:     resource.OriginCreated,
		Pending:    true,
		Local:      a.Local,
		Since:      a.machine.Now(),
		Generation: a.Declaration.Generation,
		Root:       a.Root,
	}
	want, err := r.DesiredState(a.Names)
	if err != nil {
		return o, false, err
	}
	for _, dir := range a.StateDirs {
		rest, hasPrefix := strings.CutPrefix(r.Path(), dir)
		inStateDir := hasPrefix && (rest == "" || rest[0] == '/')
		if inStateDir && r.Disk == nil {
			return o, false, fmt.Errorf("%s is the agent's state directory, which it needs to stay reachable; "+
				"remove this resource from the declaration", dir)
		}
	}
	o.Applied = want
	o.Needs = a.graph.Needs(o.Ref)
	o.RestartOn, o.ReloadOn = a.graph.RestartOn(o.Ref), r.ReloadOn()
	o.Exclusive = r.Exclusive
	if r.Kind() == resource.KindAction {
		return o, false, nil // an action is recorded in the ledger when it runs
	}

	current, err := a.machine.Read(r.Ref())
	if r.KeepsContent() {
		o.Unmanaged = resource.State{resource.FieldContent: contentOf(current)}
	}
	switch {
	case err != nil:
		return o, false, err
	case r.Absent && current == nil:
		return o, false, nil // there is nothing to own
	case isUnclaimed(r, current):
		a.intended[o.Ref] = true
		a.absent[o.Ref] = current == nil
		return o, true, nil
	case r.Adopt && pathObstacle(r, current) != nil:
		return o, false, pathObstacle(r, current)
	case r.Adopt:
		o.Origin, o.Found = resource.OriginAdopted, current
		o.Pending = false
		_, o.Applied = keepUndeclaredPermissions(r, resource.Owned{Origin: o.Origin}, current, want)
		_, o.Applied = keepUndeclaredSettings(r, resource.Owned{Origin: o.Origin}, o.Applied)
		o.Conflict = !current.Satisfies(o.Applied)
		if o.Conflict {
			o.Applied = current // nothing has been applied yet
		}
		// An earlier entry may record a restart or reload that is still due.
		if earlier, known := a.ledger.Get(o.Ref); known {
			o.RestartDigest, o.ReloadDigest = earlier.RestartDigest, earlier.ReloadDigest
			o.WasAutomatic = earlier.WasAutomatic
		}
		if a.DryRun || r.Path() == "" || r.KeepsContent() {
			return o, true, nil
		}
		o.Original, err = a.machine.Backup(r.Ref())
		return o, err == nil, err
	case current.Satisfies(want) && r.IsStorage():
		// The declaration names the disk by its ID, so existing storage that matches counts as the agent's own.
		o.Pending = false
		return o, true, nil
	case current.Satisfies(want), r.Exclusive && r.VM == nil:
		// A workload that must not run on two nodes gets an entry even if it differs from its declaration,
		// because the agent must confirm that the workload has stopped once its placement leaves this node.
		o.Origin, o.Found = resource.OriginFound, current
		o.Pending = false
		return o, true, nil
	}
	return o, false, nil
}

// isUnclaimed reports whether the agent can create r without touching anything it does
// not own. The agent never owns a service's unit file, so a service that is stopped and
// disabled counts as unclaimed. So does a virtual machine that is marked as created by the agent,
// and the network resource, which consists only of configuration files that the agent writes.
func isUnclaimed(r *resource.Resource, current resource.State) bool {
	if current == nil || r.Network != nil {
		return true
	}
	isInactiveService := r.Kind() == resource.KindService && !isActive(current)
	isMarkedVM := current[resource.FieldType] == string(resource.KindVM)
	return isInactiveService || isMarkedVM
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
	kind := o.Ref.Kind()
	isBatched := o.Pending || kind.IsLeaf() || kind == resource.KindDirectory
	if isBatched && a.unsynced < syncInterval {
		return nil
	}
	return a.sync()
}

// recordDurably writes a ledger entry and syncs at once. Unlike record, it writes even in a dry run, so
// the caller must check for that.
func (a *applier) recordDurably(o resource.Owned) error {
	return errors.Join(a.ledger.Write(o), a.sync())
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
