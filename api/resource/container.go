package resource

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"path"
	"slices"
	"strings"
	"time"
)

// KindContainer is the kind of a Container.
const KindContainer Kind = "container"

// StoreMount is the Store.Type of a container's writable mount. The Store.Name is the mount's source.
const StoreMount = "mount"

// The default and the maximum of Container.StopTimeout.
const (
	DefaultStopTimeout = 90 * time.Second
	MaxStopTimeout     = 30 * time.Minute
)

var restartPolicies = []string{"", "no", "on-failure", "always", "unless-stopped"}

// A Container is run by the machine's container runtime.
type Container struct {
	Name        string            `json:"name"`
	Image       string            `json:"image"`
	Command     []string          `json:"command,omitzero"`
	Environment map[string]string `json:"environment,omitzero"`
	Mounts      []Mount           `json:"mounts,omitzero"`
	Ports       []Port            `json:"ports,omitzero"`
	Network     string            `json:"network,omitempty"` // default: the runtime's default network
	Restart     string            `json:"restart,omitempty"` // no, on-failure, always (default) or unless-stopped
	User        string            `json:"user,omitempty"`    // USER or USER:GROUP inside the container; default: the image's
	PID         string            `json:"pid,omitempty"`     // "host" shares the machine's process namespace
	// StopTimeout is how long the container has to exit before it is killed, such as "5m". It is rounded up
	// to whole seconds. The default is DefaultStopTimeout.
	StopTimeout string `json:"stop_timeout,omitempty"`
	// Registry holds the credentials for pulling Image. By default the agent uses the credentials
	// that docker login or podman login saved for root.
	Registry  *RegistryLogin `json:"registry,omitempty"`
	RestartOn []Ref          `json:"restart_on,omitempty"`
	// Unmanaged names the State fields of the settings that an adopted container keeps, because its
	// declaration omits them. The agent fills this field in, and it is neither sent nor saved.
	Unmanaged []string `json:"-"`
}

// A RegistryLogin is an account at an image's registry.
type RegistryLogin struct {
	Username string `json:"username"`
	// PasswordFile is the path of a file on the machine, usually a declared secret file.
	// The agent reads the file at each pull, and ignores a final newline.
	PasswordFile string `json:"password_file"`
}

// A Mount makes a path on the machine, or a named volume, visible in a container.
type Mount struct {
	Source   string `json:"source"` // absolute path, or the name of a volume
	Target   string `json:"target"`
	ReadOnly bool   `json:"read_only,omitempty"`
	// Disposable tells the planner that the mount holds no data that must be kept, as with a cache or a
	// socket.
	Disposable bool `json:"disposable,omitempty"`
}

// IsVolume reports whether m mounts a named volume.
func (m Mount) IsVolume() bool { return !path.IsAbs(m.Source) }

// A Port publishes a container port on the machine.
type Port struct {
	Host      int    `json:"host"`
	Container int    `json:"container"`
	Protocol  string `json:"protocol,omitempty"` // tcp (default), udp or sctp
	Address   string `json:"address,omitempty"`  // IP address to listen on; default: all
}

func (*Container) traits() traits {
	return traits{
		kind: KindContainer, class: classWorkload, keyField: "name",
		removal: removals{created: RemovalRemove},
	}
}

func (c *Container) key() string                       { return c.Name }
func (c *Container) triggers() (restart, reload []Ref) { return c.RestartOn, nil }

func (c *Container) cloneInto(r *Resource) {
	clone := *c
	clone.Command = slices.Clone(c.Command)
	clone.Environment = maps.Clone(c.Environment)
	clone.Mounts = slices.Clone(c.Mounts)
	clone.Ports = slices.Clone(c.Ports)
	clone.Registry = clonePointer(c.Registry)
	clone.RestartOn = slices.Clone(c.RestartOn)
	clone.Unmanaged = slices.Clone(c.Unmanaged)
	r.Container = &clone
}

