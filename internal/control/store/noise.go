package store

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// Quotas on the records that unapproved machines can create. They stop a flood of
// spoofed addresses from filling the disk. All such records expire.
const (
	cardsPerBooter  = 5000  // discovered NICs per booter that first saw them
	cardsInAll      = 10000 // discovered or enrolling NICs with no identified machine
	machinesWaiting = 10000 // machines in pending or awaiting_setup
	machinesOfMAC   = 64    // such machines per boot NIC, as with a shared dongle
	reserveAtMost   = 64    // addresses per network reserved for operators, up to an eighth of the range
)

// unannounced is the SQL condition for a NIC that no operator has modified, that is
// bound to no machine, and that no machine has reported.
const unannounced = `touched = 0 AND server_uuid = '' AND state IN ('discovered', 'enrolling')
 AND NOT EXISTS (SELECT 1 FROM evidence e WHERE e.kind = 'mac' AND e.value = boot_records.mac)`

var (
	noiseCards = define("noise/cards", `
SELECT origin, network, CASE WHEN address <> '' THEN 1 ELSE 0 END, count(*) FROM boot_records WHERE `+unannounced+`
GROUP BY origin, network, CASE WHEN address <> '' THEN 1 ELSE 0 END`)
	noiseOfMAC  = define("noise/of-mac", `SELECT count(*) FROM registrations WHERE state = 'awaiting_setup' AND boot_mac = $1`)
	isAnnounced = define("noise/announced", `SELECT machine_id FROM evidence WHERE kind = 'mac' AND value = $1 LIMIT 1`)
	cardsDue    = define("clock/cards", `
SELECT mac FROM boot_records WHERE `+unannounced+` AND mode = 'normal' AND pi_name = '' AND pi_digest = '' AND probe_since IS NULL
 AND last_seen <= CASE WHEN state = 'enrolling' THEN CAST($1 AS bigint) ELSE CAST($2 AS bigint) END ORDER BY last_seen, mac LIMIT 5000`)
	lapsesDue = define("clock/lapses", `
SELECT server_uuid FROM registrations r WHERE state IN ('pending', 'awaiting_setup') AND last_seen <= $1
 AND NOT EXISTS (SELECT 1 FROM nodes n WHERE n.server_uuid = r.server_uuid AND n.state <> 'decommissioned')
 AND NOT EXISTS (SELECT 1 FROM boot_records b WHERE b.server_uuid = r.server_uuid AND b.server_uuid <> '') ORDER BY server_uuid LIMIT 5000`)
	dropRecord    = define("boot-records/drop", `DELETE FROM boot_records WHERE mac = $1 AND state = $2 AND seq = $3`)
	networksInUse = define("networks/use", `SELECT network, address FROM boot_records WHERE address <> ''`)
)

// noise holds the counts of unannounced NICs.
type noise struct {
	all      int
	byBooter map[string]int // NICs without an address, by booter
	onNet    map[string]int // NICs with an address, by network
}

func countNoise(from source) (noise, error) {
	n := noise{byBooter: map[string]int{}, onNet: map[string]int{}}
	err := from.each(noiseCards, nil, func(scan func(...any) error) error {
		var origin, network string
		var has, count int
		if err := scan(&origin, &network, &has, &count); err != nil {
			return err
		}
		n.all += count
		if has == 1 {
			n.onNet[network] += count
		} else {
			n.byBooter[origin] += count
		}
		return nil
	})
	return n, err
}

// count returns the counts of unannounced NICs, loading them once per transaction.
func (a *admission) count() (*noise, error) {
	if a.noise == nil {
		n, err := countNoise(a.t)
		if err != nil {
			return nil, err
		}
		a.noise = &n
	}
	return a.noise, nil
}

// roomForCard reports whether the quotas allow another NIC, and counts it if so.
func (a *admission) roomForCard() (bool, error) {
	n, err := a.count()
	if err != nil || n.all >= cardsInAll || n.byBooter[a.booter] >= cardsPerBooter {
		return false, err
	}
	n.all++
	n.byBooter[a.booter]++
	return true, nil
}

// roomForMachine returns an error if the quotas do not allow another unapproved
// machine.
func (t *tx) roomForMachine(mac string) error {
	n, err := t.waitingMachines()
	if err != nil {
		return err
	}
	if n >= machinesWaiting {
		p := api.Problemf(api.CodeTooMany, "%d machines are already waiting for approval, which is the limit; approve or delete some, or wait: inactive ones expire after %s", n, days(lifecycle.UnapprovedDeadline))
		p.RetryAfter = 600
		return p
	}
	if mac == "" {
		return nil
	}
	if _, err := t.get(noiseOfMAC, []any{mac}, &n); err != nil || n < machinesOfMAC {
		return err
	}
	p := api.Problemf(api.CodeTooMany, "%d machines that booted from NIC %s are already waiting for approval, which is the limit per NIC", n, mac)
	p.RetryAfter = 600
	return p
}

