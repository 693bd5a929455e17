package clock

import (
	"slices"
	"time"

	"muster.internal/api"
)

const (
	// MaxDowntime is the longest gap since the last recorded time that is accepted as downtime of the
	// control plane. A longer gap counts as a jump of the clock. The value covers a long weekend.
	MaxDowntime = 5 * 24 * time.Hour
	// SaveInterval is how often a running control plane records its time.
	SaveInterval = 5 * time.Minute
	// MaxConfirmationAge is how long an admin may take between seeing the control plane's time and
	// confirming that it is right.
	MaxConfirmationAge = 5 * time.Minute
	// maxError is how far the clock may be wrong without harm when old records are deleted by their age.
	maxError = time.Hour
)

// A Cause is the reason why a replica suspects its own clock to be wrong.
type Cause string

const (
	Jumped       Cause = "jumped"       // the clock is more than MaxDowntime past the recorded time
	Behind       Cause = "behind"       // the clock is before the recorded time
	Contradicted Cause = "contradicted" // most connected nodes report a different time
)

// A Doubt records that a replica suspects its own clock to be wrong. The zero value means no doubt.
type Doubt struct {
	Cause   Cause     `json:"cause"`
	Replica string    `json:"replica,omitempty"`
	At      time.Time `json:"at"` // when the doubt was last recorded, according to the suspect clock
	// Offset is how far the suspect clock is ahead of the recorded time. If Cause is Contradicted, it is
	// how far the clock is ahead of the nodes' clocks.
	Offset time.Duration `json:"offset"`
}

// Exists reports whether there is a doubt.
func (d Doubt) Exists() bool { return d.Cause != "" }

// ConfirmCommand is the CLI command that ends a doubt, without the leading "muster".
const ConfirmCommand = "admin clock confirm"

// Advice says how to end a doubt.
const Advice = "correct the system clock and restart musterd, or run muster " + ConfirmCommand + " if it is right"

// String describes the doubt, which must not be the zero value.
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

// CheckConfirmable returns a CodeConflict problem if an admin's confirmation must not end the doubt.
// The admin confirms the time of the replica that answers the request. That says nothing about a doubted
// replica that is still running with a different time. If the doubted replica has stopped, any other
// replica can end the doubt.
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
		"correct the system clock there and restart musterd, or stop it",
		api.ShortID(doubted.ID), doubted.Host, api.DescribeClockSkew(difference))
}

// A Record is the stored state, shared by all replicas, against which each replica checks its clock.
type Record struct {
	// SeenAt is the last time that a trusted clock recorded. The reading of a doubted clock is never stored
	// here, because the clock would then be doubted again after its correction.
	SeenAt time.Time `json:"seen_at"`
	Doubt  Doubt     `json:"doubt,omitzero"`
	// AcceptedSkew is how far the nodes' clocks were ahead of the replica's when an admin confirmed the
	// replica's clock. A similar difference raises no new doubt.
	AcceptedSkew time.Duration `json:"accepted_skew,omitempty"`
	// MustRewind is set while the database may hold times from the future, which have yet to be corrected.
	MustRewind bool `json:"must_rewind,omitempty"`
	// AheadUntil is the last time that any clock recorded before MustRewind was set.
	AheadUntil time.Time `json:"ahead_until,omitzero"`
}

// Nodes summarizes the clocks of the nodes that are connected to a replica.
type Nodes struct {
	Count int
	// Skew is the largest amount by which more than half of the nodes' clocks are ahead of the replica's. It
	// is negative if more than half are behind, and zero if neither is the case.
	Skew  time.Duration
	Agree bool // the median of the nodes' clocks is within MaxSkew of the replica's clock
	// Awaited is set while most nodes have yet to connect after the replica's start. The other fields
	// are zero then.
	Awaited bool
}

// Summarize returns the summary of the nodes' clocks. skews says for each node how far its clock is
// ahead of the replica's.
func Summarize(skews []time.Duration) Nodes {
	n := Nodes{Count: len(skews)}
	if n.Count == 0 {
		return n
	}
	sorted := slices.Sorted(slices.Values(skews))
	// An even number of nodes has two medians. The skew is the median that is closer to zero, or zero if
	// their signs differ.
	lower, upper := sorted[(n.Count-1)/2], sorted[n.Count/2]
	n.Skew = max(lower, 0) + min(upper, 0)
	n.Agree = lower >= -MaxSkew && upper <= MaxSkew
	return n
}

// minWitnesses is how many nodes it takes to contradict a clock, unless they are most of the fleet.
const minWitnesses = 3

// Among decides whether n, the summary of the clocks of the nodes connected to one control plane replica,
// is to be believed in a fleet with the given total of nodes. It returns an empty summary if those clocks
// disagree with the replica's clock, but the nodes are fewer than minWitnesses and at most half of the
// fleet. In all other cases it returns n.
//
// Nothing in the database expires while a replica's clock is in doubt. Without this rule, a single node
// with a false time could cause that doubt, by connecting to a replica that has no other nodes.
func (n Nodes) Among(total int) Nodes {
	isFew := n.Count < minWitnesses && n.Count <= total/2
	if isFew && !n.Agree {
		return Nodes{}
	}
	return n
}

