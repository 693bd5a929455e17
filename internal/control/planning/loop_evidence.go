package planning

import (
	"maps"
	"time"

	"muster.internal/internal/domain/planner"
)

// Before the planner stops a workload, it needs evidence: recent health probes from the agents. The age
// of evidence runs from the request for the probe to the commit of the plan, so it includes every delay
// on the way. It is normally limited to planner.MaxEvidenceAge.
//
// A slow control plane, whose probes are always older than that limit, could never stop anything. So the
// limit is raised once a long delay has occurred twice in a row. After a single delay, such as a brief
// freeze, the planner only asks for new probes.
const (
	// delayFactor times a delay that has occurred twice in a row is the raised limit on a probe's age.
	// The factor leaves time for the nodes' answers to arrive over several runs of the planner.
	delayFactor = 3
	// maxSlowEvidenceAge is the highest limit on a probe's age, however slow the control plane is.
	maxSlowEvidenceAge = time.Minute
	// delayMemory is how long a measured delay is remembered, to be compared with the next measurement.
	delayMemory = 2 * maxSlowEvidenceAge

	// maxReadTime is how far the planner's notion of the present may lag behind the clock when reading
	// the fleet from the database is slow; see timeOf.
	maxReadTime = 30 * time.Second
)

// timeOf returns the time that the planner takes as the present: the time of state's database snapshot,
// but at most maxReadTime ago. If it took the time at the end of a slow read, nodes would seem to have
// missed deadlines that they met during the read.
func (p *planLoop) timeOf(state *FleetState) time.Time {
	if limit := p.service.Now().Add(-maxReadTime); state.ReadAt.Before(limit) {
		return limit
	}
	return state.ReadAt
}

// A delay holds the latest measurements of how long a recurring step takes.
type delay struct {
	last     time.Duration
	repeated time.Duration // the shorter of the last two measurements
	endedAt  time.Time     // when the last measurement ended
}

func (d *delay) record(began, ended time.Time) {
	took := ended.Sub(began)
	*d = delay{last: took, repeated: min(d.last, took), endedAt: ended}
}

func (d *delay) isForgotten(now time.Time) bool { return now.Sub(d.endedAt) > delayMemory }

// An answer describes a node's latest answer to a health probe. Its delay runs from the request for the
// probe until the planning loop has read the answer from the database.
type answer struct {
	askedAt time.Time
	delay
}

// An evidenceTimer decides how old a node's health probe may be for the planner still to rely on it. It
// measures each node's delay separately, so that a slow node or replica does not raise the limit for
// other nodes.
type evidenceTimer struct {
	// askingSince is when this loop began to wait for probes, or zero if it waits for none. An answer to
	// an earlier request is not timed, because it may have lain unread while no plan needed it.
	askingSince time.Time
	answers     map[string]answer // by node ID
	commit      delay             // the time from the end of reading the fleet to the commit of the plan
}

// setLeeways sets the EvidenceLeeway of each node in the input of a plan that begins now, so that the
// planner accepts only health probes that will still be recent enough when the plan is committed. The
// leeway is added to planner.MaxEvidenceAge, and may be negative. The second argument lists the same
// nodes as in.Nodes, in the same order.
//
// The first result is when the first of the acceptable probes becomes too old, or zero if there are none.
// The second lists the IDs of the nodes whose newly read answers are already too old.
func (e *evidenceTimer) setLeeways(in *planner.Input, nodes []FleetNode, now time.Time) (expires time.Time, late []string) {
	if e.answers == nil {
		e.answers = map[string]answer{}
	}
	maps.DeleteFunc(e.answers, func(_ string, a answer) bool { return a.isForgotten(now) })
	if e.commit.isForgotten(now) {
		e.commit = delay{}
	}
	// untilCommit estimates the time from the snapshot to the commit, allowing twice the usual time for
	// planning and committing. It is truncated to the precision of CreatedAt.
	untilCommit := now.Sub(in.CreatedAt).Truncate(time.Microsecond) + 2*e.commit.repeated
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if n.Seen == nil || n.Seen.Age > delayMemory {
			continue
		}
		askedAt := nodes[i].Link.ProbedAt
		took, isNew := e.timeAnswer(n.ID, askedAt, now)
		// The limit on the probe's age is a multiple of the usual time from request to commit, kept
		// between the normal limit and the highest one.
		limit := min(max(planner.MaxEvidenceAge, delayFactor*(took+e.commit.repeated)), maxSlowEvidenceAge)
		n.EvidenceLeeway = limit - planner.MaxEvidenceAge - untilCommit
		end, fresh := askedAt.Add(limit), n.HasAnswered()
		switch {
		case fresh && (expires.IsZero() || end.Before(expires)):
			expires = end
		case !fresh && isNew:
			late = append(late, n.ID)
		}
	}
	return expires, late
}

// timeAnswer measures how long a node took to answer the probe that was requested at askedAt. It returns
// the shorter of the node's last two delays, and whether this call took a new measurement. Both results
// are zero if the planning loop was not waiting for that probe.
func (e *evidenceTimer) timeAnswer(node string, askedAt, now time.Time) (repeated time.Duration, isNew bool) {
	a := e.answers[node]
	if a.askedAt.Equal(askedAt) {
		return a.repeated, false
	}
	if e.askingSince.IsZero() || askedAt.Before(e.askingSince) {
		return 0, false
	}
	a.askedAt = askedAt
	a.record(askedAt, now)
	e.answers[node] = a
	return a.repeated, true
}

// setAsking records whether the latest plan waits for probes.
func (e *evidenceTimer) setAsking(asking bool, now time.Time) {
	if !asking {
		e.askingSince = time.Time{}
	} else if e.askingSince.IsZero() {
		e.askingSince = now
	}
}
