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
	"strings"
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
	// A replacement container is created as NAME + newSuffix. The old container is kept as
	// NAME + oldSuffix until the replacement is running.
	newSuffix = ".muster-new"
	oldSuffix = ".muster-old"
	// keptSuffix is appended to the name of a replaced container that the agent did not create.
	// Such a container is stopped but never removed.
	keptSuffix = ".before-muster"
	// startWatchTime is how long a container is watched after it starts.
	startWatchTime = time.Second
)

// Driver manages container resources.
type Driver struct {
	// ctx, unless it is nil, ends the pull of an image. It ends no call that changes a container, because
	// the runtime would go on with it, and a container could then start after it was seen as stopped.
	ctx      context.Context
	sockets  []string
	pulled   pulledImages
	cached   *engine
	firewall firewall
	shutdown shutdown
}

// New returns a driver for an agent with the given state directory. It connects to the runtime
// when it first needs to.
func New(stateDir string) *Driver {
	return &Driver{
		sockets:  engineSockets,
		pulled:   pulledImages(filepath.Join(stateDir, "pulled-images")),
		firewall: firewall{dir: "/run", list: listRules},
		shutdown: shutdown{dir: "/run/systemd", run: runSystemdTool},
	}
}

// StopWith makes the driver give up pulling an image when ctx ends, and returns the driver.
func (c *Driver) StopWith(ctx context.Context) *Driver {
	c.ctx = ctx
	return c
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

// TakeRemarks returns and clears the notes about side effects of the changes to the named container.
func (c *Driver) TakeRemarks(name string) []string {
	if c.cached == nil {
		return nil
	}
	return c.cached.remarks.Take(name)
}

// Read returns a container's state, in a form that can be compared with a declaration. It returns nil if the
// container does not exist, or if the machine has no container runtime.
func (c *Driver) Read(name string) (resource.State, error) {
	e, err := c.findRuntime()
	if errors.Is(err, errNoRuntime) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	i, err := e.inspect(name)
	if err != nil {
		return nil, err
	}
	if i == nil {
		return nil, nil
	}
	settings, err := e.readSettings(i)
	if err != nil {
		return nil, err
	}
	state := settings.State(i.isRunning())
	if i.isRunning() {
		state[resource.FieldInstance] = i.instance()
	} else if s := i.State; s.Running || s.Paused || s.Restarting {
		state[resource.FieldLeftover] = fmt.Sprintf("container %s is still %s; stop it", name, s.Status)
	}
	if failure := i.failure(time.Now()); failure != "" {
		state[resource.FieldFailure] = failure
	} else if i.isRunningOnBridge() && c.firewall.hasLostRules() {
		state[resource.FieldFailure] = lostRulesReason
		state[resource.FieldStoppedByRepair] = strings.Join(e.stoppedByRestart(name), " ")
	}
	return state, nil
}

// readSettings returns the declaration that would create the container.
func (e *engine) readSettings(i *containerInfo) (*resource.Container, error) {
	if i.isManaged() {
		return i.asDeclared(imageConfig{}), nil
	}
	// A container that the agent did not create has no label that lists its declared settings. The
	// image's defaults are needed instead, to tell them from the container's own settings.
	config, _, err := e.inspectImage(i.Image)
	if err != nil {
		return nil, fmt.Errorf("cannot inspect the image of container %s: %w", i.name(), err)
	}
	return i.asDeclared(config), nil
}

// Put makes a container match its declaration. A container that differs is replaced: the new
// container is created first, and the old container is restarted if the new one fails to run.
// The argument previous is the state that the caller last read, or nil if the container did not exist then.
func (c *Driver) Put(r *resource.Container, previous resource.State) error {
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
	if current != nil {
		if previous == nil && !current.isManaged() {
			return fmt.Errorf("container %s has appeared, and the agent did not create it", r.Name)
		}
		existing, err := e.readSettings(current)
		if err != nil {
			return err
		}
		r = r.Inheriting(existing)
		diffs := resource.Differences(existing.State(true), r.State(true))
		if len(diffs) == 0 {
			return e.start(current)
		}
		// Driver.Pause stops a container and clears its restart policy. If the missing policy is the only
		// difference, set it again. If the runtime cannot change the policy, the container is replaced below.
		onlyLacksPolicy := len(diffs) == 1 && diffs[0].Field == resource.FieldRestart && diffs[0].Is == "no"
		if onlyLacksPolicy && !current.isRunning() {
			if err := e.setRestart(current, container.RestartPolicyMode(diffs[0].Want)); err == nil {
				return e.start(current)
			}
		}
	}

	defer c.pulled.deleteUnused(e)
	_, hasImage, err := e.inspectImage(r.Image)
	if err != nil {
		return fmt.Errorf("cannot inspect image %s: %w", r.Image, err)
	}
	if !hasImage {
		if err := e.pull(cmp.Or(c.ctx, context.Background()), r); err != nil {
			return err
		}
		c.pulled.add(e, r.Image)
	}
	if current != nil {
		return e.replace(r, current)
	}
	if err := e.create(r, r.Name, nil); err != nil {
		return err
	}
	created, err := e.inspect(r.Name)
	if err != nil {
		return err
	}
	if created == nil {
		return nil // the agent reads the container again afterward, and reports that it is missing
	}
	return e.start(created)
}

// recoverReplace cleans up after an interrupted replacement. It keeps the new container if that
// container is running under the final name, and restores the old container otherwise.
func (e *engine) recoverReplace(name string) error {
	if err := e.removeManaged(name + newSuffix); err != nil {
		return err
	}
	former, err := e.inspect(name + oldSuffix)
	if err != nil {
		return err
	}
	if former == nil {
		return nil // no replacement got as far as renaming the old container
	}
	current, err := e.inspect(name)
	if err != nil {
		return err
	}
	if current != nil {
		if current.isRunning() {
			return e.disposeReplaced(former, name)
		}
		// The new container has its final name, but may never have run.
		if err := e.removeManaged(name); err != nil {
			return err
		}
	}
	if err := e.rename(former, name); err != nil {
		return err
	}
	_ = e.start(former) // best effort, so that the old container serves until the next replacement
	return nil
}

// replace replaces a container, and rolls back if the new one does not run.
func (e *engine) replace(r *resource.Container, current *containerInfo) error {
	if err := e.create(r, r.Name+newSuffix, current.anonymousVolumes(r)); err != nil {
		return err
	}
	created, err := e.inspect(r.Name + newSuffix)
	if err != nil {
		return err
	}
	if created == nil {
		return errors.New("the new container disappeared before it was started")
	}
	if err := e.swapContainers(r, current, created); err != nil {
		if undoErr := e.undoSwap(r.Name, current, created); undoErr != nil {
			return fmt.Errorf("%w; restoring the previous container %s also failed: %w", err, current.name(), undoErr)
		}
		return fmt.Errorf("%w; the previous container was restored", err)
	}
	return e.disposeReplaced(current, r.Name)
}

// undoSwap removes the new container after swapContainers has failed. It gives the previous
// container its name back, and starts that container if it was running before the swap.
func (e *engine) undoSwap(name string, previous, created *containerInfo) error {
	if err := e.remove(created); err != nil {
		return err
	}
	if err := e.rename(previous, name); err != nil {
		return err
	}
	if !previous.State.Running {
		return nil
	}
	return e.start(previous)
}

// swapContainers stops the current container, and starts the newly created container under its name.
func (e *engine) swapContainers(r *resource.Container, current, created *containerInfo) error {
	// A timeout that has just been raised already applies to the container that is replaced.
	timeout := max(r.StopDuration(), current.stopTimeout(r.StopDuration()))
	if err := e.stopWithin(current, timeout); err != nil {
		return err
	}
	if err := e.rename(current, r.Name+oldSuffix); err != nil {
		return err
	}
	if err := e.rename(created, r.Name); err != nil {
		return err
	}
	return e.start(created)
}

// disposeReplaced removes a container that has been replaced. A container that the agent did not
// create is disabled and renamed instead, to preserve its data.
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
	label, _ := json.Marshal(declaredSettings{Command: len(r.Command) > 0, User: r.User != "", Environment: variables, StopTimeout: r.StopTimeout})
	config := &container.Config{
		Image:        r.Image,
		Cmd:          r.Command,
		User:         r.User,
		Labels:       map[string]string{declaredLabel: string(label)},
		ExposedPorts: network.PortSet{},
		StopTimeout:  inSeconds(r.StopDuration()), // for when the runtime stops the container by itself
	}
	for _, name := range variables {
		config.Env = append(config.Env, name+"="+r.Environment[name])
	}
	state := r.State(true)
	host := &container.HostConfig{
		NetworkMode:  container.NetworkMode(state[resource.FieldNetwork]),
		PidMode:      container.PidMode(r.PID),
		PortBindings: network.PortMap{},
	}
	host.RestartPolicy.Name = container.RestartPolicyMode(state[resource.FieldRestart])
	for _, m := range r.Mounts {
		kind := mounttypes.TypeBind
		if m.IsVolume() {
			kind = mounttypes.TypeVolume
		}
		host.Mounts = append(host.Mounts, mounttypes.Mount{Type: kind, Source: m.Source, Target: m.Target, ReadOnly: m.ReadOnly})
	}
	// The ports were validated when the declaration was parsed, or come from the runtime.
	for _, p := range r.Ports {
		inside, _ := network.PortFrom(uint16(p.Container), network.IPProtocol(cmp.Or(p.Protocol, "tcp")))
		address, _ := netip.ParseAddr(p.Address)
		config.ExposedPorts[inside] = struct{}{}
		binding := network.PortBinding{HostIP: address, HostPort: strconv.Itoa(p.Host)}
		host.PortBindings[inside] = append(host.PortBindings[inside], binding)
	}
	return client.ContainerCreateOptions{Config: config, HostConfig: host}
}