func (c *Container) eachText(visit visitFunc) {
	visit("name", &c.Name)
	visitEach(visit, "command", c.Command)
	updateEach(c.Environment, func(value *string) { visit("environment", value) })
	for i := range c.Mounts {
		visit("mounts", &c.Mounts[i].Source)
		visit("mounts", &c.Mounts[i].Target)
	}
	for i := range c.Ports {
		visit("ports", &c.Ports[i].Address)
	}
	visit("user", &c.User)
	if c.Registry != nil {
		visit("registry", &c.Registry.Username)
		visit("registry", &c.Registry.PasswordFile)
	}
	visitEach(visit, "restart_on", c.RestartOn)
}

func (c *Container) eachSecret(visit visitFunc) {
	for _, name := range slices.Sorted(maps.Keys(c.Environment)) {
		value := c.Environment[name]
		visit("container.environment: "+name, &value)
		c.Environment[name] = value
	}
}

func (c *Container) stores() (all []Store) {
	for _, m := range c.Mounts {
		if !m.ReadOnly {
			all = append(all, Store{StoreMount, m.Source, m.Disposable})
		}
	}
	return all
}

func (c *Container) desiredState(map[string]string) (State, error) { return c.State(true), nil }

// State returns the container's state in canonical form, so that equivalent containers
// compare equal: unordered lists are sorted and names are normalized. The environment
// may hold secrets and appears as a hash.
func (c *Container) State(running bool) State {
	network := c.Network
	if network == "default" || network == "bridge" {
		network = "" // the default network of both Docker and Podman
	}
	mounts := slices.SortedFunc(slices.Values(c.Mounts), func(a, b Mount) int { return strings.Compare(a.Target, b.Target) })
	for i := range mounts {
		mounts[i].Disposable = false // only the planner uses this flag, so the runtime never reports it
	}
	// The default timeout is left out, so that a container that was created without one is not replaced.
	stopTimeout := ""
	if c.StopTimeout != "" {
		stopTimeout = c.StopDuration().String()
	}
	return State{
		FieldImage:       imageName(c.Image),
		FieldCommand:     formatList(c.Command),
		FieldEnvironment: environmentHash(c.Environment),
		FieldMounts:      formatList(mounts),
		FieldPorts:       formatList(c.sortedPorts()),
		FieldNetwork:     network,
		FieldRestart:     cmp.Or(c.Restart, "always"),
		FieldUser:        c.User,
		FieldPID:         c.PID,
		FieldStopTimeout: stopTimeout,
		FieldRunning:     YesNo(running),
	}
}

// OmittedFields returns the State fields of the settings that c leaves out. An empty list is not left out.
func (c *Container) OmittedFields() (fields []string) {
	for field, isOmitted := range map[string]bool{
		FieldCommand:     c.Command == nil,
		FieldEnvironment: c.Environment == nil,
		FieldMounts:      c.Mounts == nil,
		FieldPorts:       c.Ports == nil,
		FieldNetwork:     c.Network == "",
		FieldUser:        c.User == "",
		FieldPID:         c.PID == "",
	} {
		if isOmitted {
			fields = append(fields, field)
		}
	}
	slices.Sort(fields)
	return fields
}

// Inheriting returns a copy of c that has the settings of existing for the fields in c.Unmanaged.
func (c Container) Inheriting(existing *Container) *Container {
	for _, field := range c.Unmanaged {
		switch field {
		case FieldCommand:
			c.Command = existing.Command
		case FieldEnvironment:
			c.Environment = existing.Environment
		case FieldMounts:
			c.Mounts = existing.Mounts
		case FieldPorts:
			c.Ports = existing.Ports
		case FieldNetwork:
			c.Network = existing.Network
		case FieldUser:
			c.User = existing.User
		case FieldPID:
			c.PID = existing.PID
		}
	}
	return &c
}

// StopDuration returns StopTimeout or its default, in whole seconds.
func (c *Container) StopDuration() time.Duration {
	d, _ := time.ParseDuration(c.StopTimeout) // validated when parsed
	roundedUp := (d + time.Second - 1).Truncate(time.Second)
	return cmp.Or(roundedUp, DefaultStopTimeout)
}

