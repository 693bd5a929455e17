// Package container applies containers on Docker or Podman, and reads their state and logs.
package container

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	mounttypes "github.com/moby/moby/api/types/mount"
	"github.com/moby/moby/api/types/network"
	"github.com/moby/moby/client"

	"muster.internal/api/resource"
)

const (
	// declaredLabel marks each container that the agent created. Its value records
	// which settings were declared, since the runtime merges them with the image's
	// defaults.
	declaredLabel = "internal.muster.declared"
	// A replacement container is created as NAME + freshSuffix. The old one is kept as
	// NAME + formerSuffix until the new one is running.
	freshSuffix  = ".muster-new"
	formerSuffix = ".muster-old"
	// keptSuffix is given to a replaced container that the agent did not create. It is
	// stopped but never removed.
	keptSuffix = ".before-muster"
	// containerSettle is how long a container is watched after it starts.
	containerSettle = time.Second
)

// Driver manages container resources.
type Driver struct {
	sockets []string
	pulled  pulledImages
	cached  *engine
}

// New returns a driver for an agent with the given state directory. It connects to the runtime
// when it first needs to.
func New(stateDir string) *Driver {
	return &Driver{sockets: engineSockets, pulled: pulledImages(filepath.Join(stateDir, "pulled-images"))}
}

func (c *Driver) findRuntime() (*engine, error) {
	if c.cached == nil {
		e, err := findEngine(c.sockets)
		if err != nil {
			return nil, err
		}
		c.cached = e
	}
	return c.cached, nil
}

// Close closes the connection to the runtime, if there is one.
func (c *Driver) Close() {
	if c.cached != nil {
		c.cached.api.Close()
		c.cached = nil
	}
}

// TakeRemarks returns the side effects of changing a container.
func (c *Driver) TakeRemarks(name string) []string {
	if c.cached == nil {
		return nil
	}
	return c.cached.remarks.Take(name)
}

// Read returns the state of a container in the fields of a declaration.
func (c *Driver) Read(name string) (resource.State, error) {
	e, err := c.findRuntime()
	if errors.Is(err, errNoRuntime) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	i, err := e.inspect(name)
	if i == nil || err != nil {
		return nil, err
	}
	var config imageConfig
	if !i.isManaged() {
		if config, _, err = e.inspectImage(i.Image); err != nil {
			return nil, fmt.Errorf("cannot inspect the image of container %s: %w", name, err)
		}
	}
	state := i.asDeclared(config).State(i.isRunning())
	if i.isRunning() {
		state[resource.FieldInstance] = i.instance()
	} else if s := i.State; s.Running || s.Paused || s.Restarting {
		state[resource.FieldLeftover] = fmt.Sprintf("container %s is still %s; stop it", name, s.Status)
	}
	if failure := i.failure(time.Now()); failure != "" {
		state[resource.FieldFailure] = failure
	}
	return state, nil
}

// Put makes a container match its declaration. A container that differs is replaced:
// the new one is created first, and the old one is restarted if the new one fails to
// run.
func (c *Driver) Put(r *resource.Container, was resource.State) error {
	e, err := c.findRuntime()
	if err != nil {
		return err
	}
	if err := e.recoverReplace(r.Name); err != nil {
		return err
	}
	current, err := e.inspect(r.Name)
	if err != nil {
		return err
	}
	if current != nil && was == nil && !current.isManaged() {
		return fmt.Errorf("container %s has appeared, and the agent did not create it", r.Name)
	}
	if current != nil {
		now, err := c.Read(r.Name)
		if err != nil {
			return err
		}
		d := resource.Differences(now, r.State(current.isRunning()))
		paused := len(d) == 1 && d[0].Field == resource.FieldRestart && d[0].Is == "no" && !current.isRunning()
		if len(d) == 0 || paused && e.setRestart(current, container.RestartPolicyMode(d[0].Want)) == nil {
			return e.start(current)
		}
	}
	defer c.pulled.deleteUnused(e)
	if _, exists, err := e.inspectImage(r.Image); err != nil {
		return fmt.Errorf("cannot inspect image %s: %w", r.Image, err)
	} else if !exists {
		if err := e.pull(r); err != nil {
			return err
		}
		c.pulled.add(e, r.Image)
	}
	if current == nil {
		if err := e.create(r, r.Name, nil); err != nil {
			return err
		}
		made, err := e.inspect(r.Name)
		if err == nil && made != nil {
			err = e.start(made)
		}
		return err
	}
	return e.replace(r, current)
}

