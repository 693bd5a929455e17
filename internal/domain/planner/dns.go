package planner

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// This file keeps the fleet's DNS records in step with the health of the placements.
// dns_withdraw.go takes a placement out of them before a planned stop.

const (
	// reconnectGrace is how long agents get to reconnect after the control plane was cut off from
	// all of them, before their absence counts.
	reconnectGrace = time.Minute
	// Every change of the answers ends a poll of every server, so a large fleet collects changes for
	// changeCostPerServer times their number.
	changeCostPerServer = time.Millisecond
	minChangeInterval   = time.Second // a shorter interval is not worth a wait
	maxChangeInterval   = 30 * time.Second
)

// A zone is the working state of the DNS records during one plan.
type zone struct {
	was, now api.DNSZone // the records of now are in records until the plan ends
	records  map[string]*record
	byModule map[string][]*record
	servers  []ref // declared placements of the modules that serve the zone
	ttl      time.Duration
	maxWait  time.Duration // how long those servers can delay a stop
	desired  bool          // one of those modules is desired
}

// isServed reports whether a desired module serves the zone on some node. z may be nil.
func (z *zone) isServed() bool { return z != nil && z.desired && len(z.servers) > 0 }

// A record is the working state of one placement's record.
type record struct {
	api.DNSRecord
	ref
	condition condition
	needed    bool   // a step of this plan is waiting for its withdrawal
	reason    string // why this plan unpublished it
	failed    bool   // that was a failure of the placement or its connection
}

// A condition is what a placement's health means for its record.
type condition int

const (
	conditionHealthy   condition = iota
	conditionUnchanged           // healthy when last probed; an apply that changes it causes this briefly
	conditionRestarting
	conditionDisconnected
	conditionDown
)

// isLive reports whether clients are sent to the placement, and it serves them.
func (r *record) isLive() bool { return r.Published && r.condition <= conditionUnchanged }

// loadZone loads the parent blueprint's records and updates them. It does nothing in a fleet
// without a DNS module.
func (p *plan) loadZone() {
	served := false
	for _, m := range p.defs {
		served = served || m.DNS != nil
	}
	if !served {
		return
	}
	z := &zone{}
	if p.in.Parent != nil && p.in.Parent.DNS != nil {
		z.was = *p.in.Parent.DNS
	}
	p.zone, z.now, z.records = z, z.was, make(map[string]*record, len(z.was.Records))
	for _, r := range z.was.Records {
		z.records[r.Placement] = &record{DNSRecord: r}
	}
	p.findServers()
	z.now.Isolated = true
	for i := range p.nodes {
		if n := &p.nodes[i]; n.isAlive() && !n.isGone() {
			z.now.Isolated = false
		}
	}
	if z.was.Isolated && !z.now.Isolated {
		z.now.ReconnectedAt = p.in.CreatedAt
	}
	p.refreshRecords()
	p.confirmWithdrawals()
}

// findServers finds the placements that serve the zone, and how long they can delay a stop.
func (p *plan) findServers() {
	z, names := p.zone, map[string]bool{}
	if z == nil {
		return
	}
	for k, m := range p.defs {
		if m.DNS != nil && p.moduleStates[k.name] != nil {
			names[k.name] = true
		}
	}
	var ttl time.Duration
	z.servers, z.maxWait = nil, 0
	for _, name := range sortedKeys(names) {
		k := p.moduleStates[name]
		z.desired = z.desired || k.desired != nil && k.desired.DNS != nil
		for _, r := range k.all {
			_, pl := p.at(r)
			if m := p.defs[key{name, pl.Version}]; m != nil && m.DNS != nil && pl.Declared() {
				z.servers, ttl = append(z.servers, r), max(ttl, m.DNS.TTLTime())
			}
		}
	}
	if z.ttl = max(z.ttl, ttl); len(z.servers) > 0 {
		z.maxWait = confirmTimeout + 3*z.changeInterval() + ttl
	}
}

// refreshRecords gives each declared placement a record, and decides which are published.
func (p *plan) refreshRecords() {
	z := p.zone
	current := make(map[string]*record, len(z.records))
	z.byModule = map[string][]*record{}
	for _, name := range sortedKeys(p.moduleStates) {
		var all []*record
		for _, at := range p.moduleStates[name].all {
			if r := p.refreshRecord(at); r != nil {
				all, current[r.Placement] = append(all, r), r
			}
		}
		z.byModule[name] = all
		p.publish(all)
	}
	z.records = current
}