func days(d time.Duration) string { return fmt.Sprintf("%d days", d/(24*time.Hour)) }

// pool is the assignable address range of one network.
type pool struct {
	net      *api.AdminNetwork
	from, to netip.Addr
	never    map[netip.Addr]bool // addresses in the range that infrastructure uses
	total    int
	reserve  int // addresses reserved for operators
}

// newPool returns a network's address pool, excluding the gateway, resolvers, relays
// and booters. A validated range never includes the network or broadcast address.
func newPool(n *api.AdminNetwork, booters []string) pool {
	p := pool{net: n, from: netip.MustParseAddr(n.Start), to: netip.MustParseAddr(n.End), never: map[netip.Addr]bool{}}
	for _, s := range slices.Concat([]string{n.Gateway}, n.Resolvers, n.Giaddrs, booters) {
		if at, err := netip.ParseAddr(s); err == nil && p.holds(at) {
			p.never[at] = true
		}
	}
	p.total = size(p.from, p.to) - len(p.never)
	p.reserve = min(reserveAtMost, p.total/8)
	return p
}

func (p pool) holds(at netip.Addr) bool { return at.Is4() && !at.Less(p.from) && !p.to.Less(at) }

func size(from, to netip.Addr) int {
	a, b := from.As4(), to.As4()
	n := func(o [4]byte) int { return int(o[0])<<24 | int(o[1])<<16 | int(o[2])<<8 | int(o[3]) }
	return n(b) - n(a) + 1
}

// booterAddresses returns the booters' own addresses, which are never assigned to
// machines.
func booterAddresses(from source) ([]string, error) {
	var all []string
	err := from.each(bootersAll, nil, func(scan func(...any) error) error {
		var document string
		var seen int64
		if err := scan(&document, &seen); err != nil {
			return err
		}
		var b api.BooterStatus
		if err := json.Unmarshal([]byte(document), &b); err == nil && b.Address != "" {
			all = append(all, b.Address)
		}
		return nil
	})
	return all, err
}

// NetworkUsage returns address usage for every admin network.
func (s *Store) NetworkUsage(ctx context.Context) ([]api.NetworkUsage, error) {
	var all []api.NetworkUsage
	err := s.snapshot(ctx, "counting addresses", func(r *reading) error {
		all = []api.NetworkUsage{}
		policy, err := findPolicy(r)
		if err != nil {
			return err
		}
		booters, err := booterAddresses(r)
		if err != nil {
			return err
		}
		n, err := countNoise(r)
		if err != nil {
			return err
		}
		used := map[netip.Addr]string{}
		if err := r.each(networksInUse, nil, func(scan func(...any) error) error {
			var network, address string
			if err := scan(&network, &address); err != nil {
				return err
			}
			at, err := netip.ParseAddr(address)
			used[at] = network
			return err
		}); err != nil {
			return err
		}
		for i := range policy.Networks {
			p := newPool(&policy.Networks[i], booters)
			all = append(all, p.usage(used, n.onNet[p.net.Name]))
		}
		return nil
	})
	return all, err
}

func (p pool) usage(used map[netip.Addr]string, unannounced int) api.NetworkUsage {
	u := api.NetworkUsage{Name: p.net.Name, Total: p.total, Unannounced: unannounced, UnannouncedCap: p.total - p.reserve}
	for at, network := range used {
		switch {
		case p.holds(at) && !p.never[at]:
			u.Used++
		case network == p.net.Name:
			u.Outside++
		}
	}
	u.Free = u.Total - u.Used
	switch {
	case u.Free == 0:
		u.Note = "no address is free, so new machines get no DHCP answer; widen the range from start to end, or wait until unused reservations expire"
	case u.Unannounced >= u.UnannouncedCap:
		u.Note = fmt.Sprintf("%d addresses are held by NICs with no identified machine, and the rest are reserved for muster boot enroll; new NICs get no DHCP answer until some expire", u.Unannounced)
	}
	return u
}

