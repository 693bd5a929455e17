package container

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/client"

	"muster.internal/api/resource"
	"muster.internal/internal/host/proxy"
	"muster.internal/internal/host/tool"
)

const (
	engineTimeout = 2 * time.Minute
	pullTimeout   = 30 * time.Minute
	// listTimeout is short, because the agent's main loop waits for the list in its inventory.
	listTimeout = 5 * time.Second
)

// An engine is a client for a container runtime: Docker, or Podman through its
// Docker-compatible API.
type engine struct {
	api      *client.Client
	isPodman bool
	remarks  tool.Remarks
}

// engineSockets lists the runtimes' sockets in order of preference.
var engineSockets = []string{"/run/docker.sock", "/run/podman/podman.sock"}

// findEngine returns the runtime that is listening on this machine, preferring Docker.
func findEngine(sockets []string) (*engine, error) {
	for _, socket := range sockets {
		if isSocket(socket) {
			return newEngine(socket)
		}
	}
	for _, program := range []string{"dockerd", "podman"} {
		if _, err := exec.LookPath(program); err == nil {
			return nil, fmt.Errorf("%s is installed but not listening at %s; "+
				"declare its service (docker.service or podman.socket) before its containers",
				program, strings.Join(sockets, " or "))
		}
	}
	return nil, errNoRuntime
}

func isSocket(file string) bool {
	st, err := os.Stat(file)
	return err == nil && st.Mode()&os.ModeSocket != 0
}

var errNoRuntime = errors.New("this machine has no container runtime; " +
	"declare a package (docker.io, or podman) and its service (docker.service, or podman.socket) before its containers")

func newEngine(socket string, options ...client.Opt) (*engine, error) {
	api, err := client.New(append(options, client.WithHost("unix://"+socket))...)
	if err != nil {
		return nil, fmt.Errorf("cannot use the container runtime at %s: %w", socket, err)
	}
	target, _ := filepath.EvalSymlinks(socket) // podman-docker links Docker's socket to Podman's
	return &engine{api: api, isPodman: filepath.Base(target) == "podman.sock"}, nil
}

// callEngine calls a method of the runtime's client for the named container or image, with a timeout.
func callEngine[Options, Result any](
	call func(context.Context, string, Options) (Result, error), name string, options Options,
) (Result, error) {
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	return call(ctx, name, options)
}

// inspect returns the container with this name, or nil.
func (e *engine) inspect(name string) (*containerInfo, error) {
	return e.inspectContext(context.Background(), name)
}

// inspectContext returns the container with this name, or nil if there is none.
func (e *engine) inspectContext(ctx context.Context, name string) (*containerInfo, error) {
	i, err := e.lookUp(ctx, name)
	if errdefs.IsNotFound(err) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("cannot inspect container %s: %w", name, err)
	}
	if i.name() != name {
		return nil, nil // the runtime has returned another container, whose ID begins with name
	}
	return i, nil
}

// lookUp returns the container with this name or ID.
func (e *engine) lookUp(ctx context.Context, nameOrID string) (*containerInfo, error) {
	ctx, cancel := context.WithTimeout(ctx, engineTimeout)
	defer cancel()
	result, err := e.api.ContainerInspect(ctx, nameOrID, client.ContainerInspectOptions{})
	// Podman 4.3 answers with status 500 if the container's process ends while it reads /proc/PID/cgroup.
	for retries := 3; retries > 0 && errdefs.IsInternal(err); retries-- {
		result, err = e.api.ContainerInspect(ctx, nameOrID, client.ContainerInspectOptions{})
	}
	if err != nil {
		return nil, err
	}
	i := &containerInfo{result.Container}
	hasConfig := i.Config != nil && i.HostConfig != nil
	hasStatus := i.State != nil && i.NetworkSettings != nil
	if !hasConfig || !hasStatus {
		return nil, errors.New("the runtime's description is incomplete")
	}
	return i, nil
}

// listContainers returns the running containers of the runtime at socket.
func listContainers(socket string) ([]container.Summary, error) {
	e, err := newEngine(socket)
	if err != nil {
		return nil, err
	}
	defer e.api.Close()
	ctx, cancel := context.WithTimeout(context.Background(), listTimeout)
	defer cancel()
	list, err := e.api.ContainerList(ctx, client.ContainerListOptions{})
	return list.Items, err
}

// imageConfig holds the defaults that an image gives its containers.
type imageConfig struct {
	Cmd, Env []string
	User     string
}

// inspectImage returns an image's configuration and whether the image exists.
func (e *engine) inspectImage(name string) (c imageConfig, exists bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	image, err := e.api.ImageInspect(ctx, name)
	if errdefs.IsNotFound(err) {
		return c, false, nil
	}
	if err != nil {
		return c, false, err
	}
	if image.Config != nil {
		c = imageConfig{image.Config.Cmd, image.Config.Env, image.Config.User}
	}
	return c, true, nil
}

// pull downloads a container's image.
func (e *engine) pull(ctx context.Context, r *resource.Container) error {
	auth, err := registryAuth(r, savedLogins)
	if err != nil {
		return fmt.Errorf("cannot pull image %s: %w", r.Image, err)
	}
	via, err := proxy.Load()
	if err != nil {
		return fmt.Errorf("cannot pull image %s: %w", r.Image, err)
	}
	if via.IsSet() && e.isPodman {
		err = pullWithPodman(ctx, []string{"podman"}, r.Image, auth, via)
	} else {
		err = e.pullWithAPI(ctx, r.Image, auth)
	}
	advice := ""
	switch {
	case err == nil:
		return nil
	case auth == "" && isAuthFailure(err):
		advice = `; if the image is private, give the container a "registry" login`
	case via.IsSet() && !e.isPodman && e.lacksProxy():
		advice = "; Docker is running without this node's proxy setting, which it reads at startup: systemctl restart docker"
	}
	return fmt.Errorf("cannot pull image %s: %s%s", r.Image, via.Redact(err.Error()), advice)
}

func (e *engine) pullWithAPI(ctx context.Context, image, auth string) error {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	progress, err := e.api.ImagePull(ctx, image, client.ImagePullOptions{RegistryAuth: auth})
	if err != nil {
		return err
	}
	defer progress.Close()
	return progress.Wait(ctx)
}

// isAuthFailure reports whether a pull seems to have lacked credentials. Runtimes pass
// on the registry's answer only as text.
func isAuthFailure(err error) bool {
	text := strings.ToLower(err.Error())
	return strings.Contains(text, "auth") || strings.Contains(text, "denied")
}