// recoverReplace cleans up after an interrupted replacement. It keeps the new container
// if that is running under the final name, and restores the old one otherwise.
func (e *engine) recoverReplace(name string) error {
	if err := e.removeManaged(name + freshSuffix); err != nil {
		return err
	}
	former, err := e.inspect(name + formerSuffix)
	if former == nil || err != nil {
		return err
	}
	current, err := e.inspect(name)
	switch {
	case err != nil:
		return err
	case current == nil:
	case current.isRunning():
		return e.disposeReplaced(former, name)
	default: // the new container is not known to have run
		if err := e.removeManaged(name); err != nil {
			return err
		}
	}
	if err := e.rename(former, name); err != nil {
		return err
	}
	_ = e.start(former) // best effort: it can serve until it is replaced again
	return nil
}

// replace replaces a container, and rolls back if the new one does not run.
func (e *engine) replace(r *resource.Container, current *containerInfo) error {
	if err := e.create(r, r.Name+freshSuffix, current.anonymousVolumes(r)); err != nil {
		return err
	}
	made, err := e.inspect(r.Name + freshSuffix)
	if err == nil && made == nil {
		err = errors.New("the new container disappeared before it was started")
	}
	if err != nil {
		return err
	}
	if err = e.swapContainers(r.Name, current, made); err == nil {
		return e.disposeReplaced(current, r.Name)
	}
	back := e.remove(made)
	if back == nil {
		back = e.rename(current, r.Name)
	}
	if back == nil && current.State.Running {
		back = e.start(current)
	}
	if back != nil {
		return fmt.Errorf("%w; restoring the previous container %s also failed: %w", err, current.name(), back)
	}
	return fmt.Errorf("%w; the previous container was restored", err)
}

func (e *engine) swapContainers(name string, current, made *containerInfo) error {
	if err := e.stop(current); err != nil {
		return err
	}
	if err := e.rename(current, name+formerSuffix); err != nil {
		return err
	}
	if err := e.rename(made, name); err != nil {
		return err
	}
	return e.start(made)
}

// disposeReplaced removes a container that has been replaced. If the agent did not
// create it, it is disabled and renamed instead, to preserve its data.
func (e *engine) disposeReplaced(former *containerInfo, name string) error {
	if former.isManaged() {
		return e.remove(former)
	}
	if err := e.disable(former); err != nil {
		return fmt.Errorf("cannot prevent the replaced container from starting at boot: %w", err)
	}
	if err := e.rename(former, name+keptSuffix); err != nil {
		return err
	}
	e.remarks.Add(name, "the container that it replaced is stopped, and is now named %s", name+keptSuffix)
	return nil
}

// createOptions converts a declared container to a runtime request.
func createOptions(r *resource.Container) client.ContainerCreateOptions {
	variables := slices.Sorted(maps.Keys(r.Environment))
	label, _ := json.Marshal(declaredSettings{Command: len(r.Command) > 0, User: r.User != "", Environment: variables})
	c := &container.Config{Image: r.Image, Cmd: r.Command, User: r.User, Labels: map[string]string{declaredLabel: string(label)}, ExposedPorts: network.PortSet{}}
	for _, name := range variables {
		c.Env = append(c.Env, name+"="+r.Environment[name])
	}
	state := r.State(true)
	h := &container.HostConfig{NetworkMode: container.NetworkMode(state[resource.FieldNetwork]), PidMode: container.PidMode(r.PID), PortBindings: network.PortMap{}}
	h.RestartPolicy.Name = container.RestartPolicyMode(state[resource.FieldRestart])
	for _, m := range r.Mounts {
		kind := mounttypes.TypeBind
		if m.IsVolume() {
			kind = mounttypes.TypeVolume
		}
		h.Mounts = append(h.Mounts, mounttypes.Mount{Type: kind, Source: m.Source, Target: m.Target, ReadOnly: m.ReadOnly})
	}
	for _, p := range r.Ports { // validated when parsed
		inside, _ := network.PortFrom(uint16(p.Container), network.IPProtocol(cmp.Or(p.Protocol, "tcp")))
		address, _ := netip.ParseAddr(p.Address)
		c.ExposedPorts[inside] = struct{}{}
		h.PortBindings[inside] = append(h.PortBindings[inside], network.PortBinding{HostIP: address, HostPort: strconv.Itoa(p.Host)})
	}
	return client.ContainerCreateOptions{Config: c, HostConfig: h}
}

