package container

import (
	"context"
	"fmt"
	"time"

	"muster.internal/internal/host/agent"
)

// RunStates returns the state of each named container.
func RunStates(ctx context.Context, names []string, timeout time.Duration) ([]agent.RunState, error) {
	e, err := findEngine(engineSockets)
	if err != nil {
		return nil, err
	}
	defer e.api.Close()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	all := make([]agent.RunState, len(names))
	for i, name := range names {
		info, err := e.inspectContext(ctx, name)
		if err != nil {
			return nil, err
		}
		all[i] = containerState(name, info)
	}
	return all, nil
}

// containerState returns the state of a container. i is nil if the container does not exist.
func containerState(name string, i *containerInfo) agent.RunState {
	if i == nil {
		return agent.RunState{Problem: "container " + name + " does not exist"}
	}
	s := agent.RunState{Instance: i.instance(), Restarts: i.RestartCount, Changing: i.State.Restarting, Exited: i.State.Restarting}
	switch {
	case i.State.Paused:
		s.Problem = "container " + name + " is paused"
	case !i.isRunning():
		s.Problem = fmt.Sprintf("container %s stopped (exit %d)", name, i.State.ExitCode)
	}
	return s
}
