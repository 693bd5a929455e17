// Package module defines modules: named, versioned lists of resources with a rule for
// where to place them and how many. Every workload that muster schedules is a module.
//
// Resources are templates. The control plane substitutes dotted variables, such as {{
// placement.name }}, when it renders a node's declaration; the agent substitutes the
// rest.
//
// The package does no I/O. Package planner chooses the nodes.
package module

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A Module is one immutable version of a module.
type Module struct {
	Name    string `json:"module"`
	Version int64  `json:"version,omitempty"`
	// Shipped names a built-in module that provides the fields which this module omits. The CLI merges
	// the two modules before uploading, so Shipped is valid only in a file that the CLI reads.
	Shipped string `json:"shipped,omitempty"`
	// Base modules are placed first, while a node is initializing. The node enters
	// service only once they are healthy.
	Base     bool     `json:"base,omitempty"`
	Place    Rule     `json:"place"`
	Needs    Needs    `json:"needs,omitempty"`
	Requests Capacity `json:"asks,omitzero"`
	// OnDrain says whether the workloads of an each_node module keep running on a drained
	// node. By default they do.
	OnDrain DrainAction `json:"on_drain,omitempty"`
	// Moves is the strategy for moving a replica to another node or version. If Moves is empty, a move
	// to another node uses Restart for a module with a single placement and Surge for other modules,
	// and a new version is installed in place.
	Moves    Movement  `json:"moves,omitempty"`
	HandOver *HandOver `json:"hand_over,omitempty"`
	Health   *Health   `json:"health,omitempty"`
	Rollout  Rollout   `json:"rollout,omitzero"`
	// Confirm is a duration such as "2m". If a node cannot reach the control plane within that
	// time after a change, the node reverts the change and the rollout halts.
	Confirm string `json:"confirm,omitempty"`
	// Values are the defaults of {{ values.NAME }}. A node's own values override them.
	Values map[string]string `json:"values,omitempty"`
	// GenerateSecrets names secrets that are set to 64 random hexadecimal digits if they do
	// not exist yet when this version is chosen as the version of the module to run.
	GenerateSecrets []string `json:"generate_secrets,omitempty"`
	// Ports is a range from which each placement gets a port that is unique on its
	// node.
	Ports *PortRange `json:"ports,omitempty"`
	// Listens lists ports that a placement opens on its node and that no other field declares, such as
	// "5432/tcp". A range, such as "6800-7568/tcp", means that the placement takes whichever ports of
	// the range are free.
	Listens   []string `json:"listens,omitempty"`
	OnExpunge []Hook   `json:"on_expunge,omitempty"`
	// DNS makes the module a server of the fleet's DNS records.
	DNS *DNS `json:"dns,omitempty"`
	// Overlay makes the module join its nodes to the fleet's WireGuard network.
	Overlay *Overlay `json:"overlay,omitempty"`
	// Database declares that the module runs PostgreSQL. If musterd keeps its own database on that
	// server, musterd refuses to remove the module.
	Database *Database `json:"database,omitempty"`
	// After lists modules that must be available somewhere before this module is placed. On a node
	// that also runs a listed module, the resources of the listed module are applied first.
	After     []string            `json:"after,omitempty"`
	Resources []resource.Resource `json:"resources"`
}

// A Rule determines where a module is placed. Exactly one of EachNode, EachDisk,
// Replicas and Pinned is set.
type Rule struct {
	EachNode bool     `json:"each_node,omitempty"`
	EachDisk bool     `json:"each_disk,omitempty"`
	Replicas int      `json:"replicas,omitempty"`
	Pinned   []string `json:"pinned,omitempty"` // node IDs

	// Spread is a label, such as rack, across whose values replicas are spread.
	// Replicas are always spread across nodes.
	Spread string `json:"spread,omitempty"`
	// Minimum is the number of placements that must stay available when muster stops a placement.
	// For replicas, the default is Replicas minus the default size of a rollout's batch.
	Minimum *int `json:"minimum,omitempty"`
	// ControlPlane marks replicas of musterd. They run only on the nodes that an admin has
	// allowed to receive the master key.
	ControlPlane bool `json:"control_plane,omitempty"`
	// Where and WhereDisk select the nodes and the disks that may be used.
	Where     Selector `json:"where,omitzero"`
	WhereDisk Selector `json:"where_disk,omitzero"`
}

