package presence

import (
	"time"

	"muster.internal/api"
)

// FailoverGrace is how long the nodes of a replica have to poll another, once it counts as silent. It is
// twice BrokenLinkGrace because no connection was closed: their agents must first notice the silence too.
const FailoverGrace = 2 * BrokenLinkGrace

// A Replica is the latest report of another replica.
type Replica struct {
	ID        string
	StartedAt time.Time // by its own clock, like the contacts that it has saved
	LastSeen  time.Time // by this replica's clock
	Silent    bool      // it has not reported for api.ReplicaSilence
}

type replicaRun struct {
	Replica
	previousEnd time.Time // the last report before StartedAt, or zero if this replica has not seen one
}

// SetReplicas records the latest reports of the other replicas.
func (p *Tracker) SetReplicas(all []Replica) {
	p.mu.Lock()
	defer p.mu.Unlock()
	next := make(map[string]replicaRun, len(all))
	for _, r := range all {
		was := p.replicas[r.ID]
		run := replicaRun{r, was.previousEnd}
		if r.StartedAt.Sub(was.StartedAt) > time.Second { // it is converted with a measured offset, which varies a little
			run.previousEnd = was.LastSeen
		}
		next[r.ID] = run
	}
	p.replicas = next
}

// isUnconfirmed reports whether the process that last heard from a node has ended or is silent.
func (p *Tracker) isUnconfirmed(l *api.NodeLink) bool {
	r, isOther := p.replicas[l.Replica]
	if !isOther {
		return l.LastLinked.Before(p.opened)
	}
	return r.Silent || l.LastLinked.Before(r.StartedAt)
}

// MissedFailover reports whether a node has lost its replica, and its time to poll another is over.
func (p *Tracker) MissedFailover(now time.Time, l *api.NodeLink) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.missedFailover(now, l)
}

func (p *Tracker) missedFailover(now time.Time, l *api.NodeLink) bool {
	r := p.replicas[l.Replica]
	var end time.Time
	switch {
	case l.LastLinked.Before(r.StartedAt):
		end = r.previousEnd
	case r.Silent:
		end = r.LastSeen
	}
	// If it was silent before this replica started, the agents may have had no replica to poll, and pause for up to a minute.
	if end.IsZero() || end.Add(api.ReplicaSilence).Before(p.opened) {
		return false
	}
	if end.Before(p.opened) {
		end = p.opened
	}
	return !now.Before(p.Lag.Periods(now).SilenceDeadline(end, api.ReplicaSilence+FailoverGrace))
}
