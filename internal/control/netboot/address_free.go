package netboot

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// heldAddresses is a copy of the holds on addresses, from which free addresses are chosen.
type heldAddresses struct {
	taken    map[netip.Addr]bool // every address with a hold other than a decline
	declined map[netip.Addr]bool
	// lastLeases has the taken addresses whose only hold is one NIC's last lease, with that NIC's MAC address.
	lastLeases map[netip.Addr]string
	booters    []string // the booters' own addresses
	// sinceRestore is how long ago booters learned that the database had lost changes. It is nil if it never has.
	sinceRestore *time.Duration
}

func newHeldAddresses(holds []store.AddressHold, booters []string) *heldAddresses {
	held := &heldAddresses{
		taken: map[netip.Addr]bool{}, declined: map[netip.Addr]bool{}, lastLeases: map[netip.Addr]string{}, booters: booters,
	}
	for _, h := range holds {
		held.add(h)
	}
	return held
}

func (held *heldAddresses) add(h store.AddressHold) {
	if h.Reason == store.AddressDeclined {
		held.declined[h.Address] = true
		return
	}
	if h.Reason == store.AddressLeased && !held.taken[h.Address] {
		held.lastLeases[h.Address] = h.Holder
	} else {
		delete(held.lastLeases, h.Address)
	}
	held.taken[h.Address] = true
}

// restoreMargin is how long after the end of its lease a machine that a restore has forgotten is assumed to keep its
// address. A machine that has booted from the network does so until an operator restarts it.
const restoreMargin = 24 * time.Hour

// mayLackHolds reports whether machines in a network may still have addresses whose holds a restore has lost.
func (held *heldAddresses) mayLackHolds(n *api.AdminNetwork) bool {
	lease := time.Duration(cmp.Or(n.Lease, api.DefaultDHCPLease)) * time.Second
	return held.sinceRestore != nil && *held.sinceRestore < lease+restoreMargin
}

// choose returns the address of the pool to reserve for a NIC, or the zero Addr if there is none. That is the
// address for which the NIC still has a lease, or else the lowest that nobody holds. An address that a NIC has
// declined comes last, but is not ruled out, because anyone can forge a decline.
//
// After a restore, the lowest addresses without a hold are the very ones that the lost changes gave out, so choose
// starts from the other end of the range.
func (held *heldAddresses) choose(p addressPool, mac string) netip.Addr {
	for at, holder := range held.lastLeases {
		if holder == mac && p.isAssignable(at) && !held.declined[at] {
			return at
		}
	}
	first, step := p.from, netip.Addr.Next
	if held.mayLackHolds(p.Network) {
		first, step = p.to, netip.Addr.Prev
	}
	var lastResort netip.Addr
	for at := first; p.contains(at); at = step(at) {
		if held.taken[at] || p.excluded[at] {
			continue
		}
		if !held.declined[at] {
			return at
		}
		lastResort = cmp.Or(lastResort, at)
	}
	return lastResort
}

// countLastLeases returns how many of the pool's addresses only wait for a lease to end.
func (held *heldAddresses) countLastLeases(p addressPool) int {
	count := 0
	for at := range held.lastLeases {
		if p.isAssignable(at) {
			count++
		}
	}
	return count
}

// heldAddresses returns the holds, and loads them unless a.held has them.
func (a *admission) heldAddresses() (*heldAddresses, error) {
	if a.held != nil {
		return a.held, nil
	}
	holds, err := store.FindAddressHolds(a.Tx, a.Tx.Now)
	if err != nil {
		return nil, err
	}
	booters, err := booterAddresses(a.Tx)
	if err != nil {
		return nil, err
	}
	sinceRestore, err := history.FindTimeSinceRecovery(a.Tx, a.Tx.Now)
	if err != nil {
		return nil, err
	}
	a.held = newHeldAddresses(holds, booters)
	a.held.sinceRestore = sinceRestore
	return a.held, nil
}

