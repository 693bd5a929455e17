package planner

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// This file keeps the fleet's DNS records in step with the health of the placements.
// dns_withdraw.go takes a placement out of DNS before a planned stop.

const (
	// reconnectGrace is how long agents get to reconnect after the control plane was cut off from all of
	// them. Only after that is a disconnected node taken to be down.
	reconnectGrace = time.Minute
	// Every change of the records is sent to every DNS server. A large fleet therefore batches changes
	// for changeCostPerServer times the number of servers.
	changeCostPerServer = time.Millisecond
	minChangeInterval   = time.Second // a shorter interval is not worth a wait
	maxChangeInterval   = 30 * time.Second
)

// A zone is the working state of the DNS records during one pass.
type zone struct {
	previous api.DNSZone        // the zone of the parent blueprint
	next     api.DNSZone        // the new zone; finishZone fills in its Records
	records  map[string]*record // by placement ID
	byModule map[string][]*record
	servers  []placementRef // running placements of the modules that serve the zone
	ttl      time.Duration
	maxWait  time.Duration // the longest that a withdrawal from DNS can delay a stop
	desired  bool          // the desired version of some module is a DNS server for the zone
}

// isServed reports whether a DNS server for the zone runs on some node, and is meant to stay: the desired
// version of some module serves DNS. z may be nil.
func (z *zone) isServed() bool { return z != nil && z.desired && len(z.servers) > 0 }

// A record is the working state of one placement's DNS record.
type record struct {
	api.DNSRecord
	placementRef
	condition condition
	needed    bool   // a step of this pass is waiting for the record's withdrawal
	reason    string // why this pass unpublished the record
	failed    bool   // it was unpublished because the placement failed or its node disconnected
}

// A condition classifies a placement's health for the decision whether to publish its DNS record.
type condition int

const (
	conditionHealthy   condition = iota
	conditionUnchanged           // healthy when last probed, but its node is applying a change to it, or is on hold after a database restore
	conditionRestarting
	conditionDisconnected
	conditionDown
)

// isLive reports whether the record is published, and its placement is believed to be serving.
func (r *record) isLive() bool { return r.Published && r.condition <= conditionUnchanged }

// loadZone loads the parent blueprint's DNS records and updates them. It does nothing in a fleet
// without a DNS module.
func (p *plan) loadZone() {
	served := false
	for _, m := range p.versions {
		served = served || m.DNS != nil
	}
	if !served {
		return
	}
	z := &zone{}
	if p.input.Parent != nil && p.input.Parent.DNS != nil {
		z.previous = *p.input.Parent.DNS
	}
	p.zone = z
	z.next = z.previous
	z.records = make(map[string]*record, len(z.previous.Records))
	for _, r := range z.previous.Records {
		z.records[r.Placement] = &record{DNSRecord: r}
	}
	p.findServers()

	// If no node at all is connected, the control plane itself is probably cut off.
	z.next.Isolated = true
	for i := range p.nodes {
		if n := &p.nodes[i]; n.isApprovedAndConnected() && !n.hasLeftFleet() {
			z.next.Isolated = false
		}
	}
	if z.previous.Isolated && !z.next.Isolated {
		z.next.ReconnectedAt = p.input.CreatedAt
	}
	p.refreshRecords()
	p.confirmWithdrawals()
}

// findServers finds the placements that are DNS servers for the zone. It also computes how long the stop
// of any placement may have to wait for that placement's record to leave DNS.
func (p *plan) findServers() {
	z := p.zone
	if z == nil {
		return
	}
	names := map[string]bool{} // of the modules that serve DNS in some version
	for v, m := range p.versions {
		if m.DNS != nil && p.moduleStates[v.name] != nil {
			names[v.name] = true
		}
	}
	var ttl time.Duration
	z.servers, z.maxWait = z.servers[:0], 0
	for _, name := range sortedKeys(names) {
		mod := p.moduleStates[name]
		z.desired = z.desired || mod.desired != nil && mod.desired.DNS != nil
		z.servers = slices.Grow(z.servers, len(mod.placements))
		for _, r := range mod.placements {
			_, pl := p.resolve(r)
			if m := p.versions[versionKey{name, pl.Version}]; m != nil && m.DNS != nil && pl.Declared() {
				z.servers = append(z.servers, r)
				ttl = max(ttl, m.DNS.TTLTime())
			}
		}
	}
	z.ttl = max(z.ttl, ttl)
	if len(z.servers) > 0 {
		// Three change intervals can pass: one before the record is withdrawn, because changes are batched,
		// and two that confirmDeadline allows for the servers to confirm. Clients then cache it for the TTL.
		z.maxWait = confirmTimeout + 3*z.changeInterval() + ttl
	}
}

