// Package hypervisor simulates libvirt, and the connections over which agents migrate guests. The
// decisions are those of the real agent, in package migration.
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

// CopySteps is how many calls of Host.Step a migration spends copying. For a guest's
// migration_timeout, each takes a second.
const CopySteps = 4

// Profile returns what a simulated node reports about its hypervisor.
func Profile() *resource.Hypervisor {
	const machine = "pc-q35-10.0"
	return &resource.Hypervisor{Accelerator: "kvm", QEMU: "10.0.0", CPUVendor: "Intel", CPUModels: []string{"Haswell", "Nehalem", resource.DefaultCPUModel, "qemu64"},
		Bridges: []string{"br0"}, Machine: machine, Machines: []string{machine}}
}

// A Network connects simulated hosts, and watches their guests. It is safe for
// concurrent use. The zero value is ready to use.
type Network struct {
	mu        sync.Mutex
	hosts     map[string]*Host // by node ID
	boots     map[string]int   // by guest ID
	violation string
}

// Violation returns the first time that a guest ran twice, or booted from empty disks although it
// had run before. It returns "" if neither has happened.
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
	cutOff  bool
}

type guest struct {
	vm        *resource.VM // nil unless it is declared
	placement string
	record    migration.Record
	domain    resource.GuestState  // empty if libvirt has no such domain
	stepped   resource.GuestStatus // as of the last step
	copied    int                  // steps of the latest attempt
}

// Declare sets the node's guests to those of d. The others are shut down. Like the agent, it knows a
// guest by its name, so one that changes its placement keeps running.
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
		h.guests[v.Name], g.vm, g.placement = g, v, placement
		g.record.Instruct(v, placement)
		h.tend(g)
	}
}

// SetCutOff disconnects the node from the other hosts, or connects it again.
func (h *Host) SetCutOff(cutOff bool) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.cutOff = cutOff
}

// PowerOff ends every domain. Nothing happens until the next Declare.
func (h *Host) PowerOff() {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	h.off = true
	for _, g := range h.guests {
		g.domain = ""
		g.record.Fail("the machine lost power")
	}
}

// Status returns the report on a placement's guest, or nil if it has none.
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
	s, r := resource.GuestStatus{State: cmp.Or(g.domain, resource.GuestStopped)}, &g.record
	if g.vm != nil && g.vm.Migration != nil {
		report := r.Report(g.vm.Migration, g.placement)
		s.Attempt, s.Step, s.Error = report.Attempt, report.Step, report.Error
		if r.Started && s.Attempt == r.Migration.Attempt {
			s.CopiedMiB, s.TotalMiB = g.vm.MemoryMiB*int64(g.copied)/CopySteps, g.vm.MemoryMiB
		}
	}
	return s
}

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
	return !h.off && slices.ContainsFunc(slices.Collect(maps.Values(h.guests)), func(g *guest) bool { return g.vm != nil && g.vm.Migration != nil })
}

// Step takes each migration one step further at this node. It reports whether a status has
// changed since the last step, which the other end may also have caused.
func (h *Host) Step() (changed bool) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(h.guests)) {
		if g := h.guests[name]; !h.off {
			h.transfer(name, g)
			h.tend(g)
			changed, g.stepped = changed || !reflect.DeepEqual(g.stepped, g.status()), g.status()
		}
	}
	return changed
}

// tend does what the record asks of the domain, and boots the guest if it may.
func (h *Host) tend(g *guest) {
	r := &g.record
	switch r.Next(g.domain != "") {
	case migration.TaskDestroy:
		g.domain = ""
	case migration.TaskRelease:
		r.Release()
	case migration.TaskResume:
		if r.MustResume = false; g.domain == resource.GuestPaused {
			h.run(g)
		}
	}
	if g.vm == nil || g.domain != "" || r.BootBlocker(g.vm.Migration, g.placement) != "" {
		return
	}
	if n := h.network; r.Disks == "" && g.vm.HasLocalDisks() && n.boots[g.vm.ID] > 0 {
		n.violation = cmp.Or(n.violation, fmt.Sprintf("%s booted from empty disks on %s", g.vm.Name, h.node))
	}
	r.Boot(cmp.Or(r.Disks, g.vm.Path()))
	h.network.boots[g.vm.ID]++
	h.run(g)
}

func (h *Host) run(g *guest) {
	n := h.network
	g.domain = resource.GuestRunning
	if nodes := n.running(g.vm.Name); len(nodes) > 1 && g.vm.ID != "" { // without an ID, each node has its own guest
		n.violation = cmp.Or(n.violation, fmt.Sprintf("%s runs on %v", g.vm.Name, nodes))
	}
}

// transfer does the work that needs the other end of a migration.
func (h *Host) transfer(name string, g *guest) {
	r := &g.record
	var other *guest
	if peer := h.network.hosts[r.Migration.Peer]; peer != nil && !peer.off && !peer.cutOff && !h.cutOff {
		if o := peer.guests[name]; o != nil && o.record.Migration.Attempt == r.Migration.Attempt {
			other = o
		}
	}
	if other != nil && other.record.Step == resource.MigrationFailed {
		if r.Step == resource.MigrationCopying { // an agent tells the other end why it has failed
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
	case r.Step != resource.MigrationCopying:
	case other == nil || g.domain == "":
		r.Interrupt(broken)
	case !r.Started:
		if r.Send() && !other.record.Receive() {
			r.Fail("the destination refused the guest")
		}
	case time.Duration(g.copied)*time.Second > g.vm.MigrationDuration():
		r.Fail("it did not finish within " + g.vm.MigrationTimeout)
	case g.copied < CopySteps:
		if g.copied++; g.copied == CopySteps && other.record.Arrive() {
			g.domain, other.domain = resource.GuestPaused, resource.GuestPaused
		}
	default:
		r.GiveUp()
	}
}

// guestsOf returns the virtual machines that must run, by placement ID. One that belongs to
// no placement is under its name.
func guestsOf(d *resource.Declaration) map[string]*resource.VM {
	all := map[string]*resource.VM{}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.VM != nil && !r.Stopped {
			id := r.VM.Name
			if at := slices.IndexFunc(d.Workloads, func(w resource.Workload) bool { return slices.Contains(w.Resources, r.Ref()) }); at >= 0 {
				id = d.Workloads[at].ID
			}
			all[id] = r.VM
		}
	}
	return all
}
