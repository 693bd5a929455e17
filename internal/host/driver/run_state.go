package driver

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver/container"
	"muster.internal/internal/host/driver/systemd"
	"muster.internal/internal/host/storage"
	"muster.internal/internal/host/vm"
)

// runStateTimeout limits how long systemd and the container runtime each have to answer.
const runStateTimeout = 5 * time.Second

// RunStates returns the state of the given services, containers, virtual machines and disks. A workload whose
// state cannot be read is marked Unknown, and does not count as running.
func RunStates(ctx context.Context, refs []resource.Ref, guests *vm.Host, disks *storage.DataDisks) map[resource.Ref]agent.RunState {
	names := map[resource.Kind][]string{}
	for _, ref := range slices.Compact(slices.Sorted(slices.Values(refs))) {
		names[ref.Kind()] = append(names[ref.Kind()], ref.Key())
	}
	all := map[resource.Ref]agent.RunState{}
	add := func(kind resource.Kind, read func(names []string) ([]agent.RunState, error)) {
		if len(names[kind]) == 0 {
			return
		}
		states, err := read(names[kind])
		for i, name := range names[kind] {
			ref := resource.NewRef(kind, name)
			if err != nil {
				cause := strings.Join(strings.Fields(err.Error()), " ")
				all[ref] = agent.RunState{Unknown: true, Problem: fmt.Sprintf("cannot get the state of %s: %.150s", ref, cause)}
			} else {
				all[ref] = states[i]
			}
		}
	}
	add(resource.KindService, func(names []string) ([]agent.RunState, error) {
		return systemd.RunStates(names, runStateTimeout)
	})
	add(resource.KindContainer, func(names []string) ([]agent.RunState, error) {
		return container.RunStates(ctx, names, runStateTimeout)
	})
	add(resource.KindVM, func(names []string) ([]agent.RunState, error) { return guestStates(guests, names), nil })
	for _, path := range names[resource.KindDisk] {
		if err := disks.CheckWritable(path); err != nil {
			all[resource.NewRef(resource.KindDisk, path)] = agent.RunState{Problem: fmt.Sprintf("disk %s: %v", path, err)}
		}
	}
	return all
}

// guestStates probes virtual machines concurrently, so that a hung libvirtd costs only one timeout.
func guestStates(guests *vm.Host, names []string) []agent.RunState {
	all := make([]agent.RunState, len(names))
	var probes sync.WaitGroup
	for i, name := range names {
		probes.Go(func() { all[i] = guests.Probe(name) })
	}
	probes.Wait()
	return all
}