// refreshRecords gives each declared placement a record, and decides which are published.
func (p *plan) refreshRecords() {
	z := p.zone
	current := make(map[string]*record, len(z.records))
	z.byModule = map[string][]*record{}
	for _, name := range sortedKeys(p.moduleStates) {
		if !p.mayHaveRecords(name) {
			continue
		}
		var all []*record
		for _, placement := range p.moduleStates[name].placements {
			if r := p.refreshRecord(placement); r != nil {
				all = append(all, r)
				current[r.Placement] = r
			}
		}
		z.byModule[name] = all
		p.publish(all)
	}
	z.records = current
}

// mayHaveRecords reports whether refreshRecord can find a record for a placement of the named module. Most
// placements of a fleet belong to modules for which it cannot.
func (p *plan) mayHaveRecords(name string) bool {
	for v, m := range p.versions {
		if v.name != name {
			continue
		}
		if !m.Place.EachNode || m.Ports != nil || m.ServicePort(0) != 0 {
			return true
		}
	}
	return false
}

// refreshRecord updates and returns the record of a placement, or returns nil if the placement has none.
func (p *plan) refreshRecord(placement placementRef) *record {
	n, pl := p.resolve(placement)
	m := p.versionOf(pl)
	address := n.planned.Address
	if address == "" && n.input != nil {
		address = n.input.Loopback
	}
	if m == nil || !pl.Declared() || address == "" {
		return nil
	}
	port := m.ServicePort(pl.Port)
	if m.Place.EachNode && port == 0 {
		return nil // such records would only name the nodes, and make the zone grow with the fleet
	}
	r := p.zone.records[pl.ID]
	if r == nil {
		r = &record{DNSRecord: api.DNSRecord{Placement: pl.ID, Module: pl.Module, Since: pl.Since}}
	}
	r.placementRef = placement
	r.Name, r.Address, r.Port = pl.Name, address, port
	// A restart changes the placement's Since, but so does the end of a live migration. A new Since alone
	// therefore does not mean a restart.
	if r.Since != pl.Since && isUnverifiedRestart(pl) {
		r.Restarting, r.Withdrawal = true, nil
	}
	r.Since = pl.Since
	// A placement is published for as long as it passes its checks, even if one of its workloads has died.
	mayServe := n.isDoubtful(placement.at)
	switch {
	case r.Port == 0:
		r.condition, r.Restarting = conditionDown, false
	case n.planned.State == api.NodeQuiesced: // a drained node may be switched off at any time
		r.condition = conditionDown
	case n.up[placement.at]:
		r.condition, r.Restarting = conditionHealthy, false
	case !n.isApprovedAndConnected():
		r.condition = conditionDisconnected
	case n.input.Held:
		r.condition = conditionUnchanged
	case mayServe && n.isDoubtfulButPassing(placement.at):
		r.condition, r.Restarting = conditionHealthy, false
	case r.Restarting && pl.Unverified != nil && !p.hasMissed(pl.Unverified.StartedAt, startupGrace):
		r.condition = conditionRestarting
	case (n.isServing(placement.at) || mayServe) && !r.Restarting:
		r.condition = conditionUnchanged
	default:
		r.condition = conditionDown
	}
	return r
}