// refreshRecord returns the record of a placement, or nil if it has none. A module without a port
// that runs on every node has none: it would only name the nodes, and make the zone grow with them.
func (p *plan) refreshRecord(at ref) *record {
	n, pl := p.at(at)
	m := p.versionOf(pl)
	address := n.now.Address
	if address == "" && n.in != nil {
		address = n.in.Loopback
	}
	if m == nil || !pl.Declared() || address == "" || m.Place.EachNode && m.ServicePort(pl.Port) == 0 {
		return nil
	}
	r := p.zone.records[pl.ID]
	if r == nil {
		r = &record{DNSRecord: api.DNSRecord{Placement: pl.ID, Module: pl.Module, Since: pl.Since}}
	}
	r.ref, r.Name, r.Address, r.Port = at, pl.Name, address, m.ServicePort(pl.Port)
	if v := pl.Unverified; r.Since != pl.Since && v != nil && v.Restarted { // a hand-over changes Since without a restart
		r.Restarting, r.Withdrawal = true, nil
	}
	r.Since = pl.Since
	switch {
	case r.Port == 0:
		r.condition, r.Restarting = conditionDown, false
	case n.now.State == api.NodeQuiesced: // it may be switched off at any time
		r.condition = conditionDown
	case n.up[at.at]:
		r.condition, r.Restarting = conditionHealthy, false
	case !n.isAlive():
		r.condition = conditionDisconnected
	case n.in.Held:
		r.condition = conditionUnchanged
	case r.Restarting && pl.Unverified != nil && !p.hasMissed(pl.Unverified.StartedAt, startupGrace):
		r.condition = conditionRestarting
	case n.isServing(at.at) && !r.Restarting:
		r.condition = conditionUnchanged
	default:
		r.condition = conditionDown
	}
	return r
}

// publish decides which of a module's records are published.
func (p *plan) publish(all []*record) {
	failed := false
	// A flapping placement that is published for lack of a steady one would return with its next recovery.
	noneSteady := !slices.ContainsFunc(all, func(r *record) bool {
		_, pl := p.at(r.ref)
		return (r.isLive() || r.condition == conditionHealthy) && !p.isDamped(pl)
	})
	for _, r := range all {
		switch n, pl := p.at(r.ref); {
		case r.condition == conditionDown:
			if r.Withdrawal = nil; r.Published && !(noneSteady && r.Port != 0 && n.now.State != api.NodeQuiesced && p.isDamped(pl)) {
				failed = true
				p.unpublish(r)
			}
		case r.condition != conditionHealthy || r.Withdrawal != nil:
		case !r.Published:
			r.Published = !p.isFlapping(r)
		case n.in.Seen.findPlacement(pl.ID, r.at).Failing: // so that the verdict takes seconds
			p.requestProbe(n)
		}
	}
	if !slices.ContainsFunc(all, (*record).isLive) {
		// Any healthy placement is better than none, and so is a published one whose state is unknown.
		for _, r := range all {
			if r.condition == conditionHealthy && (r.Withdrawal == nil || failed) {
				r.Published, r.Withdrawal = true, nil
			}
		}
		return
	}
	disconnected := func(r *record) bool { return r.Published && r.condition == conditionDisconnected }
	dropDisconnected := slices.ContainsFunc(all, disconnected) && p.reachesAnother(all)
	for _, r := range all {
		if r.Published && r.condition == conditionRestarting {
			r.Published, r.reason = false, "it is restarting"
		} else if dropDisconnected && disconnected(r) {
			p.unpublish(r)
		}
	}
}

