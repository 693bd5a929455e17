package lifecycle

import "muster.internal/api"

// An EnrollmentOutcome is the result of enrolling a machine in its current state. It is
// the same for every enrollment method.
type EnrollmentOutcome string

const (
	AsNew  EnrollmentOutcome = "new_node"  // it has no node, or its node is decommissioned
	AsSame EnrollmentOutcome = "same_node" // it resumes its node, keeping placements, disks and labels
	// AsReplacement means that new hardware takes over the node named by a token.
	// PredictEnrollment never returns it, because it sees only one machine.
	AsReplacement   EnrollmentOutcome = "replaces_hardware"
	RefusedLive     EnrollmentOutcome = "refused_live"
	RefusedExpunged EnrollmentOutcome = "refused_expunged"
)

// Refused reports whether the enrollment would be rejected.
func (r EnrollmentOutcome) Refused() bool { return r == RefusedLive || r == RefusedExpunged }

// PredictEnrollment returns the outcome of enrolling a machine in state s. named
// reports whether an operator's token names the machine's active node. A machine in or
// awaiting setup can join only by completing setup.
func PredictEnrollment(s State, named bool) EnrollmentOutcome {
	switch {
	case s.Tombstone == Tombstoned:
		return RefusedExpunged
	case s.Registration == api.Approved && !named:
		return RefusedLive
	case nodeLive.holds(&s, -1, nil):
		return AsSame
	}
	return AsNew
}
