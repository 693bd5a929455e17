package container

import (
	"errors"
	"fmt"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/client"
)

// Halt stops a container without removing or disabling it.
func (c *Driver) Halt(name string) error {
	e, err := c.findRuntime()
	if err != nil {
		return err
	}
	i, err := e.inspect(name)
	if err != nil {
		return err
	}
	if i == nil {
		return nil
	}
	return e.stop(i)
}

// Stop stops a managed container and any leftovers of an interrupted replacement, and
// prevents them from starting at boot. Their data is kept.
func (c *Driver) Stop(name string) error { return c.stopAndDisable(name, false) }

// Pause is like Stop, but also stops a container that the agent adopted rather than created, and which
// therefore lacks the agent's label.
func (c *Driver) Pause(name string) error { return c.stopAndDisable(name, true) }

func (c *Driver) stopAndDisable(name string, adopted bool) error {
	e, err := c.findRuntime()
	if errors.Is(err, errNoRuntime) {
		return nil
	}
	if err != nil {
		return err
	}
	// An interrupted replacement of the container may have left containers with suffixed names.
	for _, suffix := range []string{oldSuffix, newSuffix, ""} {
		i, inspectErr := e.inspect(name + suffix)
		switch {
		case inspectErr != nil:
			err = errors.Join(err, inspectErr)
		case i == nil:
			// No container has this name.
		case i.isManaged(), adopted && suffix == "":
			err = errors.Join(err, e.disable(i), e.stop(i))
		case suffix == "":
			err = errors.Join(err, fmt.Errorf("container %s lacks muster's label, so the agent did not create it; leaving it alone", name))
		}
	}
	return err
}

// disable clears a container's restart policy if the runtime supports that. Podman
// before version 5 does not.
func (e *engine) disable(i *containerInfo) error {
	err := e.setRestart(i, container.RestartPolicyDisabled)
	// An old Podman responds with 404 or 405, depending on its version.
	if errdefs.IsNotFound(err) || errdefs.IsInvalidArgument(err) {
		return nil
	}
	return err
}

func (e *engine) setRestart(i *containerInfo, mode container.RestartPolicyMode) error {
	_, err := callEngine(e.api.ContainerUpdate, i.ID, client.ContainerUpdateOptions{RestartPolicy: &container.RestartPolicy{Name: mode}})
	return err
}
