package linux

import (
	"errors"
	"fmt"
	"net/http"
)

// halt stops a container, and leaves it there.
func (c *containers) halt(name string) error {
	e, err := c.engine()
	if err != nil {
		return err
	}
	i, err := e.inspect(name)
	if i == nil || err != nil {
		return err
	}
	return e.stop(i)
}

// stop ends a container that the host made, with what a replacement that was cut
// short has left, and keeps them from starting with the machine. What is in them stays.
func (c *containers) stop(name string) error {
	e, err := c.engine()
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
		case i.ours():
			err = errors.Join(err, e.disable(i), e.stop(i))
		case suffix == "":
			err = errors.Join(err, fmt.Errorf("container %s does not carry the host's label, so that somebody else made it; it is left", name))
		}
	}
	return err
}

// disable takes a container's restart policy away, where the runtime can: Podman
// cannot before version 5.
func (e *engine) disable(i *instance) error {
	never := struct{ RestartPolicy restartPolicy }{restartPolicy{Name: "no"}}
	err := e.call("POST", "/containers/"+i.ID+"/update", nil, never, nil)
	if refusedWith(err, http.StatusNotFound) || refusedWith(err, http.StatusMethodNotAllowed) {
		return nil
	}
	return err
}
