// Package hypervisor simulates libvirt, and the connections over which agents migrate guests. It uses
// package migration, as the real agent does, to decide each step of a migration.
package hypervisor

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/migration"
)

// CopySteps is how many calls of Host.Step a migration spends copying. Each step counts as one second
// toward the guest's migration_timeout.
const CopySteps = 4

// Profile returns what a simulated node reports about its hypervisor.
func Profile() *resource.Hypervisor {
	const machine = "pc-q35-10.0"
	return &resource.Hypervisor{
		Accelerator: "kvm", QEMU: "10.0.0", Machine: machine, Machines: []string{machine}, Bridges: []string{"br0"},
		CPUVendor: "Intel", CPUModels: []string{"Haswell", "Nehalem", resource.DefaultCPUModel, "qemu64"},
	}
}

// A Network connects simulated hosts, and watches their guests. It is safe for
// concurrent use. The zero value is ready to use.
type Network struct {
	mu        sync.Mutex
	hosts     map[string]*Host // by node ID
	boots     map[string]int   // by guest ID
	violation string
}

// Violation describes the first case in which a guest ran on two nodes at once, or booted from empty
// disks although it had run before. It returns "" if neither has happened.
func (n *Network) Violation() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.violation
}

// Boots returns how often the guest with this ID has been booted.
func (n *Network) Boots(id string) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.boots[id]
}

// Running returns the sorted IDs of the nodes that run the named guest.
func (n *Network) Running(name string) []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.running(name)
}

func (n *Network) running(name string) (nodes []string) {
	for id, h := range n.hosts {
		if g := h.guests[name]; g != nil && g.domain == resource.GuestRunning {
			nodes = append(nodes, id)
		}
	}
	slices.Sort(nodes)
	return nodes
}

// Host returns the hypervisor of a node, creating it on first use.
func (n *Network) Host(nodeID string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.hosts == nil {
		n.hosts, n.boots = map[string]*Host{}, map[string]int{}
	}
	if n.hosts[nodeID] == nil {
		n.hosts[nodeID] = &Host{network: n, node: nodeID, guests: map[string]*guest{}}
	}
	return n.hosts[nodeID]
}

// A Host is the hypervisor of one node.
type Host struct {
	network *Network
	node    string
	guests  map[string]*guest // by name
	off     bool
	cutOff  bool // the node cannot reach the other hosts
}

// A guest is the state of one virtual machine on one host.
type guest struct {
	vm        *resource.VM // nil unless the guest is declared on this host
	placement string
	record    migration.Record
	domain    resource.GuestState  // empty if libvirt has no such domain
	stepped   resource.GuestStatus // the guest's status after the last call of Step
	copied    int                  // how many copy steps the latest migration attempt has taken
}

// Declare makes the host run the guests that d declares, and shuts all other guests down. As in the real
// agent, a guest is identified by its name, so it keeps running if only its placement ID changes.
func (h *Host) Declare(d *resource.Declaration) {
	all := guestsOf(d)
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.off = false
	declared := slices.Collect(maps.Values(all))
	for name, g := range h.guests {
		if g.vm != nil && !slices.ContainsFunc(declared, func(v *resource.VM) bool { return v.Name == name }) {
			g.record.Abandon("it is no longer declared")
			g.vm, g.domain = nil, ""
		}
	}
	for placement, v := range all {
		g := cmp.Or(h.guests[v.Name], new(guest))
		if g.record.IsNew(v.Migration) {
			g.copied = 0
		}
		h.guests[v.Name] = g
		g.vm, g.placement = v, placement
		g.record.Instruct(v, placement)
		h.reconcileDomain(g)
	}
}

// SetCutOff disconnects the node from the other hosts, or connects it again.
func (h *Host) SetCutOff(cutOff bool) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.cutOff = cutOff
}

// PowerOff stops every guest abruptly and fails its migration. The host does nothing more until the
// next call of Declare.
func (h *Host) PowerOff() {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.off = true
	for _, g := range h.guests {
		g.domain = ""
		g.record.Fail("the machine lost power")
	}
}

// Status returns the status of a placement's guest, or nil if the placement has no guest on this host.
func (h *Host) Status(placement string) *resource.GuestStatus {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	for _, g := range h.guests {
		if g.vm != nil && g.placement == placement {
			return new(g.status())
		}
	}
	return nil
}

func (g *guest) status() resource.GuestStatus {
	s := resource.GuestStatus{State: cmp.Or(g.domain, resource.GuestStopped)}
	if !g.isMigrating() {
		return s
	}
	report := g.record.Report(g.vm.Migration, g.placement)
	s.Attempt, s.Step, s.Error = report.Attempt, report.Step, report.Error
	if g.record.Started && s.Attempt == g.record.Migration.Attempt {
		s.TotalMiB = g.vm.MemoryMiB
		s.CopiedMiB = s.TotalMiB * int64(g.copied) / CopySteps
	}
	return s
}

func (g *guest) isMigrating() bool { return g.vm != nil && g.vm.Migration != nil }

// NameOf returns the name of a placement's guest, or "".
func (h *Host) NameOf(placement string) string {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	for name, g := range h.guests {
		if g.placement == placement {
			return name
		}
	}
	return ""
}

