package linux

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
)

// A containerInfo is a container as described by its runtime.
type containerInfo struct {
	ID     string `json:"Id"`
	Name   string
	Image  string // image ID
	Config struct {
		Image    string
		Cmd, Env []string
		Labels   map[string]string
		Tty      bool
	}
	HostConfig struct {
		NetworkMode   string
		RestartPolicy restartPolicy
		PortBindings  map[string][]binding
	}
	Mounts          []containerMount
	NetworkSettings struct{ Networks map[string]any }
	State           struct {
		Running, Paused, Restarting bool
		ExitCode                    int
		StartedAt                   string
	}
	RestartCount int
}

// A containerMount is one mount of a container.
type containerMount struct {
	Type, Name, Source, Destination string
	RW                              bool
}

// isAnonymous reports whether m is an anonymous volume. Images request these, and their
// names are 64 hex digits.
func (m containerMount) isAnonymous() bool { return m.Type == "volume" && len(m.Name) == 64 }

// anonymousVolumes returns the volumes that a replacement container must inherit,
// because nothing else would find them again.
func (i *containerInfo) anonymousVolumes(r *resource.Container) (all []volume) {
	for _, m := range i.Mounts {
		declared := slices.ContainsFunc(r.Mounts, func(d resource.Mount) bool { return d.Target == m.Destination })
		if m.isAnonymous() && !declared {
			all = append(all, volume{"volume", m.Name, m.Destination, !m.RW})
		}
	}
	return all
}

type restartPolicy struct {
	Name              string
	MaximumRetryCount int `json:",omitempty"`
}

type binding struct{ HostIP, HostPort string }

// declaredSettings is the value of declaredLabel.
type declaredSettings struct {
	Command     bool     `json:"command,omitempty"`
	Environment []string `json:"environment,omitempty"` // variable names only
}

func (i *containerInfo) name() string { return strings.TrimPrefix(i.Name, "/") }

// isManaged reports whether the agent created the container.
func (i *containerInfo) isManaged() bool { _, ok := i.Config.Labels[declaredLabel]; return ok }

func (i *containerInfo) isRunning() bool {
	return i.State.Running && !i.State.Paused && !i.State.Restarting
}

// asDeclared returns the declaration that would create this container, leaving out the
// image's defaults.
func (i *containerInfo) asDeclared(image imageConfig) *resource.Container {
	c := &resource.Container{Image: i.Config.Image, Environment: map[string]string{}, Network: i.networkName(), Restart: i.restartSetting()}
	var response declaredSettings
	ours := i.isManaged() && json.Unmarshal([]byte(i.Config.Labels[declaredLabel]), &response) == nil
	if ours && response.Command || !ours && !slices.Equal(i.Config.Cmd, image.Cmd) {
		c.Command = i.Config.Cmd
	}
	for _, variable := range i.Config.Env {
		name, value, _ := strings.Cut(variable, "=")
		if ours && slices.Contains(response.Environment, name) || !ours && !slices.Contains(image.Env, variable) && !slices.Contains(runtimeEnv, name) {
			c.Environment[name] = value
		}
	}
	for _, m := range i.Mounts {
		switch {
		case m.Type == "bind":
			c.Mounts = append(c.Mounts, resource.Mount{Source: m.Source, Target: m.Destination, ReadOnly: !m.RW})
		case m.Type == "volume" && !m.isAnonymous():
			c.Mounts = append(c.Mounts, resource.Mount{Source: m.Name, Target: m.Destination, ReadOnly: !m.RW})
		}
	}
	for port, bindings := range i.HostConfig.PortBindings {
		number, protocol, _ := strings.Cut(port, "/")
		inside, _ := strconv.Atoi(number)
		for _, b := range bindings {
			outside, _ := strconv.Atoi(b.HostPort)
			p := resource.Port{Host: outside, Container: inside, Protocol: protocol}
			if b.HostIP != "" && b.HostIP != "0.0.0.0" && b.HostIP != "::" {
				p.Protocol += " at " + b.HostIP // cannot be declared, so it shows as a difference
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
	return r.Name
}

// networkName returns the requested network. Podman reports the mode "bridge" for every
// network it creates, and calls its default network "podman".
func (i *containerInfo) networkName() string {
	mode := i.HostConfig.NetworkMode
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
