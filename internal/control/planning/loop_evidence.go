package planning

import (
	"maps"
	"time"

	"muster.internal/internal/domain/planner"
)

// The age of evidence runs from the request for a probe to the commit of the plan, so no delay on the way
// is left out. It may be planner.MaxEvidenceAge. A control plane that needs longer would never stop anything,
// so the limit grows with a delay that has occurred twice in a row. A single one, such as a freeze, only
// makes the planner ask again.
const (
	// delayFactor leaves room for the answers to one request to arrive over several passes.
	delayFactor = 3
	// maxSlowEvidenceAge is the limit however slow the control plane is.
	maxSlowEvidenceAge = time.Minute
	// delayMemory is how long a delay waits for the next one.
	delayMemory = 2 * maxSlowEvidenceAge

	// maxReadTime is how much of a slow read does not count toward deadlines.
	maxReadTime = 30 * time.Second
)

// timeOf returns the time for which a state is planned: that of its snapshot. By the time at which a slow
// read ends, deadlines would have passed that nodes have met meanwhile.
func (p *planLoop) timeOf(state *FleetState) time.Time {
	if limit := p.service.Now().Add(-maxReadTime); state.ReadAt.Before(limit) {
		return limit
	}
	return state.ReadAt
}

// A delay is how long something has taken lately.
type delay struct {
	last, repeated time.Duration // repeated is the shorter of the last two
	endedAt        time.Time
}

func (d *delay) record(began, ended time.Time) {
	took := ended.Sub(began)
	*d = delay{last: took, repeated: min(d.last, took), endedAt: ended}
}

func (d *delay) isForgotten(now time.Time) bool { return now.Sub(d.endedAt) > delayMemory }

// An answer is a node's latest answer to a probe, with the time from its request until a pass had read it.
type answer struct {
	askedAt time.Time
	delay
}

// An evidenceTimer decides how long evidence lasts. Each node has its own delay, so that a slow node or
// replica does not extend the evidence of others.
type evidenceTimer struct {
	// askingSince is since when this loop has been waiting for answers, or zero. Answers to earlier requests
	// may have lain unread, which is no delay.
	askingSince time.Time
	answers     map[string]answer // by node ID
	commit      delay             // from the end of the read
}

// setLeeways lets a plan that begins now use only evidence that should last until its commit. It returns when
// the first of that expires, or zero if there is none, and the nodes whose new answers have come too late.
func (e *evidenceTimer) setLeeways(in *planner.Input, nodes []FleetNode, now time.Time) (expires time.Time, late []string) {
	if e.answers == nil {
		e.answers = map[string]answer{}
	}
	maps.DeleteFunc(e.answers, func(_ string, a answer) bool { return a.isForgotten(now) })
	if e.commit.isForgotten(now) {
		e.commit = delay{}
	}
	untilCommit := now.Sub(in.CreatedAt).Truncate(time.Microsecond) + 2*e.commit.repeated // the precision of CreatedAt
	for i := range in.Nodes {
		n := &in.Nodes[i]
		if n.Seen == nil || n.Seen.Age > delayMemory {
			continue
		}
		askedAt := nodes[i].Link.ProbedAt
		took, isNew := e.timeAnswer(n.ID, askedAt, now)
		limit := min(max(planner.MaxEvidenceAge, delayFactor*(took+e.commit.repeated)), maxSlowEvidenceAge)
		n.EvidenceLeeway = limit - planner.MaxEvidenceAge - untilCommit
		switch end, fresh := askedAt.Add(limit), n.HasAnswered(); {
		case fresh && (expires.IsZero() || end.Before(expires)):
			expires = end
		case !fresh && isNew:
			late = append(late, n.ID)
		}
	}
	return expires, late
}

// timeAnswer returns the repeated delay of a node's answer, and whether this is the first pass to read it.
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