// NoiseLimits returns the usage of each discovery quota.
func (s *Store) NoiseLimits(ctx context.Context) ([]api.DiscoveryQuota, error) {
	var all []api.DiscoveryQuota
	err := s.snapshot(ctx, "reading discovery quotas", func(r *reading) error {
		n, err := countNoise(r)
		if err != nil {
			return err
		}
		var head chain
		var newcomers int
		if _, err := r.get(getHead, nil, &head.seq, &head.hash, &head.waiting); err != nil {
			return err
		}
		if _, err := r.get(newcomerCount, nil, &newcomers); err != nil {
			return err
		}
		seconds := func(d time.Duration) int { return int(d / time.Second) }
		all = []api.DiscoveryQuota{
			{Name: "NICs with no identified machine", Used: n.all, Cap: cardsInAll, Expires: seconds(lifecycle.UnannouncedDeadline)},
			{Name: "machines waiting for approval", Used: head.waiting, Cap: machinesWaiting, Expires: seconds(lifecycle.UnapprovedDeadline)},
			{Name: "conflicting machines", Used: newcomers, Cap: newcomersKept, Expires: seconds(lifecycle.ConflictDeadline)},
		}
		for _, b := range slices.Sorted(maps.Keys(n.byBooter)) {
			all = append(all, api.DiscoveryQuota{Name: "NICs without an address", Booter: b, Used: n.byBooter[b], Cap: cardsPerBooter, Expires: seconds(lifecycle.UnapprovedDeadline)})
		}
		for i := range all {
			if all[i].Used >= all[i].Cap {
				all[i].Note = "limit reached: nothing new is recorded until some are approved, removed or expire"
			}
		}
		return nil
	})
	return all, err
}

// expireConflict deletes a conflicting machine that has stopped announcing itself.
func (t *tx) expireConflict(id string) (bool, error) {
	n, err := findHardware(t, getMachine, id)
	if err != nil || n == nil || n.State != api.MachineConflict {
		return false, err
	}
	due := !t.now.Before(n.LastSeen.Add(lifecycle.ConflictDeadline))
	if _, err := lifecycle.Apply(lifecycle.State{Machine: n.State}, lifecycle.ExpireConflict, -1, lifecycle.Facts{Overdue: due}); err != nil {
		return false, refusal(err, "machine "+id)
	}
	if _, err := t.record(string(lifecycle.ExpireConflict), machineSubject(id), detail{"uuid": n.UUID, "mac": n.BootMAC, "incumbent": n.Incumbent}); err != nil {
		return false, err
	}
	return true, t.forgetNewcomer(n)
}

// lapse deletes an unapproved machine that has stopped contacting the control plane.
func (t *tx) lapse(uuid string) (bool, error) {
	m, err := t.load(uuid)
	if err != nil || m.had == lifecycle.NoRegistration {
		return false, err
	}
	due := !t.now.Before(m.reg.LastSeen.Add(lifecycle.UnapprovedDeadline))
	return true, t.end(m, lifecycle.Lapse, lifecycle.Facts{Overdue: due}, "it was never approved and has stopped reporting")
}

// cardsPerEntry is the maximum number of expired NICs per transaction and audit entry.
const cardsPerEntry = 500

// expireCards deletes expired unannounced NICs in batches, which frees their addresses.
func (s *Store) expireCards(ctx context.Context, now time.Time) (int, error) {
	var macs []string
	err := s.read(ctx, "finding expired NICs", func(r *reading) error {
		macs = macs[:0]
		return r.each(cardsDue, []any{micro(now.Add(-lifecycle.UnannouncedDeadline)), micro(now.Add(-lifecycle.UnapprovedDeadline))}, func(scan func(...any) error) error {
			macs = append(macs, "")
			return scan(&macs[len(macs)-1])
		})
	})
	n := 0
	for chunk := range slices.Chunk(macs, cardsPerEntry) {
		gone := 0
		if e := s.write(ctx, "deleting expired NICs", now, api.SystemCaller, func(t *tx) (err error) {
			gone, err = t.forgetCards(chunk)
			return err
		}); e != nil {
			err = e
		}
		n += gone
	}
	return n, err
}

func (t *tx) forgetCards(macs []string) (int, error) {
	var gone []string
	freed := 0
	for _, mac := range macs {
		r, err := findRecord(t, mac)
		if err != nil {
			return 0, err
		}
		var of string
		announced, err := t.get(isAnnounced, []any{mac}, &of)
		if err != nil {
			return 0, err
		}
		after := lifecycle.UnapprovedDeadline
		if r.State == api.Enrolling {
			after = lifecycle.UnannouncedDeadline
		}
		next, err := r.raise(lifecycle.ExpireRecord, lifecycle.Facts{Overdue: over(t.now, r.LastSeen, after), Unwanted: !announced && !r.touched})
		if err != nil || next.State != lifecycle.Unseen {
			continue // seen or modified since the query
		}
		if err := t.change(dropRecord, mac, string(r.stored), r.storedSeq); err != nil {
			return 0, err
		}
		gone = append(gone, mac)
		if r.Address != "" {
			freed++
		}
	}
	if len(gone) == 0 {
		return 0, nil
	}
	_, err := t.record(string(lifecycle.ExpireRecord), "boot-records", detail{"macs": gone, "addresses_freed": freed})
	return len(gone), err
}
