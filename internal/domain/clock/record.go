package clock

import (
	"slices"
	"time"

	"muster.internal/api"
)

const (
	// MaxDowntime is the longest gap in the record that is believed. It covers a long weekend.
	MaxDowntime = 5 * 24 * time.Hour
	// SaveInterval is how often a running control plane records its time.
	SaveInterval = 5 * time.Minute
	// MaxConfirmationAge is how long a person may take to confirm the time that was shown.
	MaxConfirmationAge = 5 * time.Minute
	// maxError is the error of the clock that does no harm to retention.
	maxError = time.Hour
)

// A Cause is why a clock is in doubt.
type Cause string

const (
	Jumped       Cause = "jumped"       // it is more than MaxDowntime beyond the record
	Behind       Cause = "behind"       // it is before the record
	Contradicted Cause = "contradicted" // most nodes have another time
)

// A Doubt is a replica's suspicion of its own clock. It is zero if there is none.
type Doubt struct {
	Cause   Cause     `json:"cause"`
	Replica string    `json:"replica,omitempty"`
	At      time.Time `json:"at"` // by that clock
	// Offset is how far that clock is ahead of the record or, if it is Contradicted, of the nodes.
	Offset time.Duration `json:"offset"`
}

// Exists reports whether there is a doubt.
func (d Doubt) Exists() bool { return d.Cause != "" }

// ConfirmCommand ends a doubt. It lacks the name of the program.
const ConfirmCommand = "admin clock confirm"

// Advice says how to end a doubt.
const Advice = "correct the system clock and restart musterd, or run muster " + ConfirmCommand + " if it is right"

// String describes a doubt that exists.
func (d Doubt) String() string {
	whose, reference := "musterd's clock", "the last time that it recorded"
	if d.Replica != "" {
		whose = "the clock of replica " + api.ShortID(d.Replica)
	}
	if d.Cause == Contradicted {
		reference = "the clocks of most connected nodes"
	}
	return whose + " is " + api.DescribeClockSkew(d.Offset) + " " + reference + ", so no record is deleted as expired"
}

// CheckConfirmable returns a conflict if the clock in doubt still runs, and differs from that of the answering
// replica, whose time was confirmed. The doubt of a replica that has gone can be ended on any other.
func (d Doubt) CheckConfirmable(replicas []api.Replica) error {
	var doubted, answering api.Replica
	for _, r := range replicas {
		if r.ID == d.Replica {
			doubted = r
		}
		if r.Answering {
			answering = r
		}
	}
	difference := time.Duration(doubted.ClockOffsetMillis-answering.ClockOffsetMillis) * time.Millisecond
	if doubted.Status != api.ReplicaRunning || difference.Abs() <= MaxSkew {
		return nil
	}
	return api.Problemf(api.CodeConflict, "cannot confirm the clock of replica %s on %s: it is %s the confirmed time; "+
		"correct the system clock there and restart musterd, or stop it", api.ShortID(doubted.ID), doubted.Host, api.DescribeClockSkew(difference))
}

// A Record is what the replicas share about the time.
type Record struct {
	// SeenAt has passed. A clock that is in doubt does not set it, so its records raise no doubt after its correction.
	SeenAt time.Time `json:"seen_at"`
	Doubt  Doubt     `json:"doubt,omitzero"`
	// AcceptedSkew is Nodes.Skew at the time when an admin confirmed the clock.
	AcceptedSkew time.Duration `json:"accepted_skew,omitempty"`
	// MustRewind is set while the database may have times from the future.
	MustRewind bool `json:"must_rewind,omitempty"`
	// AheadUntil is the last time that any clock recorded before MustRewind was set.
	AheadUntil time.Time `json:"ahead_until,omitzero"`
}

// Nodes summarizes the clocks of the nodes that are connected to a replica.
type Nodes struct {
	Count int
	Skew  time.Duration // more than half of them are at least this far ahead, or behind if it is negative
	Agree bool          // the middle ones have the replica's time
	// Awaited is set, and nothing else, while most nodes have yet to connect after a start.
	Awaited bool
}

// Summarize returns the summary of nodes whose clocks are ahead by skews.
func Summarize(skews []time.Duration) Nodes {
	n := Nodes{Count: len(skews)}
	if n.Count == 0 {
		return n
	}
	sorted := slices.Sorted(slices.Values(skews))
	lower, upper := sorted[(n.Count-1)/2], sorted[n.Count/2]
	n.Skew, n.Agree = max(lower, 0)+min(upper, 0), lower >= -MaxSkew && upper <= MaxSkew
	return n
}

// minWitnesses is how many nodes it takes to contradict a clock, unless they are most of the fleet.
const minWitnesses = 3

// Among returns what n proves in a fleet of total nodes. A node chooses its replica, so one that is alone
// there must not be able to stop the expiry of everyone's records.
func (n Nodes) Among(total int) Nodes {
	isFew := n.Count < minWitnesses && n.Count <= total/2
	if isFew && !n.Agree {
		return Nodes{}
	}
	return n
}