// create creates a container under the given name, without starting it. The container gets
// extraMounts in addition to the declared mounts.
func (e *engine) create(r *resource.Container, name string, extraMounts []mounttypes.Mount) error {
	o := createOptions(r)
	o.Name = name
	o.HostConfig.Mounts = append(o.HostConfig.Mounts, extraMounts...)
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
	restarts := -1 // the container's restart count at the first poll, or -1 before that
	for until := time.Now().Add(startWatchTime); ; time.Sleep(startWatchTime / 10) {
		latest, err := e.lookUp(context.Background(), i.ID)
		if err != nil {
			return fmt.Errorf("cannot inspect container %s after starting it: %w", name, err)
		}
		if restarts < 0 {
			restarts = latest.RestartCount
		}
		if !latest.isRunning() || latest.RestartCount > restarts {
			return fmt.Errorf("container %s exited with exit status %d right after starting; "+
				"see the runtime's logs command for its output", name, e.exitStatus(latest))
		}
		if time.Now().After(until) {
			return nil
		}
	}
}

// exitStatus polls briefly for a container's exit status. Podman reports the exit
// before the status, and a restarted container has no status while it runs.
func (e *engine) exitStatus(i *containerInfo) int {
	deadline := time.Now().Add(2 * startWatchTime)
	for (i.isRunning() || i.State.ExitCode == 0) && time.Now().Before(deadline) {
		next, err := e.lookUp(context.Background(), i.ID)
		if err != nil {
			break
		}
		i = next
		time.Sleep(startWatchTime / 20)
	}
	return i.State.ExitCode
}

func inSeconds(d time.Duration) *int { return new(int(d / time.Second)) }

func (e *engine) stop(i *containerInfo) error {
	return e.stopWithin(i, i.stopTimeout(resource.DefaultStopTimeout))
}

// stopWithin tells a container to exit, and kills it after the timeout.
func (e *engine) stopWithin(i *containerInfo, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout+engineTimeout)
	defer cancel()
	if _, err := e.api.ContainerStop(ctx, i.ID, client.ContainerStopOptions{Timeout: inSeconds(timeout)}); err != nil {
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
	case err != nil:
		return err
	case i == nil:
		return nil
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
	if err != nil {
		return err
	}
	if i == nil {
		return fmt.Errorf("container %s does not exist", name)
	}
	timeout := i.stopTimeout(resource.DefaultStopTimeout)
	ctx, cancel := context.WithTimeout(context.Background(), timeout+engineTimeout)
	defer cancel()
	if _, err := e.api.ContainerRestart(ctx, i.ID, client.ContainerRestartOptions{Timeout: inSeconds(timeout)}); err != nil {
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
