package agent

import (
	"cmp"
	"path"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// This file takes from the declaration's resource.Graph the order in which the agent applies, stops and
// removes resources, and the order that systemd keeps without the agent.

// sortDeclaration derives a.graph, and replaces a.Declaration with a copy that is in the order of the apply.
func (a *applier) sortDeclaration() {
	a.graph = resource.NewGraph(a.Declaration)
	sorted := a.graph.Sorted()

	// Until the network is up, every download would fail, and only after its timeout. After a boot, the root
	// file system may be new and have no network configuration yet. A revert may be undoing a broken one.
	mayGoFirst := len(a.graph.Needs(resource.NetworkRef)) == 0
	if a.Trigger == resource.TriggerRevert || (a.Trigger == triggerStart && mayGoFirst) {
		if i := slices.IndexFunc(sorted, func(r resource.Resource) bool { return r.Network != nil }); i > 0 {
			sorted = slices.Concat(sorted[i:i+1], sorted[:i], sorted[i+1:])
		}
	}
	a.Declaration = new(*a.Declaration)
	a.Declaration.Resources = sorted
}

// blocker returns a resource that ref requires and that has failed in this apply. It prefers one that
// lacks its disk, because only that stops a running workload.
func (a *applier) blocker(ref resource.Ref) (resource.Ref, bool) {
	if len(a.failures) == 0 {
		return "", false
	}
	required := a.graph.Requires(ref)
	if i := slices.IndexFunc(required, func(other resource.Ref) bool { return a.lacksDisk[other] }); i >= 0 {
		return required[i], true
	}
	return a.firstFailed(required)
}

// sortForRemoval returns ledger entries in the order in which to stop or remove their resources: each
// before those that it needs, and otherwise as compareRemovals says.
func sortForRemoval(entries []resource.Owned) []resource.Owned {
	entries = slices.SortedFunc(slices.Values(entries), compareRemovals)
	dependents := map[resource.Ref][]resource.Owned{}
	for _, o := range entries {
		for _, needed := range o.Needs {
			// A socket or timer would start its service again, and a runtime cannot stop before its containers.
			if !isActivator(needed) && !isRuntime(o.Ref) {
				dependents[needed] = append(dependents[needed], o)
			}
		}
	}
	sorted := make([]resource.Owned, 0, len(entries))
	visited := map[resource.Ref]bool{} // this also ends a cycle among entries from different declarations
	var visit func(resource.Owned)
	visit = func(o resource.Owned) {
		if visited[o.Ref] {
			return
		}
		visited[o.Ref] = true
		for _, dependent := range dependents[o.Ref] {
			visit(dependent)
		}
		sorted = append(sorted, o)
	}
	for _, o := range entries {
		visit(o)
	}
	return sorted
}

// compareRemovals orders resources without regard to their edges. That is a safe order by itself for the
// entries of version 0.1.0, which have none: a workload could name only earlier ones.
func compareRemovals(x, y resource.Owned) int {
	xKind, yKind := x.Ref.Kind(), y.Ref.Kind()
	switch {
	case xKind.IsPath() && yKind.IsPath():
		return comparePathRemovals(x, y)
	case xKind.IsWorkload() && yKind.IsWorkload():
		return cmp.Or(stopRank(x.Ref)-stopRank(y.Ref), y.Position-x.Position, strings.Compare(string(x.Ref), string(y.Ref)))
	}
	return cmp.Or(
		slices.Index(resource.RemovalOrder, xKind)-slices.Index(resource.RemovalOrder, yKind),
		strings.Compare(y.Ref.Key(), x.Ref.Key()), // deeper mount points first
	)
}

// stopRank says when a workload stops, lowest rank first: runtimes last, and activators before their services.
func stopRank(ref resource.Ref) (rank int) {
	if isRuntime(ref) {
		rank += 2
	}
	if !isActivator(ref) {
		rank++
	}
	return rank
}

// isActivator reports whether ref is a socket, timer or path unit.
func isActivator(ref resource.Ref) bool {
	return ref.Kind() == resource.KindService && slices.Contains([]string{".socket", ".timer", ".path"}, path.Ext(ref.Key()))
}

// runtimeUnits holds the services through which containers and guests start at boot and stop at shutdown.
var runtimeUnits = map[resource.Kind][]string{
	resource.KindContainer: {"docker.service", "podman-restart.service"},
	resource.KindVM:        {"libvirtd.service", "virtqemud.service"},
}

// isRuntime reports whether ref is a unit that the agent needs in order to stop a container or guest.
func isRuntime(ref resource.Ref) bool {
	name := strings.TrimSuffix(ref.Key(), path.Ext(ref.Key()))
	runtimes := []string{"containerd", "docker", "snap.docker.dockerd", "podman", "podman-restart", "libvirtd", "virtqemud"}
	return ref.Kind() == resource.KindService && slices.Contains(runtimes, name)
}

// A BootOrderer is a Resources whose service manager can keep the order at boot and at shutdown.
type BootOrderer interface {
	// OrderBoot sets the order of the given units, by name, and deletes that of all others. A unit whose
	// order is nil keeps the one that it has. It returns the errors by unit.
	OrderBoot(units map[string]*BootOrder) map[string]error
}

// A BootOrder says what a service waits for.
type BootOrder struct {
	After  []string // units that start before it and stop after it
	Mounts []string // mount points without which it must not run
}

// orderBoot tells the service manager what each service depends on, and returns the errors by unit.
func (a *applier) orderBoot() map[string]error {
	orderer, ok := a.machine.(BootOrderer)
	if !ok || a.DryRun || a.isPaused() {
		return nil
	}
	units := map[string]*BootOrder{}
	for _, o := range a.ledger.All() {
		if o.Ref.Kind() == resource.KindService {
			units[o.Ref.Key()] = nil // unless it is declared, it is local or its removal is pending
		}
	}
	for i := range a.Declaration.Resources {
		// The agent's own service must start without the disks, because the agent mounts them.
		if r := &a.Declaration.Resources[i]; r.Service != nil && r.Ref() != agentService {
			units[r.Service.Name] = a.bootOrderOf(r.Ref())
		}
	}
	return orderer.OrderBoot(units)
}

// finishBootOrder calls orderBoot again if the apply may have added or removed units. The argument
// failures is the result of the earlier call. A service that is left without its order fails.
func (a *applier) finishBootOrder(failures map[string]error) {
	if len(a.changed)+len(a.released) > 0 {
		failures = a.orderBoot()
	}
	for i := range a.report.Lines {
		line := &a.report.Lines[i]
		err := failures[line.Ref.Key()]
		if err == nil || !isAsDeclared(line.Outcome) {
			continue
		}
		// The line of a stopped or removed service is evidence that it does not run, which is still true.
		if r := a.Declaration.Find(line.Ref); r != nil && r.Service != nil && !r.Stopped {
			line.Outcome = resource.OutcomeFailed
			line.AddReason("cannot set its order for boot and shutdown: " + err.Error())
		}
	}
}

// bootOrderOf returns what the given service waits for.
func (a *applier) bootOrderOf(service resource.Ref) *BootOrder {
	order, disks := new(BootOrder), a.graph.Disks(service)
	if o, known := a.ledger.Get(service); !known || !isManaged(o) {
		// The agent would not start this service after a boot, so it may wait only for a disk that it names.
		disks = a.graph.NamedDisks(service)
	} else {
		for _, ref := range a.graph.Upstream(service) {
			if ref.Kind() == resource.KindService {
				order.After = append(order.After, ref.Key())
			}
			order.After = append(order.After, runtimeUnits[ref.Kind()]...)
		}
	}
	for _, disk := range disks {
		order.Mounts = append(order.Mounts, disk.Key())
	}
	return order
}
