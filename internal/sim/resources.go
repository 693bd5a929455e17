package sim

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// FakeResources simulates the resources on a machine, other than its pools, and the
// agent's ledger of the resources that it owns. Pass it to agent.Apply. Changes that were not
// synced may be lost in a power cut.
type FakeResources struct {
	// Entries holds the resources that currently exist.
	Entries map[resource.Ref]Entry
	// Faults configures injected faults. The zero value injects none.
	Faults ResourceFaults
	// Unwritable names a resource that cannot be changed, and Unreadable a resource that cannot be read.
	// Unlike Faults, both settings stay in effect after a power cut.
	Unwritable, Unreadable resource.Ref
	// Changed, if set, is called with the old and new entry on every change.
	Changed func(ref resource.Ref, was, is Entry)
	// Mount, if set, mounts a disk or returns why it cannot. It is also called for a
	// disk that is already mounted, to find out whether the disk has been pulled from the machine.
	Mount func(*resource.DataDisk) error
	// Pull, if set, returns why a container cannot be created at all, or nil.
	Pull func(*resource.Container) error
	// Start, if set, returns why a container exits right after its start, or nil.
	Start func(*resource.Container) error
	// HasCrashed, if set, reports whether a workload that was started has since exited by itself.
	HasCrashed func(resource.Ref) bool
	// Pool, if set, holds the state of the pool membership resources, in place of Entries.
	Pool PoolMembership
	// Clock is the machine's clock.
	Clock func() time.Time

	unsynced map[resource.Ref]Entry          // entries changed since the last sync, with their values at that sync
	records  map[resource.Ref]resource.Owned // the agent's ledger of owned resources, in memory
	durable  map[resource.Ref]resource.Owned // the agent's ledger of owned resources, on disk
	effects  int                             // the number of changes since the last power cut
}

var (
	_ agent.Resources = (*FakeResources)(nil)
	_ agent.Ledger    = (*FakeResources)(nil)
)

// PoolMembership reads and changes which disks are in a pool. The methods are documented on Machine.
type PoolMembership interface {
	ReadMembership(resource.Ref) resource.State
	ChangeMembership(*resource.Resource) error
	Reattach(identity string) error
}

// isPoolMembership reports whether ref is a resource whose state is held by g.Pool, and not by g.Entries.
func (g *FakeResources) isPoolMembership(ref resource.Ref) bool {
	return g.Pool != nil && (ref.Kind() == resource.KindPoolMember || ref.Kind() == resource.KindFormerMember)
}

// An Entry is the observed state of a resource and the declaration that produced it.
// The zero value means that the resource does not exist.
type Entry struct {
	State resource.State
	From  *resource.Resource
}

// Running reports whether the resource is running.
func (t Entry) Running() bool {
	if t.From != nil && t.From.VM != nil {
		// The state of a migrating guest lacks FieldRunning, so a guest counts as running unless that
		// field is "no".
		return t.State != nil && t.State[resource.FieldRunning] != "no"
	}
	return t.State != nil && t.State[resource.FieldRunning] == resource.Yes
}

// ResourceFaults are the faults that FakeResources can inject.
type ResourceFaults struct {
	// PowerCutAt cuts the power during the nth change to a resource from now: 1 is the
	// next change, and 0 is never.
	PowerCutAt int
	// SilentFailures is the number of upcoming resource changes that report success but
	// do nothing.
	SilentFailures int
	// Stall is how long the next creation or update of a container takes in a Session.
	Stall time.Duration
}

// PowerCut is the panic value that stops the agent immediately when power is lost. The
// code that runs the machine must recover it.
type PowerCut struct{}

// NewFakeResources returns a machine with no resources.
func NewFakeResources() *FakeResources {
	g := &FakeResources{Entries: map[resource.Ref]Entry{}}
	g.PowerOff(nil)
	return g
}