// freeAddress returns the address to reserve for a NIC in a network, or the zero Addr if there is none. An
// address cannot be assigned twice, because write transactions run one at a time and the database has a
// unique index on reserved addresses.
func (a *admission) freeAddress(n *api.AdminNetwork, mac string) (netip.Addr, error) {
	held, err := a.heldAddresses()
	if err != nil {
		return netip.Addr{}, err
	}
	return held.choose(newAddressPool(n, held.booters), mac), nil
}

// addressForDiscovered is like freeAddress, for an automatically discovered NIC. NICs with no identified
// machine, and the leases that they leave behind, may not use up the addresses that are reserved for operators.
// If only those are left, it returns no address, and quotaReason says why.
func (a *admission) addressForDiscovered(n *api.AdminNetwork, mac string) (free netip.Addr, quotaReason string, err error) {
	free, err = a.freeAddress(n, mac)
	if err != nil {
		return netip.Addr{}, "", err
	}
	if !free.IsValid() || a.held.lastLeases[free] == mac {
		return free, "", nil // the NIC takes no further address
	}
	count, err := a.unannouncedCounts()
	if err != nil {
		return netip.Addr{}, "", err
	}
	p := newAddressPool(n, a.held.booters)
	if used := count.ByNetwork[n.Name] + a.held.countLastLeases(p); used >= p.total-p.reserve {
		return netip.Addr{}, fmt.Sprintf("%d addresses of network %s are held by NICs with no identified machine, "+
			"and the rest are reserved for operators; run muster boot enable NIC to assign a reserved one", used, n.Name), nil
	}
	return free, "", nil
}

// recordDecline notes that the NIC of r has found its address in use by another device, and gives the NIC
// another one (RFC 2131 §4.3.3). Anyone can forge a decline, so the address stays if a machine has announced
// itself with it or an operator has changed the record.
func (a *admission) recordDecline(r *store.BootRecord) error {
	conflict := api.BootConflict{
		Declined: []string{r.Address},
		Reason:   fmt.Sprintf("NIC %s found that another device uses %s", r.MAC, r.Address),
	}
	if err := a.Tx.RecordBootConflict(r.ServerUUID, r, conflict); err != nil {
		return err
	}
	if err := a.Tx.HoldAddress(r.Address, store.AddressDeclined, r.MAC, new(a.Tx.Now.Add(store.DeclineRetention))); err != nil {
		return err
	}
	a.held = nil
	machines, err := db.Select[string](a.Tx, store.EvidenceHoldersQuery, "mac", r.MAC)
	if err != nil {
		return err
	}
	mustKeep := len(machines) > 0 || r.ServerUUID != "" || r.Touched
	i := slices.IndexFunc(a.Policy.Networks, func(n api.AdminNetwork) bool { return n.Name == r.Network })
	if mustKeep || i < 0 {
		return nil
	}
	free, _, err := a.addressForDiscovered(&a.Policy.Networks[i], r.MAC)
	if err != nil {
		return err
	}
	if !free.IsValid() || a.held.declined[free] {
		return nil
	}
	r.ReserveAddress(&a.Policy.Networks[i], free)
	a.held = nil
	return a.saveRecord(r, lifecycle.Sight)
}

// holdLongerLeases keeps the leases that booters gave under the old networks in force, in each network whose
// lease time is shortened or that is removed.
func holdLongerLeases(t *store.Tx, old, next []api.AdminNetwork) error {
	leaseOf := func(n api.AdminNetwork) int { return cmp.Or(n.Lease, api.DefaultDHCPLease) }
	shortened := slices.DeleteFunc(slices.Clone(old), func(was api.AdminNetwork) bool {
		return slices.ContainsFunc(next, func(n api.AdminNetwork) bool { return n.Prefix == was.Prefix && leaseOf(n) >= leaseOf(was) })
	})
	if len(shortened) == 0 {
		return nil
	}
	holds, err := store.FindAddressHolds(t, t.Now)
	if err != nil {
		return err
	}
	for _, h := range holds {
		if h.Reason != store.AddressReserved || networkAt(shortened, h.Address.String()) == nil {
			continue
		}
		if err := t.HoldLease(h.Holder, h.Address.String(), shortened); err != nil {
			return err
		}
	}
	return nil
}