// reachesAnother reports whether the node of a live record has just answered, and asks some
// otherwise. Without that, a disconnected node may only mean that the control plane is cut off.
func (p *plan) reachesAnother(all []*record) bool {
	if !p.hasPassed(p.zone.now.ReconnectedAt.Add(reconnectGrace)) {
		return false
	}
	if slices.ContainsFunc(all, func(r *record) bool { return r.isLive() && p.nodes[r.node].isFresh() }) {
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

// unpublish takes a placement out of DNS that has failed or cannot be reached.
func (p *plan) unpublish(r *record) {
	n, pl := p.at(r.ref)
	r.Published = false
	switch {
	case r.Port == 0:
		r.reason = "it has no port"
	case n.now.State == api.NodeQuiesced:
		r.reason = nodeDrained.String()
	default:
		r.reason, r.failed = n.unavailableReason(pl, r.at), true
	}
}

// isFlapping reports whether a placement is kept out of DNS because it has failed repeatedly.
func (p *plan) isFlapping(r *record) bool {
	_, pl := p.at(r.ref)
	return !r.Published && p.isDamped(pl)
}

// changeInterval returns the least time between two changes of the answers.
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
	z.now.Records = make([]api.DNSRecord, 0, len(z.records))
	for _, all := range z.byModule {
		for _, r := range all {
			z.now.Records = append(z.now.Records, r.DNSRecord)
		}
	}
	slices.SortFunc(z.now.Records, func(a, b api.DNSRecord) int {
		return cmp.Or(strings.Compare(a.Module, b.Module), strings.Compare(a.Name, b.Name), strings.Compare(a.Placement, b.Placement)) // both ends of a migration have one name
	})
	switch interval := z.changeInterval(); {
	case slices.EqualFunc(z.was.Records, z.now.Records, sameAnswers):
	case interval > 0 && !p.in.assumeVerified && !z.was.ChangedAt.After(p.in.CreatedAt) && !p.hasPassed(z.was.ChangedAt.Add(interval)):
		p.reportWait(subject{}, "changes to DNS are collected: with %s, the records change at most every %v", api.Count(len(z.servers), "server"), interval)
		z.now.Records = z.was.Records
	default:
		z.now.ChangedAt = p.in.CreatedAt
		for _, r := range z.records {
			if r.failed && !r.Published {
				p.countFlap(&p.nodes[r.node], r.at)
			}
		}
	}
	changed = z.now.Isolated != z.was.Isolated || !slices.Equal(z.was.Records, z.now.Records)
	p.reportRecords(changed)
	return &z.now, changed
}

func sameAnswers(a, b api.DNSRecord) bool {
	return a.Module == b.Module && a.Name == b.Name && a.Address == b.Address && a.Published == b.Published && (!a.Published || a.Port == b.Port)
}

// reportRecords reports how the records differ from those of the parent blueprint.
func (p *plan) reportRecords(changed bool) {
	z := p.zone
	before := make(map[string]*api.DNSRecord, len(z.was.Records))
	for i := range z.was.Records {
		before[z.was.Records[i].Placement] = &z.was.Records[i]
	}
	for i := range z.now.Records {
		is := &z.now.Records[i]
		was, r := cmp.Or(before[is.Placement], &api.DNSRecord{}), z.records[is.Placement]
		if r == nil {
			continue
		}
		switch n, pl := p.at(r.ref); {
		case is.Published && !was.Published:
			p.reportDone(n.subjectOf(pl), "%s on %s is published in DNS", pl.Name, n.title())
		case is.Withdrawal != nil && was.Published:
			p.reportDone(n.subjectOf(pl), "%s on %s is withdrawn from DNS for a %s", pl.Name, n.title(), is.Withdrawal.Cause)
		case !is.Published && was.Published:
			p.reportDone(n.subjectOf(pl), "%s on %s leaves DNS%s", pl.Name, n.title(), reasonSuffix(r.reason))
		case is.Withdrawal != nil && was.Withdrawal != nil && !is.Withdrawal.ConfirmedAt.Equal(was.Withdrawal.ConfirmedAt):
			p.reportDone(n.subjectOf(pl), "%s on %s is out of DNS; clients may have it cached for %v", pl.Name, n.title(), z.ttl)
		case r.condition == conditionHealthy && p.isFlapping(r):
			p.reportWait(n.subjectOf(pl), "%s on %s stays out of DNS for now: %s", pl.Name, n.title(), describeFlaps(pl.Flaps))
		case is.Published && r.condition == conditionDisconnected:
			p.reportNote(n.subjectOf(pl), "%s on %s stays in DNS until another placement of %s is confirmed healthy", pl.Name, n.title(), pl.Module)
		}
	}
	if changed && len(p.report.Done) == 0 {
		p.reportDone(subject{}, "the state of the DNS records is updated")
	}
}

// addDNSStatus adds to each placement's status whether it is published in z, which may be nil.
func addDNSStatus(placements map[string]api.PlacementStatus, z *api.DNSZone) {
	for i := 0; z != nil && i < len(z.Records); i++ {
		if s, found := placements[z.Records[i].Placement]; found {
			s.DNS = z.Records[i].Status()
			placements[z.Records[i].Placement] = s
		}
	}
}
