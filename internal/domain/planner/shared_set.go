package planner

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/shared"
)

// This file versions the shared sets, which are the DNS zone and the overlay's peers. After the
// database is restored from a backup, nodes may have newer versions of a set than the database
// knows. So each set then gets a version above any that the nodes can have, and is not delivered
// until it does.

// sharedFloors returns the lowest versions that the DNS zone and the overlay's peer list may have in the
// next blueprint, by name. They are above any version from before the last restore of the database.
// The result omits the DNS zone while keepsLostZone is true.
func (p *plan) sharedFloors() map[string]int64 {
	first := shared.FirstVersion(p.input.Incarnation)
	floors := map[string]int64{resource.SharedZone: first, resource.SharedPeers: first}
	if p.keepsLostZone() {
		delete(floors, resource.SharedZone)
	}
	return floors
}

// keepsLostZone reports whether the DNS servers must keep the zone that they had before the database
// was restored. They must while a connected node may still run a declaration that the database lost,
// because the node is on hold or has not reported since the restore. The restored DNS records say where
// placements will run once such nodes are rolled back, not where they run now.
func (p *plan) keepsLostZone() bool {
	b := p.input.Parent
	if b == nil || b.DNS == nil {
		return false
	}
	if b.Shared[resource.SharedZone].Version >= shared.FirstVersion(p.input.Incarnation) {
		return false // the zone has already been reissued
	}
	return slices.ContainsFunc(p.nodes, func(n node) bool {
		return n.isApprovedAndConnected() && !n.hasLeftFleet() && n.awaitsRecovery()
	})
}

// reissuesShared reports whether the DNS zone or the overlay's peer list needs a new version, because
// nodes may have higher versions from before the database was restored. It adds a line to the plan report
// for each that does, and for a zone whose new version has to wait.
func (p *plan) reissuesShared() (needed bool) {
	if p.input.Incarnation == 0 || p.input.Parent == nil {
		return false
	}
	floors := p.sharedFloors()
	for _, name := range sortedKeys(p.input.Parent.Shared) {
		if floor, due := floors[name]; !due {
			p.reportNote(subject{}, dnsRecordsKeptAfterRestore)
		} else if p.input.Parent.Shared[name].Version < floor {
			p.reportDone(subject{}, versionRaisedAfterRestore, name)
			needed = true
		}
	}
	return needed
}

// versionShared sets the versions of the DNS zone and the overlay's peer list in the new blueprint b. For
// each DNS record that this pass has withdrawn, it also notes the first version of the zone without it.
func (p *plan) versionShared(b *api.Blueprint) {
	blueprint.VersionShared(p.input.Parent, b, p.sharedFloors())
	version := b.Shared[resource.SharedZone].Version
	isNew := func(r api.DNSRecord) bool { return r.Withdrawal != nil && r.Withdrawal.Version == 0 }
	if b.DNS == nil || !slices.ContainsFunc(b.DNS.Records, isNew) {
		return
	}
	b.DNS.Records = slices.Clone(b.DNS.Records) // the list may be shared with the parent
	for i, r := range b.DNS.Records {
		if isNew(r) {
			w := *r.Withdrawal
			w.Version = version
			b.DNS.Records[i].Withdrawal = &w
		}
	}
}

// hasLoaded reports whether the DNS server on node n has loaded a version of the zone that includes
// withdrawal w. Only versions that this database has issued since its last restore count.
func (p *plan) hasLoaded(n *node, w *api.Withdrawal) bool {
	loaded := n.input.Seen.ZoneVersion
	oldest := max(w.Version, shared.FirstVersion(p.input.Incarnation))
	newest := p.input.Parent.Shared[resource.SharedZone].Version
	return oldest <= loaded && loaded <= newest
}
