package lifecycle

import "muster.internal/api"

// An EnrollmentOutcome is the result of enrolling a machine in its current state. It is
// the same for every enrollment method.
type EnrollmentOutcome string

const (
	AsNew  EnrollmentOutcome = "new_node"  // the machine has no node, or its node is decommissioned
	AsSame EnrollmentOutcome = "same_node" // the machine resumes its node, keeping placements, disks and labels
	// AsReplacement means that new hardware takes over the node named by a token.
	// PredictEnrollment sees only one machine, so it never returns this outcome.
	AsReplacement   EnrollmentOutcome = "replaces_hardware"
	RefusedLive     EnrollmentOutcome = "refused_live"     // the machine is approved, and no token names its node
	RefusedExpunged EnrollmentOutcome = "refused_expunged" // the machine must be readmitted first
)

// Refused reports whether the enrollment would be rejected.
func (r EnrollmentOutcome) Refused() bool { return r == RefusedLive || r == RefusedExpunged }

// PredictEnrollment returns the outcome of enrolling a machine in state s. tokenNamesNode says whether
// an operator's token names the machine's active node. For a machine that is in setup or awaits setup,
// the result assumes that the setup completes, which is the only way for such a machine to join.
func PredictEnrollment(s State, tokenNamesNode bool) EnrollmentOutcome {
	switch {
	case s.Tombstone == Tombstoned:
		return RefusedExpunged
	case s.Registration == api.Approved && !tokenNamesNode:
		return RefusedLive
	case nodeLive.holds(&s, -1, nil):
		return AsSame
	}
	return AsNew
}
