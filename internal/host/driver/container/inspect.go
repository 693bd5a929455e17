package container

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/moby/moby/api/types/container"
	mounttypes "github.com/moby/moby/api/types/mount"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// A containerInfo is a container as described by its runtime.
type containerInfo struct{ container.InspectResponse }

// isAnonymous reports whether m mounts an anonymous volume. The runtime creates one for each volume that
// an image requests, and names it with 64 hex digits.
func isAnonymous(m container.MountPoint) bool {
	return m.Type == mounttypes.TypeVolume && len(m.Name) == 64 && strings.Trim(m.Name, "0123456789abcdef") == ""
}

// anonymousVolumes returns the container's anonymous volumes, except at paths where r declares a
// mount. A replacement container must mount them, or it would start with new, empty volumes.
func (i *containerInfo) anonymousVolumes(r *resource.Container) (all []mounttypes.Mount) {
	for _, m := range i.Mounts {
		declared := slices.ContainsFunc(r.Mounts, func(d resource.Mount) bool { return d.Target == m.Destination })
		if isAnonymous(m) && !declared {
			all = append(all, mounttypes.Mount{Type: mounttypes.TypeVolume, Source: m.Name, Target: m.Destination, ReadOnly: !m.RW})
		}
	}
	return all
}

// declaredSettings records which of a container's settings were declared, as opposed to being
// defaults of the image. It is stored as JSON in the label declaredLabel.
type declaredSettings struct {
	Command     bool     `json:"command,omitempty"`
	User        bool     `json:"user,omitempty"`
	Environment []string `json:"environment,omitempty"` // variable names only
	StopTimeout string   `json:"stop_timeout,omitempty"`
}

func (i *containerInfo) name() string { return strings.TrimPrefix(i.Name, "/") }

// isManaged reports whether the agent created the container.
func (i *containerInfo) isManaged() bool {
	_, ok := i.Config.Labels[declaredLabel]
	return ok
}

// stopTimeout returns how long the container has to exit. If it was not declared with a timeout, that is
// the given one, unless whoever else created the container chose a longer one.
func (i *containerInfo) stopTimeout(undeclared time.Duration) time.Duration {
	if declared := i.asDeclared(imageConfig{}); declared.StopTimeout != "" {
		return declared.StopDuration()
	}
	if i.isManaged() || i.Config.StopTimeout == nil {
		return undeclared
	}
	own := time.Duration(*i.Config.StopTimeout) * time.Second
	return max(undeclared, min(own, resource.MaxStopTimeout))
}

func (i *containerInfo) isRunning() bool {
	return i.State.Running && !i.State.Paused && !i.State.Restarting
}

// instance identifies the container's current or last run.
func (i *containerInfo) instance() string { return i.ID + "/" + i.State.StartedAt }

// failure returns why the container has crashed or keeps crashing. It returns "" if the container
// runs steadily, or if someone may have stopped it on purpose. Such a stop leaves the exit status 0,
// 137 (SIGKILL) or 143 (SIGTERM).
func (i *containerInfo) failure(now time.Time) string {
	started, _ := time.Parse(time.RFC3339Nano, i.State.StartedAt)
	switch s := i.State; {
	case i.isRunning() && i.RestartCount >= agent.CrashLoopRestarts && now.Sub(started) < agent.CrashLoopUptime:
		return fmt.Sprintf("it keeps exiting, and the runtime has restarted it %d times", i.RestartCount)
	case i.isRunning() || s.Paused:
		return ""
	case s.OOMKilled:
		return "it ran out of memory"
	case s.Restarting || !slices.Contains([]int{0, 137, 143}, s.ExitCode):
		return fmt.Sprintf("it exited with exit status %d", s.ExitCode)
	}
	return ""
}

// asDeclared returns the declaration that would create this container, leaving out the
// image's defaults.
func (i *containerInfo) asDeclared(image imageConfig) *resource.Container {
	c := &resource.Container{Image: i.Config.Image, Environment: map[string]string{}, Network: i.networkName(), Restart: i.restartSetting()}
	// The agent's label says which settings were declared. For a container without that label,
	// every setting that differs from the image's default counts as declared.
	var declared declaredSettings
	hasLabel := json.Unmarshal([]byte(i.Config.Labels[declaredLabel]), &declared) == nil
	if !hasLabel {
		declared.Command = !slices.Equal(i.Config.Cmd, image.Cmd)
		declared.User = i.Config.User != image.User
	}
	c.StopTimeout = declared.StopTimeout
	if declared.Command {
		c.Command = i.Config.Cmd
	}
	if declared.User {
		c.User = i.Config.User
	}
	if i.HostConfig.PidMode.IsHost() {
		c.PID = "host"
	}
	for _, variable := range i.Config.Env {
		name, value, _ := strings.Cut(variable, "=")
		isDeclared := slices.Contains(declared.Environment, name)
		if !hasLabel {
			isDeclared = !slices.Contains(image.Env, variable) && !slices.Contains(runtimeEnv, name)
		}
		if isDeclared {
			c.Environment[name] = value
		}
	}
	for _, m := range i.Mounts {
		switch {
		case m.Type == mounttypes.TypeBind:
			c.Mounts = append(c.Mounts, resource.Mount{Source: m.Source, Target: m.Destination, ReadOnly: !m.RW})
		case m.Type == mounttypes.TypeVolume && !isAnonymous(m):
			c.Mounts = append(c.Mounts, resource.Mount{Source: m.Name, Target: m.Destination, ReadOnly: !m.RW})
		}
	}
	for port, bindings := range i.HostConfig.PortBindings {
		for _, b := range bindings {
			outside, _ := strconv.Atoi(b.HostPort)
			p := resource.Port{Host: outside, Container: int(port.Num()), Protocol: string(port.Proto())}
			if b.HostIP.IsValid() {
				p.Address = b.HostIP.String()
			}
			c.Ports = append(c.Ports, p)
		}
	}
	return c
}

// runtimeEnv lists the variables that a runtime sets by itself.
var runtimeEnv = []string{"PATH", "TERM", "HOME", "HOSTNAME", "container"}

func (i *containerInfo) restartSetting() string {
	r := i.HostConfig.RestartPolicy
	switch {
	case r.Name == "":
		return "no"
	case r.MaximumRetryCount > 0:
		return fmt.Sprintf("%s:%d", r.Name, r.MaximumRetryCount)
	}
	return string(r.Name)
}

// networkName returns the network that the container was created with, or "" for the default network.
// Podman reports the mode "bridge" for every network it creates, and calls its default network "podman".
func (i *containerInfo) networkName() string {
	mode := string(i.HostConfig.NetworkMode)
	if mode == "podman" {
		return ""
	}
	if mode != "" && mode != "default" && mode != "bridge" {
		return mode
	}
	names := slices.Sorted(maps.Keys(i.NetworkSettings.Networks))
	names = slices.DeleteFunc(names, func(n string) bool { return n == "bridge" || n == "podman" })
	return strings.Join(names, ",")
}