// An Observation is what one replica knows about the time.
type Observation struct {
	Replica string // empty if there can be no other
	Now     time.Time
	SavedAt time.Time // when it last changed the record; zero if it has not
	Nodes   Nodes
}

// Next returns the record after an observation. It returns r if nothing needs saving.
func (r Record) Next(o Observation) Record {
	if r.Doubt.Exists() && r.Doubt.Replica != o.Replica {
		return r // a replica cannot vouch for another's clock
	}
	if doubt := r.judge(o); doubt.Exists() {
		return r.withDoubt(doubt)
	}
	if r.Doubt.Exists() || IsFuture(r.SeenAt, o.Now) {
		return r.trusting(o.Now, r.AcceptedSkew)
	}
	isDue := o.Now.Sub(r.SeenAt) >= SaveInterval && o.Now.Sub(o.SavedAt) >= SaveInterval
	if isDue && !o.Nodes.Awaited {
		r.SeenAt = o.Now
	}
	return r
}

func (r Record) withDoubt(d Doubt) Record {
	elapsed := d.At.Sub(r.Doubt.At)
	mayCatchUp := d.Cause == Behind && d.Offset.Abs() < MaxDowntime-maxError // which ends the doubt before it can look like downtime
	switch {
	case d.Cause != r.Doubt.Cause:
	case elapsed.Abs() < SaveInterval:
		return r
	case !mayCatchUp && elapsed > 0 && elapsed < 2*SaveInterval:
		// A wrong clock still measures time, and that time must not count as downtime after its correction.
		r.SeenAt = r.SeenAt.Add(elapsed)
	}
	r.Doubt = d
	return r
}

func (r Record) judge(o Observation) Doubt {
	d := Doubt{Replica: o.Replica, At: o.Now, Offset: api.ClockSkew(o.Now, r.SeenAt)}
	switch {
	case !r.SeenAt.IsZero() && o.Now.Sub(r.SeenAt) > MaxDowntime: // nodes may share a wrong time server, so they cannot excuse this
		d.Cause = Jumped
	case IsFuture(r.SeenAt, o.Now) && !o.Nodes.Agree:
		d.Cause = Behind
	case r.isContradicted(o.Nodes):
		d.Cause, d.Offset = Contradicted, -o.Nodes.Skew
	case r.Doubt.Cause != Contradicted:
		return Doubt{}
	case o.Nodes.Count == 0:
		return r.Doubt
	case o.Now.Sub(r.Doubt.At).Abs() < SaveInterval:
		// The nodes have changed, and not this clock. Each end of a doubt costs a rewind, so they must not decide how often it ends.
		return r.Doubt
	default:
		return Doubt{}
	}
	return d
}

func (r Record) isContradicted(n Nodes) bool {
	tolerated := maxError
	if n.Count == 1 { // either clock may be the wrong one
		tolerated = api.MaxEnrollmentSkew
	}
	return n.Skew.Abs() > tolerated && (n.Skew-r.AcceptedSkew).Abs() > maxError
}

// Confirm returns the record after an admin has confirmed the observer's clock.
func (r Record) Confirm(o Observation) Record {
	accepted := o.Nodes.Skew
	isSameClock := o.Now.Sub(r.Doubt.At).Abs() <= maxError || r.Doubt.Replica == o.Replica
	if r.Doubt.Cause == Contradicted && o.Nodes.Count == 0 && isSameClock {
		accepted = -r.Doubt.Offset
	}
	return r.trusting(o.Now, accepted)
}

// trusting returns the record that has no doubt about a clock which reads now.
func (r Record) trusting(now time.Time, acceptedSkew time.Duration) Record {
	latest := slices.MaxFunc([]time.Time{r.AheadUntil, r.SeenAt, r.Doubt.At}, time.Time.Compare)
	return Record{SeenAt: now, AcceptedSkew: acceptedSkew, MustRewind: true, AheadUntil: latest}
}

// Lead returns how far ahead the corrected clock was at most, or 0 if it was not ahead.
func (r Record) Lead(now time.Time) time.Duration {
	if !IsFuture(r.AheadUntil, now) {
		return 0
	}
	return r.AheadUntil.Sub(now) + SaveInterval // it may have run for that long without saving
}

// DoubtAt returns the stored doubt, or else one that the clock which reads now has yet to store.
func (r Record) DoubtAt(now time.Time) Doubt {
	if r.Doubt.Exists() {
		return r.Doubt
	}
	return r.judge(Observation{Now: now})
}

// AllowsExpiry reports whether records may be deleted by a clock that reads now. After downtime, that
// waits until the nodes have had their chance to contradict it.
func (r Record) AllowsExpiry(now time.Time) bool {
	isCurrent := r.SeenAt.IsZero() || now.Sub(r.SeenAt) <= maxError
	return isCurrent && !r.DoubtAt(now).Exists()
}