// PowerOff simulates a power loss. It discards unsynced ledger records, reverts each
// unsynced change for which revert returns true, and unmounts all disks.
func (g *FakeResources) PowerOff(revert func(resource.Ref) bool) {
	for _, ref := range slices.Sorted(maps.Keys(g.unsynced)) {
		if was := g.unsynced[ref]; revert(ref) {
			g.setEntry(ref, was)
		}
	}
	for _, ref := range slices.Sorted(maps.Keys(g.Entries)) {
		if ref.Kind() == resource.KindDisk {
			g.setEntry(ref, Entry{})
		}
	}
	g.unsynced = map[resource.Ref]Entry{}
	g.effects = 0
	g.records = maps.Clone(g.durable)
	if g.records == nil {
		g.records = map[resource.Ref]resource.Owned{}
	}
	g.durable = maps.Clone(g.records)
}

// LoseLedger erases the agent's ledger of owned resources, in memory and on disk. The
// resources remain.
func (g *FakeResources) LoseLedger() {
	clear(g.unsynced)
	clear(g.records)
	clear(g.durable)
}

// RemoveUnmanaged removes the containers and users that are not in the agent's ledger, as an operator
// would by hand.
func (g *FakeResources) RemoveUnmanaged() {
	for _, ref := range slices.Sorted(maps.Keys(g.Entries)) {
		if _, managed := g.records[ref]; !managed && (ref.Kind() == resource.KindContainer || ref.Kind() == resource.KindUser) {
			g.setEntry(ref, Entry{})
		}
	}
}

// setEntry replaces the entry of ref, or deletes it if t has no state, and calls g.Changed.
func (g *FakeResources) setEntry(ref resource.Ref, t Entry) {
	was := g.Entries[ref]
	if t.State == nil {
		delete(g.Entries, ref)
	} else {
		g.Entries[ref] = t
	}
	if g.Changed != nil {
		g.Changed(ref, was, t)
	}
}

// applyEffect sets the entry of ref to t, subject to the injected faults. If Faults.PowerCutAt selects
// this change, the power is cut either just before or just after the change takes effect: before if
// this is an even-numbered change since the last power cut, and otherwise after.
func (g *FakeResources) applyEffect(ref resource.Ref, t Entry) error {
	if ref == g.Unwritable {
		return fmt.Errorf("changing %s: input/output error", ref)
	}
	g.effects++
	cut := g.Faults.PowerCutAt == 1
	if g.Faults.PowerCutAt > 0 {
		g.Faults.PowerCutAt--
	}
	if cut && g.effects%2 == 0 {
		panic(PowerCut{})
	}
	if g.Faults.SilentFailures > 0 {
		g.Faults.SilentFailures--
	} else {
		if _, known := g.unsynced[ref]; !known && ref.Kind().IsPath() {
			g.unsynced[ref] = g.Entries[ref]
		}
		g.setEntry(ref, t)
	}
	if cut {
		panic(PowerCut{})
	}
	return nil
}

// Read implements agent.Resources.
func (g *FakeResources) Read(ref resource.Ref) (resource.State, error) {
	if ref == g.Unreadable {
		return nil, fmt.Errorf("reading %s: input/output error", ref)
	}
	if g.isPoolMembership(ref) {
		return g.Pool.ReadMembership(ref), nil
	}
	entry := g.Entries[ref]
	state := maps.Clone(entry.State)
	isDisk := entry.From != nil && entry.From.Disk != nil
	if isDisk && g.Mount != nil && g.Mount(entry.From.Disk) != nil {
		// The disk is still mounted but can no longer be read, for example because it was pulled.
		state[resource.FieldID], state[resource.FieldIdentity] = resource.Gone, ""
	}
	if g.hasCrashed(ref) {
		state[resource.FieldRunning], state[resource.FieldFailure] = "no", "its program exited"
	}
	return state, nil
}

func (g *FakeResources) hasCrashed(ref resource.Ref) bool {
	return g.HasCrashed != nil && g.Entries[ref].Running() && g.HasCrashed(ref)
}