// Capacity is the resources that a placement requests or a node offers.
type Capacity struct {
	CPUMillis int64 `json:"cpu_millis,omitempty"` // thousandths of a CPU
	MemoryMiB int64 `json:"memory_mib,omitempty"`
	DiskMiB   int64 `json:"disk_mib,omitempty"` // space in the node's storage pool
	// DurableMiB and TransientMiB each request space on one disk. Losing the durable
	// disk loses the placement. Losing the transient disk restarts the placement on the same node.
	DurableMiB   int64 `json:"durable_mib,omitempty"`
	TransientMiB int64 `json:"transient_mib,omitempty"`
}

// Plus returns c with the CPU, memory and pool space of o added.
func (c Capacity) Plus(o Capacity) Capacity {
	c.CPUMillis += o.CPUMillis
	c.MemoryMiB += o.MemoryMiB
	c.DiskMiB += o.DiskMiB
	return c
}

// Minus returns c with the CPU, memory and pool space of o subtracted.
func (c Capacity) Minus(o Capacity) Capacity {
	c.CPUMillis -= o.CPUMillis
	c.MemoryMiB -= o.MemoryMiB
	c.DiskMiB -= o.DiskMiB
	return c
}

// A DrainAction is what a drain does to the placement of an each_node module.
type DrainAction string

const (
	DrainKeep DrainAction = "keep"
	DrainStop DrainAction = "stop"
)

// RunsWhileDrained reports whether the placements of m keep running on a drained node. That is true
// of an each_node module, unless it sets on_drain to stop. m may be nil.
func (m *Module) RunsWhileDrained() bool {
	return m != nil && m.Place.EachNode && m.OnDrain != DrainStop
}

// A Movement is a strategy for moving a replica.
type Movement string

const (
	// Restart stops the old replica before it starts the new one, so the replica count
	// is never exceeded.
	Restart Movement = "restart"
	// Surge stops the old replica only after the new one is healthy and caught up.
	Surge Movement = "surge"
	// Live is like Surge, but the old replica hands its work over to the new one while both exist; see
	// HandOver.Leaving. A virtual machine is moved by live migration.
	Live Movement = "live"
)

// Movements lists every strategy.
var Movements = []Movement{Restart, Surge, Live}

// A HandOver describes how a placement passes its work and its data on when it leaves.
type HandOver struct {
	// Leaving and Arriving are the resources declared on the source and destination during a
	// live move. Afterwards the destination gets the module's regular resources.
	Leaving  []resource.Resource `json:"leaving,omitempty"`
	Arriving []resource.Resource `json:"arriving,omitempty"`
	// Evacuate is run repeatedly before a running placement is removed permanently. The command
	// starts the evacuation, and succeeds once the application is safe without the placement.
	Evacuate Command `json:"evacuate,omitempty"`
	// Cancel undoes a canceled evacuation. The agent repeats the command until it exits with status 0.
	Cancel Command `json:"cancel,omitempty"`
	// Forget tells the application that a placement is permanently gone. For each such placement,
	// the command is repeated on the node of one surviving placement until it succeeds.
	Forget Command `json:"forget,omitempty"`
}

// Health is a check that the agent runs for each placement. Without one, a placement is
// healthy once its resources match the declaration.
type Health struct {
	// Port is the TCP port on the node that must accept connections. The default is the
	// placement's port from Ports.
	Port int    `json:"port,omitempty"`
	Path string `json:"path,omitempty"` // optional HTTP path that must return 2xx
	// CaughtUp is an optional HTTP path that returns 2xx once a stateful replica is in
	// sync with its peers.
	CaughtUp string `json:"caught_up,omitempty"`
	// Clock requires the node's clock to be synchronized. If no other field is set, no port is
	// probed.
	Clock bool `json:"clock,omitempty"`
	// Command must succeed for the placement to be healthy. A port is probed too only if
	// Port, Path or CaughtUp is set.
	Command Command `json:"command,omitempty"`
	// OKToStop must have just succeeded before muster voluntarily stops or restarts the placement.
	OKToStop Command `json:"ok_to_stop,omitempty"`
	// Warnings prints a line "warning CODE text" or "error CODE text" for each problem of the
	// application. It has no effect on the placement's health.
	Warnings Command `json:"warnings,omitempty"`
}

// ProbesPort reports whether the check connects to a port. h may be nil.
func (h *Health) ProbesPort() bool {
	if h == nil {
		return false
	}
	if h.Port != 0 || h.Path != "" || h.CaughtUp != "" {
		return true
	}
	// A Health with no field set probes the port that the placement was assigned from Module.Ports.
	hasCommand := h.Command != nil || h.OKToStop != nil || h.Warnings != nil
	return !h.Clock && !hasCommand
}

// HasCheck reports whether h, which may be nil, makes a placement's health depend on a port, the
// clock or a command. OKToStop and Warnings do not affect health, so they do not count.
func (h *Health) HasCheck() bool {
	if h == nil {
		return false
	}
	return h.ProbesPort() || h.Clock || h.Command != nil
}

