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

// isAnonymous reports whether m is an anonymous volume. Images request these, and their
// names are 64 hex digits.
func isAnonymous(m container.MountPoint) bool {
	return m.Type == mounttypes.TypeVolume && len(m.Name) == 64 && strings.Trim(m.Name, "0123456789abcdef") == ""
}

// anonymousVolumes returns the volumes that a replacement container must inherit,
// because nothing else would find them again.
func (i *containerInfo) anonymousVolumes(r *resource.Container) (all []mounttypes.Mount) {
	for _, m := range i.Mounts {
		declared := slices.ContainsFunc(r.Mounts, func(d resource.Mount) bool { return d.Target == m.Destination })
		if isAnonymous(m) && !declared {
			all = append(all, mounttypes.Mount{Type: mounttypes.TypeVolume, Source: m.Name, Target: m.Destination, ReadOnly: !m.RW})
		}
	}
	return all
}

// declaredSettings is the value of declaredLabel.
type declaredSettings struct {
	Command     bool     `json:"command,omitempty"`
	User        bool     `json:"user,omitempty"`
	Environment []string `json:"environment,omitempty"` // variable names only
}

func (i *containerInfo) name() string { return strings.TrimPrefix(i.Name, "/") }

// isManaged reports whether the agent created the container.
func (i *containerInfo) isManaged() bool { _, ok := i.Config.Labels[declaredLabel]; return ok }

func (i *containerInfo) isRunning() bool {
	return i.State.Running && !i.State.Paused && !i.State.Restarting
}

// instance identifies the container's current or last run.
func (i *containerInfo) instance() string { return i.ID + "/" + i.State.StartedAt }

// failure returns why the container stopped by itself or keeps doing so. It returns "" if
// it runs steadily or may have been stopped by someone, which ends it with status 0, or by
// SIGKILL (137) or SIGTERM (143).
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
	var declared declaredSettings
	ours := i.isManaged() && json.Unmarshal([]byte(i.Config.Labels[declaredLabel]), &declared) == nil
	if ours && declared.Command || !ours && !slices.Equal(i.Config.Cmd, image.Cmd) {
		c.Command = i.Config.Cmd
	}
	if ours && declared.User || !ours && i.Config.User != image.User {
		c.User = i.Config.User
	}
	if i.HostConfig.PidMode.IsHost() {
		c.PID = "host"
	}
	for _, variable := range i.Config.Env {
		name, value, _ := strings.Cut(variable, "=")
		if ours && slices.Contains(declared.Environment, name) || !ours && !slices.Contains(image.Env, variable) && !slices.Contains(runtimeEnv, name) {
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

// networkName returns the requested network. Podman reports the mode "bridge" for every
// network it creates, and calls its default network "podman".
func (i *containerInfo) networkName() string {
	mode := string(i.HostConfig.NetworkMode)
	if mode != "" && mode != "default" && mode != "bridge" {
		if mode == "podman" {
			return ""
		}
		return mode
	}
	names := slices.Sorted(maps.Keys(i.NetworkSettings.Networks))
	names = slices.DeleteFunc(names, func(n string) bool { return n == "bridge" || n == "podman" })
	return strings.Join(names, ",")
}