// RunState returns what the agent's monitor reads about a workload or a disk. A simulated disk is always writable.
func (g *FakeResources) RunState(ref resource.Ref) agent.RunState {
	switch {
	case ref == g.Unreadable:
		return agent.RunState{Unknown: true, Problem: "input/output error"}
	case ref.Kind() == resource.KindDisk, g.Entries[ref].Running() && !g.hasCrashed(ref):
		return agent.RunState{}
	}
	return agent.RunState{Problem: fmt.Sprintf("%s %s is not running", ref.Kind(), ref.Key())}
}

// Create implements agent.Resources.
func (g *FakeResources) Create(r *resource.Resource, text string) error {
	if g.Entries[r.Ref()].State != nil {
		return fmt.Errorf("%s already exists", r.Ref())
	}
	return g.Update(r, text, nil)
}

// Update implements agent.Resources.
func (g *FakeResources) Update(r *resource.Resource, text string, _ resource.State) error {
	if g.isPoolMembership(r.Ref()) {
		return g.Pool.ChangeMembership(r)
	}
	if r.Disk != nil && g.Mount != nil {
		if err := g.Mount(r.Disk); err != nil {
			return err
		}
	}
	if r.Container != nil && g.Pull != nil {
		if err := g.Pull(r.Container); err != nil {
			return err
		}
	}
	// The entry keeps a copy of the resource in which a file has its final text.
	rendered := *r
	if r.File != nil {
		f := *r.File
		if f.HasContent() && f.URL == "" {
			f.SetContent(text)
		}
		rendered.File = &f
	}
	want, err := rendered.DesiredState(nil)
	if err != nil {
		return err
	}
	if r.Container != nil && g.Start != nil {
		if err := g.Start(r.Container); err != nil {
			if old := g.Entries[r.Ref()]; old.State != nil && !old.Running() {
				return err // a failed replacement leaves the stopped container in place
			}
			want[resource.FieldRunning] = "no"
			return errors.Join(err, g.applyEffect(r.Ref(), Entry{want, &rendered}))
		}
	}
	if r.KeepsContent() {
		want[resource.FieldContent] = cmp.Or(g.Entries[r.Ref()].State[resource.FieldContent], resource.Hash(""))
	}
	if r.User != nil && r.User.RevokedKeys != nil {
		rendered.User = new(*g.Entries[r.Ref()].From.User)
		rendered.User.SSHKeys = slices.DeleteFunc(slices.Clone(rendered.User.SSHKeys), func(line string) bool {
			return slices.Contains(r.User.RevokedKeys, resource.KeyIdentity(line))
		})
		for _, line := range r.User.NewKeys {
			if !resource.HasKey(rendered.User.SSHKeys, line) {
				rendered.User.SSHKeys = append(rendered.User.SSHKeys, line)
			}
		}
		want[resource.FieldSSHKeys] = resource.FormatSSHKeys(rendered.User.AuthorizedKeys())
	}
	if r.User != nil {
		want = g.userWith(r.Ref(), want)
	}
	return g.applyEffect(r.Ref(), Entry{want, &rendered})
}

// ChangePackages implements agent.Resources. No simulated package depends on another.
func (g *FakeResources) ChangePackages(batch, _ []*resource.Resource) error {
	causes := agent.PackageErrors{}
	for _, r := range batch {
		var err error
		if r.Absent {
			err = g.Remove(r.Ref())
		} else {
			err = g.Update(r, "", nil)
		}
		if err != nil {
			causes[r.Ref()] = err
		}
	}
	if len(causes) > 0 {
		return causes
	}
	return nil
}

// userWith returns the state of a user after a change to the given fields. All other fields keep
// their values.
func (g *FakeResources) userWith(ref resource.Ref, fields resource.State) resource.State {
	state := resource.State{resource.FieldGroups: resource.EmptyList, resource.FieldSSHKeys: resource.EmptyList}
	maps.Copy(state, g.Entries[ref].State)
	maps.Copy(state, fields)
	return state
}

