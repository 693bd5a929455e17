// Package booter is the boot server of one network segment: DHCP, TFTP, HTTP and the
// boot bus (the AMQP connection over which new machines announce themselves and receive
// scripts). It answers from memory, using the decisions of package boot, and never
// calls the control plane while a machine waits for a packet.
//
// It must never send a DHCPNAK, serve anything that package boot has not allowed, or
// send a setup script twice. It records a reason for every request that it ignores.
package booter

import (
	"maps"
	"net/netip"
	"slices"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// A Directory is the booter's copy of the boot records, the boot policy and the
// approved installs, kept current by the control plane's change feed. Lookups are O(1)
// and do not allocate. Returned values are shared and must not be modified.
type Directory struct {
	mu           sync.RWMutex
	seq          int64 // sequence number of the last change received from the control plane
	machines     map[dhcp.MAC]*boot.Machine
	reservations map[netip.Addr]dhcp.MAC // the machines by reserved address
	policy       *boot.Policy
	installs     []api.Install
	installIndex map[string]int         // positions in installs, by machine UUID
	tasks        map[string]api.BusTask // by ID of the machine's connection; the map is replaced, never modified
	prefetch     []api.ImageRef         // images that rollouts will need
	live         bool                   // the change feed has responded since this process started
	changed      chan struct{}          // closed at the next change

	// In proxy mode, the site's DHCP server assigns addresses. The leases that the booter has
	// observed then replace the addresses in the boot records.
	proxy        bool
	leases       map[dhcp.MAC]netip.Addr
	leaseHolders map[netip.Addr]dhcp.MAC // the inverse of leases
}

// newDirectory returns an empty directory.
func newDirectory() *Directory {
	p := api.DefaultBootPolicy()
	return &Directory{
		machines:     map[dhcp.MAC]*boot.Machine{},
		reservations: map[netip.Addr]dhcp.MAC{},
		policy:       boot.NewPolicy(&p),
		changed:      make(chan struct{}),
	}
}

// Record returns the boot record of a MAC address in any common format, and whether one
// exists. In proxy mode, the record's Address is the one that the site's DHCP server
// was observed to assign, or empty if none was observed.
func (d *Directory) Record(mac string) (api.BootRecord, bool) {
	m, err := dhcp.ParseMAC(mac)
	if err != nil {
		return api.BootRecord{}, false
	}
	r := d.lookup(m)
	if r == nil {
		return api.BootRecord{}, false
	}
	out := r.BootRecord
	if d.proxy {
		d.mu.RLock()
		defer d.mu.RUnlock()
		out.Address = ""
		if d.leases[m].IsValid() {
			out.Address = d.leases[m].String()
		}
	}
	return out, true
}

// recordLease records the address that the site's DHCP server assigned to a machine, as
// observed in a packet from that server or machine. An address belongs to the last machine that
// was seen with it.
func (d *Directory) recordLease(m dhcp.MAC, a netip.Addr) {
	if !d.proxy || !a.Is4() || a.IsUnspecified() {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.leases[m] == a || d.machines[m] == nil {
		return // unchanged, or an unknown machine
	}
	if d.leases == nil {
		d.leases, d.leaseHolders = map[dhcp.MAC]netip.Addr{}, map[netip.Addr]dhcp.MAC{}
	}
	if other, ok := d.leaseHolders[a]; ok {
		delete(d.leases, other)
	}
	delete(d.leaseHolders, d.leases[m])
	d.leases[m], d.leaseHolders[a] = a, m
	d.notifyChanged()
}

// leasedAddresses returns the observed leases of the site's DHCP server, for the cache
// file.
func (d *Directory) leasedAddresses() map[string]netip.Addr {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if len(d.leases) == 0 {
		return nil
	}
	all := make(map[string]netip.Addr, len(d.leases))
	for m, a := range d.leases {
		all[m.String()] = a
	}
	return all
}

// Installs returns the setups that are approved and unfinished.
func (d *Directory) Installs() []api.Install {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return slices.Clone(d.installs)
}

// install returns a machine's approved and unfinished setup, or nil.
func (d *Directory) install(uuid string) *api.Install {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if i, ok := d.installIndex[uuid]; ok {
		return &d.installs[i]
	}
	return nil
}

// openTasks returns the orders to run a hardware test (burn-in) or a step on new machines. The key is the
// ID of the machine's connection to the booter.
func (d *Directory) openTasks() map[string]api.BusTask {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.tasks
}

// Changed returns a channel that is closed at the next change. Call it before reading the
// directory, or a change may be missed.
func (d *Directory) Changed() <-chan struct{} {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.changed
}

// Live reports whether the change feed has responded since this process started. Until
// then, the directory holds only what was loaded from the booter's cache file.
func (d *Directory) Live() bool {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.live
}

// Seq returns the sequence number up to which the directory has applied the control plane's change feed.
func (d *Directory) Seq() int64 {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.seq
}

// size returns the number of boot records.
func (d *Directory) size() int {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return len(d.machines)
}

// lookup returns the machine with MAC m, or nil if it is unknown.
func (d *Directory) lookup(m dhcp.MAC) *boot.Machine {
	r, _ := d.machineAndPolicy(m)
	return r
}

// machineAndPolicy returns the machine with MAC m, or nil if it is unknown, and the boot policy.
// It is called for every packet, to decide whether and how to answer.
func (d *Directory) machineAndPolicy(m dhcp.MAC) (*boot.Machine, *boot.Policy) {
	d.mu.RLock()
	r, p := d.machines[m], d.policy
	d.mu.RUnlock()
	return r, p
}

func (d *Directory) currentPolicy() *boot.Policy {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.policy
}

// addressOf returns the address of the machine with MAC m and boot record r, or the zero
// Addr if it is not known.
func (d *Directory) addressOf(m dhcp.MAC, r *boot.Machine) netip.Addr {
	if !d.proxy {
		return r.Reserved()
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.leases[m]
}

// holderOf returns the machine that has address a, or the zero MAC.
func (d *Directory) holderOf(a netip.Addr) dhcp.MAC {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.proxy {
		return d.leaseHolders[a]
	}
	return d.reservations[a]
}

// quirkLoaders returns the boot loader files that are needed only because one of the boot policy's
// firmware workarounds (quirks) names them.
func (d *Directory) quirkLoaders() []string {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.policy.QuirkLoaders()
}

// Apply updates the directory from f, a response of the change feed. afterSeq is the sequence number
// from which changes were requested. If it is 0, f is a full snapshot and replaces all boot records.
// Apply skips records with an invalid MAC and returns those MACs.
func (d *Directory) Apply(afterSeq int64, f api.BooterFeed) (invalid []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	tasks := make(map[string]api.BusTask, len(f.Tasks))
	for _, b := range f.Tasks {
		tasks[b.Session] = b
	}
	// Records and the policy are sent only when they change. Installs, Prefetch and Tasks are in
	// every response, so they must be compared with their previous values.
	hasUpdates := afterSeq == 0 || len(f.Records) > 0 || f.Policy != nil
	sameLists := slices.Equal(d.installs, f.Installs) && slices.Equal(d.prefetch, f.Prefetch) && maps.Equal(d.tasks, tasks)
	changed := hasUpdates || !sameLists || !d.live

	if afterSeq == 0 {
		d.machines = make(map[dhcp.MAC]*boot.Machine, len(f.Records))
		d.reservations = make(map[netip.Addr]dhcp.MAC, len(f.Records))
	}
	for i := range f.Records {
		if !d.putRecord(&f.Records[i]) {
			invalid = append(invalid, f.Records[i].MAC)
		}
	}
	if f.Policy != nil {
		d.policy = boot.NewPolicy(f.Policy)
	}
	d.seq = f.Seq
	d.live = true
	d.tasks = tasks
	d.prefetch = slices.Clone(f.Prefetch)
	d.installs = slices.Clone(f.Installs)
	d.installIndex = make(map[string]int, len(d.installs))
	for i, in := range d.installs {
		d.installIndex[in.ServerUUID] = i
	}
	if changed {
		d.notifyChanged()
	}
	return invalid
}

// Learn stores the boot records that the control plane returned when the booter reported the boot
// requests it had seen. These records arrive sooner than the change feed would deliver them.
func (d *Directory) Learn(records []api.BootRecord) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range records {
		d.putRecord(&records[i])
	}
	d.notifyChanged()
}

// putRecord stores boot record r unless a newer one is known. It returns false if r's
// MAC is invalid.
func (d *Directory) putRecord(r *api.BootRecord) bool {
	m, err := dhcp.ParseMAC(r.MAC)
	if err != nil {
		return false
	}
	old := d.machines[m]
	if old != nil && r.Seq < old.Seq {
		return true
	}
	// Free the machine's former address, unless another machine has it by now. Reserved accepts a
	// nil receiver.
	if d.reservations[old.Reserved()] == m {
		delete(d.reservations, old.Reserved())
	}
	machine := boot.NewMachine(r)
	d.machines[m] = machine
	if machine.Reserved().IsValid() {
		d.reservations[machine.Reserved()] = m
	}
	return true
}

func (d *Directory) notifyChanged() {
	close(d.changed)
	d.changed = make(chan struct{})
}

// snapshot returns the booter's boot records and policy as a full change feed response,
// for the cache file.
func (d *Directory) snapshot() api.BooterFeed {
	d.mu.RLock()
	defer d.mu.RUnlock()
	f := api.BooterFeed{Seq: d.seq, Policy: d.policy.BootPolicy, Installs: slices.Clone(d.installs),
		Records: make([]api.BootRecord, 0, len(d.machines))}
	keys := slices.SortedFunc(maps.Keys(d.machines), func(a, b dhcp.MAC) int { return slices.Compare(a[:], b[:]) })
	for _, m := range keys {
		f.Records = append(f.Records, d.machines[m].BootRecord)
	}
	return f
}

// restore loads a snapshot from the cache file. It drops the snapshot's approved setups, because
// they may be out of date, and a setup script may be sent to a machine only while the control plane
// still approves the setup.
func (d *Directory) restore(f api.BooterFeed) {
	f.Installs = nil
	d.Apply(0, f)
	d.mu.Lock()
	d.live = false // Apply has set it, but the data did not come from the control plane
	d.mu.Unlock()
}