// create creates a container without starting it. more lists mounts to add to the
// declared ones.
func (e *engine) create(r *resource.Container, name string, more []mounttypes.Mount) error {
	o := createOptions(r)
	o.Name, o.HostConfig.Mounts = name, append(o.HostConfig.Mounts, more...)
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	if _, err := e.api.ContainerCreate(ctx, o); err != nil {
		return fmt.Errorf("cannot create container %s: %w", r.Name, err)
	}
	return nil
}

// start starts a container and verifies that it keeps running.
func (e *engine) start(i *containerInfo) (err error) {
	if i.State.Paused {
		_, err = callEngine(e.api.ContainerUnpause, i.ID, client.ContainerUnpauseOptions{})
	} else {
		_, err = callEngine(e.api.ContainerStart, i.ID, client.ContainerStartOptions{})
	}
	if err != nil {
		return fmt.Errorf("container %s failed to start: %w", i.name(), err)
	}
	return e.watchStart(i)
}

// watchStart verifies that a container keeps running after its start.
func (e *engine) watchStart(i *containerInfo) error {
	name := i.name()
	restarts := -1
	for until := time.Now().Add(containerSettle); ; time.Sleep(containerSettle / 10) {
		now, err := e.lookUp(context.Background(), i.ID)
		if err != nil {
			return fmt.Errorf("cannot inspect container %s after starting it: %w", name, err)
		}
		if restarts < 0 {
			restarts = now.RestartCount
		}
		if !now.isRunning() || now.RestartCount > restarts {
			return fmt.Errorf("container %s exited with exit status %d right after starting; see the runtime's logs command for its output", name, e.exitStatus(now))
		}
		if time.Now().After(until) {
			return nil
		}
	}
}

// exitStatus polls briefly for a container's exit status. Podman reports the exit
// before the status, and a restarted container has no status while it runs.
func (e *engine) exitStatus(now *containerInfo) int {
	for until := time.Now().Add(2 * containerSettle); (now.isRunning() || now.State.ExitCode == 0) && time.Now().Before(until); time.Sleep(containerSettle / 20) {
		next, err := e.lookUp(context.Background(), now.ID)
		if err != nil {
			break
		}
		now = next
	}
	return now.State.ExitCode
}

func (e *engine) stop(i *containerInfo) error {
	if _, err := callEngine(e.api.ContainerStop, i.ID, client.ContainerStopOptions{Timeout: new(stopGrace)}); err != nil {
		return fmt.Errorf("cannot stop container %s: %w", i.name(), err)
	}
	return nil
}

func (e *engine) rename(i *containerInfo, name string) error {
	if i.name() == name {
		return nil
	}
	if _, err := callEngine(e.api.ContainerRename, i.ID, client.ContainerRenameOptions{NewName: name}); err != nil {
		return fmt.Errorf("cannot rename container %s to %s: %w", i.name(), name, err)
	}
	i.Name = name
	return nil
}

// remove removes a container. It keeps the volumes, to preserve their data.
func (e *engine) remove(i *containerInfo) error {
	_, err := callEngine(e.api.ContainerRemove, i.ID, client.ContainerRemoveOptions{Force: true})
	if err != nil && !errdefs.IsNotFound(err) {
		return fmt.Errorf("cannot remove container %s: %w", i.name(), err)
	}
	return nil
}

// removeManaged removes the named container if it exists. It fails if the container
// lacks the agent's label.
func (e *engine) removeManaged(name string) error {
	i, err := e.inspect(name)
	switch {
	case i == nil || err != nil:
		return err
	case !i.isManaged():
		return fmt.Errorf("container %s lacks muster's label, so the agent did not create it; leaving it alone", name)
	}
	if err := e.stop(i); err != nil {
		return err
	}
	return e.remove(i)
}

// Restart restarts a container.
func (c *Driver) Restart(name string) error {
	e, err := c.findRuntime()
	if err != nil {
		return err
	}
	i, err := e.inspect(name)
	if err == nil && i == nil {
		err = fmt.Errorf("container %s does not exist", name)
	}
	if err != nil {
		return err
	}
	if _, err := callEngine(e.api.ContainerRestart, i.ID, client.ContainerRestartOptions{Timeout: new(stopGrace)}); err != nil {
		return fmt.Errorf("container %s failed to restart: %w", name, err)
	}
	return e.watchStart(i)
}

// Remove removes a container that the agent created.
func (c *Driver) Remove(name string) error {
	e, err := c.findRuntime()
	if errors.Is(err, errNoRuntime) {
		return nil
	}
	if err != nil {
		return err
	}
	if err := e.recoverReplace(name); err != nil {
		return err
	}
	defer c.pulled.deleteUnused(e)
	return e.removeManaged(name)
}
