package sim

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// FakeResources simulates the resources on a machine, other than its pools, and the
// agent's ledger of them. Pass it to agent.Apply. Changes that were not synced may be
// lost in a power cut.
type Ground struct {
	// Entries holds the resources that currently exist.
	There map[resource.Ref]Thing
	// Faults configures injected faults. The zero value injects none.
	Faults GroundFaults
	// Changed, if set, is called with the old and new entry on every change.
	Changed func(ref resource.Ref, was, is Thing)
	// Mount, if set, mounts a disk or returns why it cannot. It is also called for a
	// mounted disk, which may have been pulled.
	Mount func(*resource.DataDisk) error
	// Clock is the machine's clock.
	Clock func() time.Time

	before  map[resource.Ref]Thing          // entries changed since the last sync, with their values at that sync
	records map[resource.Ref]resource.Owned // the ledger in memory
	durable map[resource.Ref]resource.Owned // the ledger on disk
	effects int
}

var (
	_ agent.Resources = (*Ground)(nil)
	_ agent.Ledger    = (*Ground)(nil)
)

// An Entry is the observed state of a resource and the declaration that produced it.
// The zero value means that the resource does not exist.
type Thing struct {
	State resource.State
	From  *resource.Resource
}

// Running reports whether the resource is running.
func (t Thing) Runs() bool { return t.State != nil && t.State[resource.FieldRunning] == resource.Yes }

// ResourceFaults are the faults that FakeResources can inject.
type GroundFaults struct {
	// PowerCutAt cuts the power during the nth effect from now: 1 is the next effect,
	// and 0 is never.
	PowerCutAt int
	// SilentFailures is the number of upcoming effects that report success but do
	// nothing.
	Lies int
}

// PowerCut is the panic value that stops the agent immediately when power is lost. The
// code that runs the machine must recover it.
type PowerCut struct{}

// NewFakeResources returns a machine with no resources.
func NewGround() *Ground {
	g := &Ground{There: map[resource.Ref]Thing{}}
	g.PowerOff(nil)
	return g
}

// PowerOff simulates a power loss. It discards unsynced ledger records, reverts each
// unsynced change for which revert returns true, and unmounts all disks.
func (g *Ground) PowerOff(back func(resource.Ref) bool) {
	for _, ref := range slices.Sorted(maps.Keys(g.before)) {
		if was := g.before[ref]; back(ref) {
			g.put(ref, was)
		}
	}
	for _, ref := range slices.Sorted(maps.Keys(g.There)) {
		if ref.Kind() == resource.KindDisk {
			g.put(ref, Thing{})
		}
	}
	g.before, g.records, g.effects = map[resource.Ref]Thing{}, maps.Clone(g.durable), 0
	if g.records == nil {
		g.records = map[resource.Ref]resource.Owned{}
	}
	g.durable = maps.Clone(g.records)
}

// LoseLedger erases the ledger, in memory and on disk. The resources remain.
func (g *Ground) LoseRecord() {
	g.before, g.records, g.durable = map[resource.Ref]Thing{}, map[resource.Ref]resource.Owned{}, map[resource.Ref]resource.Owned{}
}

func (g *Ground) put(ref resource.Ref, t Thing) {
	was := g.There[ref]
	if t.State == nil {
		delete(g.There, ref)
	} else {
		g.There[ref] = t
	}
	if g.Changed != nil {
		g.Changed(ref, was, t)
	}
}

// applyEffect makes one change. An injected power cut strikes either just before or
// just after it.
func (g *Ground) effect(ref resource.Ref, t Thing) error {
	g.effects++
	cut := g.Faults.PowerCutAt == 1
	if g.Faults.PowerCutAt > 0 {
		g.Faults.PowerCutAt--
	}
	if cut && g.effects%2 == 0 {
		panic(PowerCut{})
	}
	if g.Faults.Lies > 0 {
		g.Faults.Lies--
	} else {
		if _, known := g.before[ref]; !known && (ref.Kind() == resource.KindFile || ref.Kind() == resource.KindDirectory) {
			g.before[ref] = g.There[ref]
		}
		g.put(ref, t)
	}
	if cut {
		panic(PowerCut{})
	}
	return nil
}