// publish decides which of a module's records are published. It publishes healthy placements and
// removes failed ones. It removes a restarting or disconnected placement only if another one is
// serving.
func (p *plan) publish(all []*record) {
	// A placement is stable if it is serving and is not flapping (isDamped), that is, failing repeatedly.
	hasStable := slices.ContainsFunc(all, func(r *record) bool {
		_, pl := p.resolve(r.placementRef)
		return (r.isLive() || r.condition == conditionHealthy) && !p.isDamped(pl)
	})
	anyFailed := false
	for _, r := range all {
		switch n, pl := p.resolve(r.placementRef); {
		case r.condition == conditionDown:
			r.Withdrawal = nil
			// If the module has no stable placement, keep a flapping one published. Its next recovery would
			// publish it again anyway, and each change is sent to every DNS server.
			mayKeep := !hasStable && r.Port != 0 && n.planned.State != api.NodeQuiesced
			if r.Published && !(mayKeep && p.isDamped(pl)) {
				anyFailed = true
				p.unpublish(r)
			}
		case r.condition != conditionHealthy || r.Withdrawal != nil:
		case !r.Published:
			r.Published = !p.isFlapping(r)
		case n.input.Seen.findPlacement(pl.ID, r.at).Failing:
			// The placement still counts as healthy, but its last probe failed. Ask for more probes at once, so
			// that a real failure is confirmed within seconds.
			p.requestProbe(n)
		}
	}

	if !slices.ContainsFunc(all, (*record).isLive) {
		// Clients would have nowhere to go. Publish every healthy placement, even a flapping one, and keep
		// those whose state is unknown. If a placement has just failed, also bring back the healthy
		// placements that were withdrawn from DNS for a planned stop.
		for _, r := range all {
			if r.condition == conditionHealthy && (r.Withdrawal == nil || anyFailed) {
				r.Published, r.Withdrawal = true, nil
			}
		}
		return
	}

	isDisconnected := func(r *record) bool { return r.Published && r.condition == conditionDisconnected }
	dropDisconnected := slices.ContainsFunc(all, isDisconnected) && p.hasResponsiveNode(all)
	for _, r := range all {
		if r.Published && r.condition == conditionRestarting {
			r.Published, r.reason = false, "it is restarting"
		} else if dropDisconnected && isDisconnected(r) {
			p.unpublish(r)
		}
	}
}

// hasResponsiveNode reports whether the node of a published and serving placement among the given records
// has just answered a health probe. If none has, it requests probes from some of those nodes. Until one
// answers, another node that seems disconnected may be fine, and the control plane itself cut off.
func (p *plan) hasResponsiveNode(all []*record) bool {
	if !p.hasPassed(p.zone.next.ReconnectedAt.Add(reconnectGrace)) {
		return false
	}
	if slices.ContainsFunc(all, func(r *record) bool { return r.isLive() && p.nodes[r.node].hasFreshProbe() }) {
		return true
	}
	asked := 0
	for _, r := range all {
		if r.isLive() && asked < spareProbes {
			p.requestProbe(&p.nodes[r.node])
			asked++
		}
	}
	return false
}

// unpublish takes a placement that is down or disconnected out of DNS, and records the reason.
func (p *plan) unpublish(r *record) {
	n, pl := p.resolve(r.placementRef)
	r.Published = false
	switch {
	case r.Port == 0:
		r.reason = "it has no port"
	case n.planned.State == api.NodeQuiesced:
		r.reason = nodeDrained.String()
	default:
		r.reason, r.failed = n.unavailableReason(pl, r.at), true
	}
}

// isFlapping reports whether a placement is kept out of DNS because it has failed repeatedly.
func (p *plan) isFlapping(r *record) bool {
	_, pl := p.resolve(r.placementRef)
	return !r.Published && p.isDamped(pl)
}

// changeInterval returns the minimum time between two changes of the published records, or 0 if
// there is none.
func (z *zone) changeInterval() time.Duration {
	if interval := time.Duration(len(z.servers)) * changeCostPerServer; interval >= minChangeInterval {
		return min(interval, maxChangeInterval)
	}
	return 0
}

