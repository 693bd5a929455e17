package linux

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/vm"
)

// runStateTimeout limits how long systemd and the container runtime each have to answer.
const runStateTimeout = 5 * time.Second

// RunStates returns the state of the given workloads. One whose state
// cannot be read does not count as running.
func RunStates(ctx context.Context, refs []resource.Ref, guests *vm.Host) map[resource.Ref]agent.RunState {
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
			if ref := resource.NewRef(kind, name); err != nil {
				all[ref] = agent.RunState{Problem: fmt.Sprintf("cannot get the state of %s: %.150s", ref, strings.Join(strings.Fields(err.Error()), " "))}
			} else {
				all[ref] = states[i]
			}
		}
	}
	add(resource.KindService, unitStates)
	add(resource.KindContainer, func(names []string) ([]agent.RunState, error) { return containerStates(ctx, engineSockets, names) })
	add(resource.KindVM, func(names []string) ([]agent.RunState, error) { return guestStates(guests, names), nil })
	return all
}

// guestStates probes the guests together, so that a hung libvirtd costs one timeout.
func guestStates(guests *vm.Host, names []string) []agent.RunState {
	all := make([]agent.RunState, len(names))
	var probes sync.WaitGroup
	for i, name := range names {
		probes.Go(func() { all[i].Problem, all[i].Instance = guests.Probe(name) })
	}
	probes.Wait()
	return all
}

// unitStates reads all units with one command.
func unitStates(names []string) ([]agent.RunState, error) {
	out := &tailBuffer{limit: 1024 * (len(names) + 1)}
	command := []string{"systemctl", "show", "--property=LoadState,ActiveState,SubState,Type,Result,ExecMainCode,ExecMainStatus,InvocationID,NRestarts", "--"}
	if err := runTo(out, append(command, names...), runStateTimeout, nil); err != nil {
		return nil, withOutput(err, out.String())
	}
	return parseUnitStates(names, out.String())
}

// parseUnitStates parses the output of systemctl show, which has one paragraph per unit.
func parseUnitStates(names []string, output string) ([]agent.RunState, error) {
	paragraphs := strings.Split(strings.TrimSpace(output), "\n\n")
	if len(paragraphs) != len(names) {
		return nil, fmt.Errorf("systemctl described %d units instead of %d", len(paragraphs), len(names))
	}
	all := make([]agent.RunState, len(names))
	for i, text := range paragraphs {
		p := map[string]string{}
		for line := range strings.SplitSeq(text, "\n") {
			name, value, _ := strings.Cut(line, "=")
			p[name] = value
		}
		all[i] = agent.RunState{Problem: unitProblem(names[i], p), Instance: p["InvocationID"] + "/" + p["NRestarts"]}
	}
	return all, nil
}

// unitProblem returns why a unit with the properties p is not running, or "" if it is.
func unitProblem(name string, p map[string]string) string {
	u := unit{active: p["ActiveState"]}
	failed := cmp.Or(p["Result"], "success") != "success"
	code, _ := strconv.Atoi(p["ExecMainCode"]) // absent for units other than services
	switch {
	case u.isRunning(), p["Type"] == "oneshot" && u.active == "inactive" && !failed:
		return ""
	case p["LoadState"] == "not-found":
		return name + " does not exist"
	case failed && p["Result"] == "exit-code" && code == exitedCode:
		return fmt.Sprintf("%s failed (exit %s)", name, p["ExecMainStatus"])
	case failed && p["Result"] == "signal":
		return fmt.Sprintf("%s failed (signal %s)", name, p["ExecMainStatus"])
	case failed:
		return fmt.Sprintf("%s failed (%s)", name, p["Result"])
	}
	return fmt.Sprintf("%s is %s (%s)", name, u.active, p["SubState"])
}

func containerStates(ctx context.Context, sockets, names []string) ([]agent.RunState, error) {
	e, err := findEngine(sockets)
	if err != nil {
		return nil, err
	}
	defer e.api.Close()
	ctx, cancel := context.WithTimeout(ctx, runStateTimeout)
	defer cancel()
	all := make([]agent.RunState, len(names))
	for k, name := range names {
		i, err := e.inspectContext(ctx, name)
		if err != nil {
			return nil, err
		}
		all[k] = containerState(name, i)
	}
	return all, nil
}

// containerState returns the state of a container. i is nil if it does not exist.
func containerState(name string, i *containerInfo) agent.RunState {
	if i == nil {
		return agent.RunState{Problem: "container " + name + " does not exist"}
	}
	s := agent.RunState{Instance: i.instance()}
	switch {
	case i.State.Paused:
		s.Problem = "container " + name + " is paused"
	case !i.isRunning():
		s.Problem = fmt.Sprintf("container %s stopped (exit %d)", name, i.State.ExitCode)
	}
	return s
}