// Restart implements agent.Resources.
func (g *FakeResources) Restart(ref resource.Ref) error { return g.applyEffect(ref, g.Entries[ref]) }

// Reload implements agent.Resources.
func (g *FakeResources) Reload(ref resource.Ref) error { return g.Restart(ref) }

// Done implements agent.Resources. Actions leave no observable result.
func (g *FakeResources) Done(*resource.Action) (bool, error) { return false, nil }

// Run implements agent.Resources.
func (g *FakeResources) Run(a *resource.Action) error {
	ref := resource.NewRef(resource.KindAction, a.Name)
	return g.applyEffect(ref, Entry{State: resource.State{resource.FieldDone: resource.Yes}})
}

// Backup implements agent.Resources.
func (g *FakeResources) Backup(ref resource.Ref) (string, error) {
	return "originals/" + ref.Key(), nil
}

// Remove implements agent.Resources.
func (g *FakeResources) Remove(ref resource.Ref) error {
	if g.isPoolMembership(ref) {
		return g.Pool.Reattach(ref.Key())
	}
	if g.Entries[ref].State == nil {
		return nil
	}
	return g.applyEffect(ref, Entry{})
}

// Stop implements agent.Resources.
func (g *FakeResources) Stop(ref resource.Ref) error {
	if g.Entries[ref].State == nil {
		return nil
	}
	if ref.Kind() == resource.KindContainer || ref.Kind() == resource.KindVM {
		return g.Halt(ref) // a halted container or guest never restarts by itself, so nothing must be disabled
	}
	return g.applyEffect(ref, Entry{State: resource.State{resource.FieldEnabled: "no", resource.FieldRunning: "no"}})
}

// RemoveTemporary implements agent.Resources.
func (g *FakeResources) RemoveTemporary(resource.Ref) {}

// Halt implements agent.Resources.
func (g *FakeResources) Halt(ref resource.Ref) error {
	t := g.Entries[ref]
	t.State = maps.Clone(t.State)
	t.State[resource.FieldRunning] = "no"
	return g.applyEffect(ref, t)
}

// Pause implements agent.Resources.
func (g *FakeResources) Pause(ref resource.Ref) error {
	if ref.Kind() != resource.KindService {
		return g.Stop(ref)
	}
	return g.applyEffect(ref, Entry{State: resource.State{resource.FieldEnabled: resource.Blocked, resource.FieldRunning: "no"}})
}

// Restore implements agent.Resources.
func (g *FakeResources) Restore(o resource.Owned) error {
	if o.Ref.Kind() == resource.KindUser {
		// For a user account, restore only the fields that the agent had set.
		fields := maps.Clone(o.Found)
		maps.DeleteFunc(fields, func(field, _ string) bool { return o.Applied[field] == "" })
		return g.applyEffect(o.Ref, Entry{State: g.userWith(o.Ref, fields)})
	}
	return g.applyEffect(o.Ref, Entry{State: o.Found})
}

// Now implements agent.Resources.
func (g *FakeResources) Now() time.Time { return g.Clock() }

// Sync implements agent.Resources and agent.Ledger. It makes both resources and ledger
// durable.
func (g *FakeResources) Sync() error {
	clear(g.unsynced)
	g.durable = maps.Clone(g.records)
	return nil
}

// Get implements agent.Ledger.
func (g *FakeResources) Get(ref resource.Ref) (resource.Owned, bool) {
	o, ok := g.records[ref]
	return o, ok
}

// All implements agent.Ledger.
func (g *FakeResources) All() []resource.Owned {
	return slices.SortedFunc(maps.Values(g.records), func(a, b resource.Owned) int { return strings.Compare(string(a.Ref), string(b.Ref)) })
}

// Write implements agent.Ledger.
func (g *FakeResources) Write(o resource.Owned) error {
	g.records[o.Ref] = o
	return nil
}

// Forget implements agent.Ledger.
func (g *FakeResources) Forget(ref resource.Ref) error {
	delete(g.records, ref)
	return nil
}