// Guest returns the declaration of the named guest, or nil.
func (h *Host) Guest(name string) *resource.VM {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	return cmp.Or(h.guests[name], new(guest)).vm
}

// IsMigrating reports whether Step may have work to do.
func (h *Host) IsMigrating() bool {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	return !h.off && slices.ContainsFunc(slices.Collect(maps.Values(h.guests)), (*guest).isMigrating)
}

// Step takes each migration one step further at this node. It reports whether the status of a guest has
// changed since the last step. Such a change may also come from a step of the migration's other node.
func (h *Host) Step() (changed bool) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	if h.off {
		return false
	}
	for _, name := range slices.Sorted(maps.Keys(h.guests)) {
		g := h.guests[name]
		h.transfer(name, g)
		h.reconcileDomain(g)
		status := g.status()
		if !reflect.DeepEqual(g.stepped, status) {
			changed = true
		}
		g.stepped = status
	}
	return changed
}

// reconcileDomain carries out the task that the guest's migration record has for its libvirt domain.
// It then boots the guest if the guest is declared, has no domain, and no migration forbids the boot.
func (h *Host) reconcileDomain(g *guest) {
	r := &g.record
	switch r.Next(g.domain != "") {
	case migration.TaskDestroy:
		g.domain = ""
	case migration.TaskRelease:
		r.Release()
	case migration.TaskResume:
		r.MustResume = false
		if g.domain == resource.GuestPaused {
			h.run(g)
		}
	}
	if g.vm == nil || g.domain != "" || r.BootBlocker(g.vm.Migration, g.placement) != "" {
		return
	}
	// The guest has run before, but this node has no copy of its local disks, so it loses its data.
	if n := h.network; r.Disks == "" && g.vm.HasLocalDisks() && n.boots[g.vm.ID] > 0 {
		n.violation = cmp.Or(n.violation, fmt.Sprintf("%s booted from empty disks on %s", g.vm.Name, h.node))
	}
	r.Boot(cmp.Or(r.Disks, g.vm.Path()))
	h.network.boots[g.vm.ID]++
	h.run(g)
}

// run marks the guest as running, and records a violation if it also runs on another node.
func (h *Host) run(g *guest) {
	n := h.network
	g.domain = resource.GuestRunning
	// Guests without an ID are independent of each other, even if they have the same name.
	if nodes := n.running(g.vm.Name); len(nodes) > 1 && g.vm.ID != "" {
		n.violation = cmp.Or(n.violation, fmt.Sprintf("%s runs on %v", g.vm.Name, nodes))
	}
}

// findPeer returns the state of guest g on the other node of its migration. It returns nil if that
// node is unreachable, or does not take part in the same attempt.
func (h *Host) findPeer(name string, g *guest) *guest {
	host := h.network.hosts[g.record.Migration.Peer]
	if host == nil || host.off {
		return nil
	}
	if host.cutOff || h.cutOff {
		return nil
	}
	other := host.guests[name]
	if other == nil || other.record.Migration.Attempt != g.record.Migration.Attempt {
		return nil
	}
	return other
}

// transfer takes the next step of a migration that needs the connection between its two nodes. The source
// drives the migration; the destination only notices when the connection is lost.
func (h *Host) transfer(name string, g *guest) {
	r := &g.record
	other := h.findPeer(name, g)
	if other != nil && other.record.Step == resource.MigrationFailed {
		if r.Step == resource.MigrationCopying { // the failed node sends its error over the connection
			r.Fail(other.record.Error)
		}
		return
	}
	const broken = "the connection between the nodes broke"
	switch {
	case r.Migration.Role == resource.MigrationDestination:
		if other == nil && r.Step == resource.MigrationCopying {
			r.Interrupt(broken)
		}
	case r.Step == resource.MigrationReleased:
		if other != nil && other.record.Accept() {
			r.Acknowledge()
		}
	case r.Step != resource.MigrationCopying: // the remaining cases are those of a source that is copying
	case other == nil || g.domain == "":
		r.Interrupt(broken)
	case !r.Started:
		if r.Send() && !other.record.Receive() {
			r.Fail("the destination refused the guest")
		}
	case time.Duration(g.copied)*time.Second > g.vm.MigrationDuration():
		r.Fail("it did not finish within " + g.vm.MigrationTimeout)
	case g.copied < CopySteps:
		g.copied++
		if g.copied == CopySteps && other.record.Arrive() {
			g.domain, other.domain = resource.GuestPaused, resource.GuestPaused
		}
	default:
		r.GiveUp()
	}
}

// guestsOf returns the virtual machines that must run, by placement ID. A virtual machine that belongs to
// no placement has its own name as the key.
func guestsOf(d *resource.Declaration) map[string]*resource.VM {
	all := map[string]*resource.VM{}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.VM != nil && !r.Stopped {
			id := r.VM.Name
			containsVM := func(w resource.Workload) bool { return slices.Contains(w.Resources, r.Ref()) }
			if at := slices.IndexFunc(d.Workloads, containsVM); at >= 0 {
				id = d.Workloads[at].ID
			}
			all[id] = r.VM
		}
	}
	return all
}
