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
	if i == nil || err != nil {
		return err
	}
	return e.stop(i)
}

// Stop stops a managed container and any leftovers of an interrupted replacement, and
// prevents them from starting at boot. Their data is kept.
func (c *Driver) Stop(name string) error { return c.stopAndDisable(name, false) }

// Pause is like stop, but accepts a container that was adopted.
func (c *Driver) Pause(name string) error { return c.stopAndDisable(name, true) }

func (c *Driver) stopAndDisable(name string, adopted bool) error {
	e, err := c.findRuntime()
	if errors.Is(err, errNoRuntime) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, suffix := range []string{formerSuffix, freshSuffix, ""} {
		switch i, failure := e.inspect(name + suffix); {
		case i == nil || failure != nil:
			err = errors.Join(err, failure)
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
	if errdefs.IsNotFound(err) || errdefs.IsInvalidArgument(err) { // 404 or 405, depending on the version
		return nil
	}
	return err
}

func (e *engine) setRestart(i *containerInfo, mode container.RestartPolicyMode) error {
	_, err := callEngine(e.api.ContainerUpdate, i.ID, client.ContainerUpdateOptions{RestartPolicy: &container.RestartPolicy{Name: mode}})
	return err
}
