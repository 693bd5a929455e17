package resource

import (
	"cmp"
	"encoding/json"
	"path"
	"slices"
	"strings"
)

// A Container is run by the machine's container runtime.
type Container struct {
	Name        string            `json:"name"`
	Image       string            `json:"image"`
	Command     []string          `json:"command,omitempty"`
	Environment map[string]string `json:"environment,omitempty"`
	Mounts      []Mount           `json:"mounts,omitempty"`
	Ports       []Port            `json:"ports,omitempty"`
	Network     string            `json:"network,omitempty"` // default: the runtime's default network
	Restart     string            `json:"restart,omitempty"` // no, on-failure, always (default) or unless-stopped
	RestartOn   []Ref             `json:"restart_on,omitempty"`
}

// A Mount binds a path on the machine into a container.
type Mount struct {
	Source   string `json:"source"`
	Target   string `json:"target"`
	ReadOnly bool   `json:"read_only,omitempty"`
}

// A Port publishes a container port on the machine.
type Port struct {
	Host      int    `json:"host"`
	Container int    `json:"container"`
	Protocol  string `json:"protocol,omitempty"` // tcp (default) or udp
}

// State returns the container's state in canonical form, so that equivalent containers
// compare equal: unordered lists are sorted and names are normalized. The environment
// may hold secrets and appears as a hash.
func (c *Container) State(running bool) State {
	restart, network := c.Restart, c.Network
	if restart == "" {
		restart = "always"
	}
	if network == "default" || network == "bridge" {
		network = "" // the default network of both Docker and Podman
	}
	mounts := slices.SortedFunc(slices.Values(c.Mounts), func(a, b Mount) int { return strings.Compare(a.Target, b.Target) })
	return State{
		FieldImage: imageName(c.Image), FieldCommand: formatList(c.Command), FieldEnvironment: environmentHash(c.Environment),
		FieldMounts: formatList(mounts), FieldPorts: formatList(c.sortedPorts()), FieldNetwork: network,
		FieldRestart: restart, FieldRunning: YesNo(running),
	}
}

func (c *Container) sortedPorts() []Port {
	all := slices.Clone(c.Ports)
	for i := range all {
		if all[i].Protocol == "" {
			all[i].Protocol = "tcp"
		}
	}
	slices.SortFunc(all, func(a, b Port) int {
		return cmp.Or(a.Host-b.Host, a.Container-b.Container, strings.Compare(a.Protocol, b.Protocol))
	})
	return all
}

func (c *Container) validateFields(report reportFunc) {
	checkName(c.Name, containerName, "name", "a container", report)
	if c.Image == "" || strings.ContainsFunc(c.Image, func(r rune) bool { return r <= ' ' || r == 0x7f }) {
		report("image", "invalid image name %q", c.Image)
	}
	for name, value := range c.Environment {
		if !variableName.matches(name) || strings.ContainsRune(value, 0) {
			report("environment", "variable %q has an invalid name or value", name)
		}
	}
	for i, m := range c.Mounts {
		for _, p := range []string{m.Source, m.Target} {
			if !path.IsAbs(p) || path.Clean(p) != p || strings.ContainsAny(p, ":\x00") {
				report("mounts", "mount %d: %q must be a clean absolute path", i+1, p)
			}
		}
	}
	for i, p := range c.Ports {
		if p.Host < 1 || p.Host > 65535 || p.Container < 1 || p.Container > 65535 {
			report("ports", "port %d: host and container must be from 1 to 65535", i+1)
		}
		if !slices.Contains([]string{"", "tcp", "udp"}, p.Protocol) {
			report("ports", "port %d: protocol must be tcp or udp, not %q", i+1, p.Protocol)
		}
	}
	if !slices.Contains(restartPolicies, c.Restart) {
		report("restart", "must be one of %s, not %q", strings.Join(restartPolicies[1:], ", "), c.Restart)
	}
}

// imageName normalizes an image name: it drops the Docker Hub prefix, which runtimes
// add in different ways, and adds the default tag.
func imageName(name string) string {
	for _, where := range []string{"docker.io/library/", "index.docker.io/library/", "docker.io/", "index.docker.io/"} {
		if rest, is := strings.CutPrefix(name, where); is && rest != "" {
			name = rest
			break
		}
	}
	if last := name[strings.LastIndexByte(name, '/')+1:]; !strings.ContainsAny(last, ":@") {
		name += ":latest"
	}
	return name
}

// environmentHash returns the hash of a container's environment, or "" if it is empty.
func environmentHash(env map[string]string) string {
	if len(env) == 0 {
		return ""
	}
	b, _ := json.Marshal(env) // cannot fail, and sorts the keys
	return Hash(string(b))
}

// formatList returns all as JSON, or "" if it is empty.
func formatList[T any](all []T) string {
	if len(all) == 0 {
		return ""
	}
	b, _ := json.Marshal(all) // cannot fail for strings and numbers
	return string(b)
}