// sortedPorts returns a sorted copy of the ports, with protocols and addresses in canonical form.
func (c *Container) sortedPorts() []Port {
	all := slices.Clone(c.Ports)
	for i := range all {
		if all[i].Protocol == "" {
			all[i].Protocol = "tcp"
		}
		if a, err := netip.ParseAddr(all[i].Address); a == netip.IPv4Unspecified() {
			all[i].Address = "" // runtimes report the default address as either "" or 0.0.0.0
		} else if err == nil {
			all[i].Address = a.String()
		}
	}
	slices.SortFunc(all, func(a, b Port) int {
		return cmp.Or(a.Host-b.Host, a.Container-b.Container, strings.Compare(a.Protocol, b.Protocol), strings.Compare(a.Address, b.Address))
	})
	return all
}

func (c *Container) validate(_ scope, report reportFunc) {
	checkName(c.Name, containerName, "name", "a container", report)
	if c.Image == "" || strings.ContainsFunc(c.Image, isSpaceOrControl) {
		report("image", "invalid image name %q", c.Image)
	}
	for name, value := range c.Environment {
		if name == "" || strings.ContainsAny(name, "=\x00") || strings.ContainsRune(value, 0) {
			report("environment", "variable %q has an invalid name or value", name)
		}
	}
	for i, m := range c.Mounts {
		if !isCleanAbsolute(m.Source) && !containerName.matches(m.Source) {
			report(fmt.Sprintf("mounts[%d].source", i), "%q must be a clean absolute path or the name of a volume", m.Source)
		}
		if !isCleanAbsolute(m.Target) {
			report(fmt.Sprintf("mounts[%d].target", i), "%q must be a clean absolute path", m.Target)
		}
	}
	for i, p := range c.Ports {
		if !isPort(p.Host) || !isPort(p.Container) {
			report(fmt.Sprintf("ports[%d]", i), "host and container must be from 1 to 65535")
		}
		if !slices.Contains([]string{"", "tcp", "udp", "sctp"}, p.Protocol) {
			report(fmt.Sprintf("ports[%d]", i), "protocol must be tcp, udp or sctp, not %q", p.Protocol)
		}
		if _, err := netip.ParseAddr(p.Address); p.Address != "" && err != nil {
			report(fmt.Sprintf("ports[%d]", i), "address %q is not an IP address", p.Address)
		}
	}
	if strings.ContainsFunc(c.User, isSpaceOrControl) || strings.Count(c.User, ":") > 1 {
		report("user", "%q must be USER or USER:GROUP, by name or ID", c.User)
	}
	if c.PID != "" && c.PID != "host" {
		report("pid", "must be host, not %q", c.PID)
	}
	if l := c.Registry; l != nil && (l.Username == "" || !isCleanAbsolute(l.PasswordFile)) {
		report("registry", "needs a username, and an absolute path in password_file")
	}
	if c.StopTimeout != "" {
		checkDuration(c.StopTimeout, MaxStopTimeout, "stop_timeout", report)
	}
	if !slices.Contains(restartPolicies, c.Restart) {
		report("restart", "must be one of %s, not %q", strings.Join(restartPolicies[1:], ", "), c.Restart)
	}
}

func isPort(n int) bool { return 1 <= n && n <= 65535 }

func isSpaceOrControl(r rune) bool { return r <= ' ' || r == 0x7f }

func isCleanAbsolute(p string) bool {
	return path.IsAbs(p) && path.Clean(p) == p && !strings.ContainsRune(p, 0)
}

// imageName normalizes an image name: it drops the Docker Hub prefix, which runtimes
// add in different ways, and adds the default tag.
func imageName(name string) string {
	for _, prefix := range []string{"docker.io/library/", "index.docker.io/library/", "docker.io/", "index.docker.io/"} {
		if rest, found := strings.CutPrefix(name, prefix); found && rest != "" {
			name = rest
			break
		}
	}
	lastElement := name[strings.LastIndexByte(name, '/')+1:]
	if !strings.ContainsAny(lastElement, ":@") { // there is neither a tag nor a digest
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

// formatList returns a list as JSON, or "" if the list is empty.
func formatList[T any](all []T) string {
	if len(all) == 0 {
		return ""
	}
	b, _ := json.Marshal(all) // cannot fail for strings and numbers
	return string(b)
}