// A PortRange is an inclusive range of ports. Each placement is assigned one port from Module.Ports
// that no other placement on the node has. The assigned port is available as {{ placement.port }},
// and is the default for the health check and for a container's host port.
type PortRange struct {
	From int `json:"from"`
	To   int `json:"to"`
}

func (r PortRange) isValid() bool { return 1 <= r.From && r.From <= r.To && r.To <= 65535 }

// String formats the range, which may be nil, for messages.
func (r *PortRange) String() string {
	if r == nil {
		return "no ports"
	}
	return fmt.Sprintf("ports %d to %d", r.From, r.To)
}

// A Database describes the PostgreSQL server that each placement of a module runs.
type Database struct {
	Port int `json:"port"` // TCP, on the node
}

// A Hook runs on the control plane when a placement is lost with its node or disk.
// Exactly one field is set. Hooks cannot run commands.
type Hook struct {
	Webhook string `json:"webhook,omitempty"` // URL to post the event to
	Event   string `json:"event,omitempty"`   // name of an event to emit
}

// IsExclusive reports whether a placement of m and its replacement must never run at the same time,
// so that the replacement may start only once the old placement is known to have stopped. The one
// exception is a live move, during which both exist. m may be nil.
func (m *Module) IsExclusive() bool {
	if m == nil || m.Copies() <= 0 {
		return false // a placement on each node or disk is never replaced elsewhere
	}
	if m.Moves == "" {
		return m.Copies() == 1 // a singleton is exclusive by default
	}
	return m.Moves == Restart || m.Moves == Live
}

// Copies returns the number of replicas or pinned nodes. It is zero for an each_node or each_disk module.
func (m *Module) Copies() int { return m.Place.Replicas + len(m.Place.Pinned) }

// StartsFirst reports whether a placement that must leave its node stops only after its
// replacement is up.
func (m *Module) StartsFirst() bool { return m.Moves == Live || !m.IsExclusive() }

// AsksAtBoot reports whether, after a node boots, a placement of m stays stopped until the agent has
// heard from the control plane. A placement that must never run beside its replacement (see
// IsExclusive) waits, because it may have been replaced while its node was down.
func (m *Module) AsksAtBoot() bool { return m.IsExclusive() && !m.StartsUnasked() }

// StartsUnasked reports whether a placement of m starts after a boot without an answer from the control
// plane, although m is exclusive. A pinned module is its node's own work, and moves only if an operator
// pins it elsewhere. It waits only if it sets Moves, or runs a guest. m may be nil.
func (m *Module) StartsUnasked() bool {
	isPinnedSingleton := m.IsExclusive() && len(m.Place.Pinned) > 0
	return isPinnedSingleton && m.Moves == "" && m.Guest() == nil
}

// Surges reports whether a new version starts new replicas before the old ones stop, instead of
// restarting the replicas in place.
func (m *Module) Surges() bool {
	overlaps := m.Moves == Surge || (m.Moves == Live && m.Guest() == nil)
	if !overlaps || m.Place.Replicas <= 0 {
		return false
	}
	// A replica with data is replaced only if the module can show that the data has been copied.
	return m.ChecksCopies() || !m.HoldsData()
}

// Movable reports whether the placements of m are replicas that hold no data and run no virtual
// machine, so that they can simply be recreated on another node.
func (m *Module) Movable() bool { return m.Place.Replicas > 0 && !m.HoldsData() && m.Guest() == nil }

// Find returns the module with the given name, or nil.
func Find(all []Module, name string) *Module {
	i := slices.IndexFunc(all, func(m Module) bool { return m.Name == name })
	if i < 0 {
		return nil
	}
	return &all[i]
}

// String formats the rule for messages, as in "3 replicas over rack with role=web".
func (r Rule) String() string {
	var words string
	switch {
	case r.EachNode:
		words = "each node"
	case r.EachDisk:
		words = "each disk"
	case r.Replicas == 1:
		words = "1 replica"
	case r.Replicas > 0:
		words = fmt.Sprintf("%d replicas", r.Replicas)
	default:
		words = "pinned to " + strings.Join(r.Pinned, ", ")
	}
	if r.ControlPlane {
		words += " of the control plane"
	}
	if r.Spread != "" {
		words += " over " + r.Spread
	}
	if !r.Where.IsZero() {
		words += " with " + r.Where.String()
	}
	if !r.WhereDisk.IsZero() {
		words += " on disks with " + r.WhereDisk.String()
	}
	return words
}
