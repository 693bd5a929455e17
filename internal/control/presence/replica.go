package presence

import (
	"time"

	"muster.internal/api"
)

// FailoverGrace is the time in which nodes must switch to another replica of the control plane, once the
// replica that they were polling has stopped reporting. It is twice BrokenLinkGrace because no connection
// was closed, so the agents must first notice the silence themselves.
const FailoverGrace = 2 * BrokenLinkGrace

// A Replica holds what another replica of the control plane last reported about itself.
type Replica struct {
	ID        string
	StartedAt time.Time // by the other replica's clock, so that it can be compared with the poll times that it saves
	LastSeen  time.Time // by this replica's clock
	Silent    bool      // it has not reported for api.ReplicaSilence
}

// A replicaRun describes the current process of another replica, and when its previous process ended.
type replicaRun struct {
	Replica
	previousEnd time.Time // when the previous process last reported; zero if this replica never saw it
}

// SetReplicas records the latest reports of the other replicas.
func (p *Tracker) SetReplicas(all []Replica) {
	p.mu.Lock()
	defer p.mu.Unlock()
	next := make(map[string]replicaRun, len(all))
	for _, r := range all {
		was := p.replicas[r.ID]
		run := replicaRun{r, was.previousEnd}
		// A later start means that the replica has restarted. Allow a second, because StartedAt is
		// converted with a measured clock offset, which varies a little.
		if r.StartedAt.Sub(was.StartedAt) > time.Second {
			run.previousEnd = was.LastSeen
		}
		next[r.ID] = run
	}
	p.replicas = next
}

// isUnconfirmed reports whether the musterd process that the node last polled has since restarted or
// fallen silent.
func (p *Tracker) isUnconfirmed(l *api.NodeLink) bool {
	r, isOther := p.replicas[l.Replica]
	if !isOther { // the node last polled this replica, or one that is no longer listed
		return l.LastLinked.Before(p.opened)
	}
	return r.Silent || l.LastLinked.Before(r.StartedAt)
}

// MissedFailover reports whether the replica that a node last polled has restarted or fallen silent,
// and the node has not polled again within the time allowed for that.
func (p *Tracker) MissedFailover(now time.Time, l *api.NodeLink) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.missedFailover(now, l)
}

func (p *Tracker) missedFailover(now time.Time, l *api.NodeLink) bool {
	r := p.replicas[l.Replica]
	var end time.Time // the last report of the process that the node polled; zero if that is still running
	switch {
	case l.LastLinked.Before(r.StartedAt):
		end = r.previousEnd
	case r.Silent:
		end = r.LastSeen
	}
	// If the node's replica fell silent before this replica started (p.opened), there may have been no
	// replica to poll at all. Agents then pause for up to a minute between attempts, so they cannot be
	// expected back within FailoverGrace.
	if end.IsZero() || end.Add(api.ReplicaSilence).Before(p.opened) {
		return false
	}
	if end.Before(p.opened) {
		end = p.opened
	}
	// The deadline is postponed for periods in which the control plane itself was too slow to take polls.
	return !now.Before(p.Lag.Periods(now).SilenceDeadline(end, api.ReplicaSilence+FailoverGrace))
}