// An Observation is what one replica knows about the time.
type Observation struct {
	Replica string // the replica's ID; empty if the database allows only one replica
	Now     time.Time
	SavedAt time.Time // when this replica last changed the Record; zero if it never did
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

// withDoubt returns the record with the doubt d. While the cause stays the same, the stored doubt is
// renewed only once in each SaveInterval.
func (r Record) withDoubt(d Doubt) Record {
	elapsed := d.At.Sub(r.Doubt.At)
	// While a doubt lasts, SeenAt is moved forward below, so that the corrected clock will not seem to have
	// jumped. A clock that is only a little behind does not need that. It reaches SeenAt, which ends the
	// doubt, before enough time has passed to look like a jump.
	mayCatchUp := d.Cause == Behind && d.Offset.Abs() < MaxDowntime-maxError
	switch {
	case d.Cause != r.Doubt.Cause: // a new doubt is stored at once
	case elapsed.Abs() < SaveInterval:
		return r
	case !mayCatchUp && elapsed > 0 && elapsed < 2*SaveInterval:
		// A wrong clock still measures time, and that time must not count as downtime after its correction.
		r.SeenAt = r.SeenAt.Add(elapsed)
	}
	r.Doubt = d
	return r
}

// judge returns the doubt that the replica which made the observation o should have about its own clock,
// or the zero Doubt.
func (r Record) judge(o Observation) Doubt {
	d := Doubt{Replica: o.Replica, At: o.Now, Offset: api.ClockSkew(o.Now, r.SeenAt)}
	switch {
	case !r.SeenAt.IsZero() && o.Now.Sub(r.SeenAt) > MaxDowntime:
		// Agreeing nodes do not excuse a jump, because they may use the same wrong time server.
		d.Cause = Jumped
	case IsFuture(r.SeenAt, o.Now) && !o.Nodes.Agree:
		d.Cause = Behind
	case r.isContradicted(o.Nodes):
		d.Cause, d.Offset = Contradicted, -o.Nodes.Skew
	case r.Doubt.Cause != Contradicted:
		return Doubt{}
	case o.Nodes.Count == 0:
		return r.Doubt // the nodes contradicted the clock earlier, and none is connected to say otherwise
	case o.Now.Sub(r.Doubt.At).Abs() < SaveInterval:
		// The nodes now agree, although this clock has not been changed. Ending a doubt rewinds the times
		// in the database, which is expensive, so nodes may cause that at most once in each SaveInterval.
		return r.Doubt
	default:
		return Doubt{}
	}
	return d
}

// isContradicted reports whether the nodes' clocks are too far from the replica's, by an amount that
// no admin has accepted.
func (r Record) isContradicted(n Nodes) bool {
	tolerated := maxError
	if n.Count == 1 { // with a single node, it is as likely that the node's clock is wrong
		tolerated = api.MaxEnrollmentSkew
	}
	return n.Skew.Abs() > tolerated && (n.Skew-r.AcceptedSkew).Abs() > maxError
}

// Confirm returns the record after an admin has confirmed the clock of the replica that made the observation o.
func (r Record) Confirm(o Observation) Record {
	accepted := o.Nodes.Skew
	isSameClock := o.Now.Sub(r.Doubt.At).Abs() <= maxError || r.Doubt.Replica == o.Replica
	if r.Doubt.Cause == Contradicted && o.Nodes.Count == 0 && isSameClock {
		// No node is connected now, so accept the skew that raised the doubt.
		accepted = -r.Doubt.Offset
	}
	return r.trusting(o.Now, accepted)
}

// trusting returns a record that accepts the given time as correct and has no doubt. It sets MustRewind,
// because the clock may have stored times from the future while it was wrong.
func (r Record) trusting(now time.Time, acceptedSkew time.Duration) Record {
	latest := slices.MaxFunc([]time.Time{r.AheadUntil, r.SeenAt, r.Doubt.At}, time.Time.Compare)
	return Record{SeenAt: now, AcceptedSkew: acceptedSkew, MustRewind: true, AheadUntil: latest}
}

// Lead returns an upper bound on how far the clock was ahead before it was corrected, or 0 if it was not ahead.
func (r Record) Lead(now time.Time) time.Duration {
	if !IsFuture(r.AheadUntil, now) {
		return 0
	}
	return r.AheadUntil.Sub(now) + SaveInterval // the wrong clock may have run this long after its last save
}

// DoubtAt returns the stored doubt. If there is none, it checks the given time against the record, to find
// a doubt that has not been stored yet. The result is zero if the clock is plausible.
func (r Record) DoubtAt(now time.Time) Doubt {
	if r.Doubt.Exists() {
		return r.Doubt
	}
	return r.judge(Observation{Now: now})
}

// AllowsExpiry reports whether the given clock reading is trustworthy enough to delete records by their age.
// After a long downtime, it reports false until SeenAt is renewed. That happens only after the nodes have
// had time to connect and report their clocks.
func (r Record) AllowsExpiry(now time.Time) bool {
	isCurrent := r.SeenAt.IsZero() || now.Sub(r.SeenAt) <= maxError
	return isCurrent && !r.DoubtAt(now).Exists()
}