// Read implements agent.Resources.
func (g *Ground) Read(ref resource.Ref) (resource.State, error) {
	t := g.There[ref]
	is := maps.Clone(t.State)
	if t.From != nil && t.From.Disk != nil && g.Mount != nil && g.Mount(t.From.Disk) != nil { // the mounted disk is no longer readable
		is[resource.FieldID], is[resource.FieldIdentity] = resource.Gone, ""
	}
	return is, nil
}

// Create implements agent.Resources.
func (g *Ground) Create(r *resource.Resource, text string) error {
	if g.There[r.Ref()].State != nil {
		return fmt.Errorf("%s already exists", r.Ref())
	}
	return g.Update(r, text, nil)
}

// Update implements agent.Resources.
func (g *Ground) Update(r *resource.Resource, text string, _ resource.State) error {
	if r.Disk != nil && g.Mount != nil {
		if err := g.Mount(r.Disk); err != nil {
			return err
		}
	}
	q := *r
	if r.File != nil {
		f := *r.File
		f.Content, f.Template = text, ""
		q.File = &f
	}
	want, err := q.DesiredState(nil)
	if err != nil {
		return err
	}
	return g.effect(r.Ref(), Thing{want, &q})
}

// Restart implements agent.Resources.
func (g *Ground) Restart(ref resource.Ref) error { return g.effect(ref, g.There[ref]) }

// Done implements agent.Resources. Actions leave no observable result.
func (g *Ground) Done(*resource.Action) (bool, error) { return false, nil }

// Run implements agent.Resources.
func (g *Ground) Run(a *resource.Action) error {
	ref := resource.NewRef(resource.KindAction, a.Name)
	return g.effect(ref, Thing{State: resource.State{resource.FieldDone: resource.Yes}})
}

// Backup implements agent.Resources.
func (g *Ground) Backup(ref resource.Ref) (string, error) { return "originals/" + ref.Key(), nil }

// Remove implements agent.Resources.
func (g *Ground) Remove(ref resource.Ref) error {
	if g.There[ref].State == nil {
		return nil
	}
	return g.effect(ref, Thing{})
}

// Stop implements agent.Resources.
func (g *Ground) Stop(ref resource.Ref) error {
	if g.There[ref].State == nil {
		return nil
	}
	if ref.Kind() == resource.KindContainer {
		return g.Halt(ref) // simulated containers never start on their own
	}
	return g.effect(ref, Thing{State: resource.State{resource.FieldEnabled: "no", resource.FieldRunning: "no"}})
}

// Halt implements agent.Resources.
func (g *Ground) Halt(ref resource.Ref) error {
	t := g.There[ref]
	t.State = maps.Clone(t.State)
	t.State[resource.FieldRunning] = "no"
	return g.effect(ref, t)
}

// Restore implements agent.Resources.
func (g *Ground) Restore(o resource.Owned) error { return g.effect(o.Ref, Thing{State: o.Found}) }

// Now implements agent.Resources.
func (g *Ground) Now() time.Time { return g.Clock() }

// Sync implements agent.Resources and agent.Ledger. It makes both resources and ledger
// durable.
func (g *Ground) Sync() error {
	clear(g.before)
	g.durable = maps.Clone(g.records)
	return nil
}

// Get implements agent.Ledger.
func (g *Ground) Get(ref resource.Ref) (resource.Owned, bool) { o, is := g.records[ref]; return o, is }

// All implements agent.Ledger.
func (g *Ground) All() []resource.Owned {
	return slices.SortedFunc(maps.Values(g.records), func(a, b resource.Owned) int { return strings.Compare(string(a.Ref), string(b.Ref)) })
}

// Write implements agent.Ledger.
func (g *Ground) Write(o resource.Owned) error {
	g.records[o.Ref] = o
	return nil
}

// Forget implements agent.Ledger.
func (g *Ground) Forget(ref resource.Ref) error {
	delete(g.records, ref)
	return nil
}