// finishZone returns the zone of the new blueprint, and whether it differs from the parent's.
func (p *plan) finishZone() (next *api.DNSZone, changed bool) {
	z := p.zone
	if z == nil {
		return nil, false
	}
	if len(z.servers) == 0 {
		return nil, false // removing the last server changes the blueprint anyway
	}
	p.expireWithdrawals()
	p.refreshRecords() // again, for the placements that this pass has started and stopped
	z.next.Records = make([]api.DNSRecord, 0, len(z.records))
	for _, all := range z.byModule {
		for _, r := range all {
			z.next.Records = append(z.next.Records, r.DNSRecord)
		}
	}
	slices.SortFunc(z.next.Records, func(a, b api.DNSRecord) int {
		return cmp.Or(
			strings.Compare(a.Module, b.Module),
			strings.Compare(a.Name, b.Name),
			strings.Compare(a.Placement, b.Placement), // both ends of a migration have the same name
		)
	})
	switch {
	case slices.EqualFunc(z.previous.Records, z.next.Records, sameAnswers):
	case p.mustBatchZoneChanges():
		p.reportWait(subject{}, dnsChangesCollected, api.Count(len(z.servers), "server"), z.changeInterval())
		z.next.Records = z.previous.Records
	default:
		z.next.ChangedAt = p.input.CreatedAt
		for _, r := range z.records {
			if r.failed && !r.Published {
				p.countFlap(&p.nodes[r.node], r.at)
			}
		}
	}
	changed = z.next.Isolated != z.previous.Isolated || !slices.Equal(z.previous.Records, z.next.Records)
	p.reportRecords(changed)
	return &z.next, changed
}

// mustBatchZoneChanges reports whether the published records last changed too recently to change
// again. It ignores a last change that is dated in the future.
func (p *plan) mustBatchZoneChanges() bool {
	interval, changedAt := p.zone.changeInterval(), p.zone.previous.ChangedAt
	if interval == 0 || p.input.previewSkipsWaits || changedAt.After(p.input.CreatedAt) {
		return false
	}
	return !p.hasPassed(changedAt.Add(interval))
}

// sameAnswers reports whether DNS servers would give the same answers for records a and b.
func sameAnswers(a, b api.DNSRecord) bool {
	sameNames := a.Module == b.Module && a.Name == b.Name && a.Address == b.Address
	samePort := !a.Published || a.Port == b.Port // only a published placement has an SRV record
	return sameNames && samePort && a.Published == b.Published
}

// reportRecords adds to the plan's report how the DNS records differ from those of the parent blueprint.
func (p *plan) reportRecords(changed bool) {
	z := p.zone
	before := make(map[string]*api.DNSRecord, len(z.previous.Records))
	for i := range z.previous.Records {
		before[z.previous.Records[i].Placement] = &z.previous.Records[i]
	}
	for i := range z.next.Records {
		next := &z.next.Records[i]
		r := z.records[next.Placement]
		if r == nil {
			continue
		}
		previous := cmp.Or(before[next.Placement], &api.DNSRecord{})
		switch n, pl := p.resolve(r.placementRef); {
		case next.Published && !previous.Published:
			p.reportDone(n.subjectOf(pl), publishedInDNS, pl.Name, n.title())
		case next.Withdrawal != nil && previous.Published:
			p.reportDone(n.subjectOf(pl), withdrawnFromDNS, pl.Name, n.title(), next.Withdrawal.Cause)
		case !next.Published && previous.Published:
			p.reportDone(n.subjectOf(pl), leavesDNS, pl.Name, n.title(), reasonSuffix(r.reason))
		case next.Withdrawal != nil && previous.Withdrawal != nil &&
			!next.Withdrawal.ConfirmedAt.Equal(previous.Withdrawal.ConfirmedAt):
			p.reportDone(n.subjectOf(pl), outOfDNSButCached, pl.Name, n.title(), z.ttl)
		case r.condition == conditionHealthy && p.isFlapping(r):
			p.reportWait(n.subjectOf(pl), keptOutOfDNS, pl.Name, n.title(), describeFlaps(pl.Flaps))
		case next.Published && r.condition == conditionDisconnected:
			p.reportNote(n.subjectOf(pl), keptInDNS, pl.Name, n.title(), pl.Module)
		}
	}
	if changed && len(p.report.Done) == 0 {
		p.reportDone(subject{}, dnsStateUpdated)
	}
}

// addDNSStatus adds to each placement's status whether it is published in z, which may be nil.
func addDNSStatus(placements map[string]api.PlacementStatus, z *api.DNSZone) {
	if z == nil {
		return
	}
	for i := range z.Records {
		if s, found := placements[z.Records[i].Placement]; found {
			s.DNS = z.Records[i].Status()
			placements[z.Records[i].Placement] = s
		}
	}
}
