package planner

import (
	"fmt"

	"muster.internal/api"
)

// This file defines the reasons why a placement must leave a node, or cannot go to one, together with
// their texts. They are constants because the planner compares or counts them. To find the cause of a
// message, find its text here, and then search for the constant beside it.
//
// A reason for waiting that is only shown to people is a plain string, which is empty if there is no
// need to wait. No code may depend on its wording.
//
// The kinds of the report's lines are in report_text.go. If another package has to recognize a line, give
// the line an api.PlanReason with subject.because.

// These are the reasons why a placement is not available; see node.unavailability. They are not in package
// api because no other package acts on a particular one. The control plane only notices when one changes.
const (
	reasonNodeUnknown          api.PlanReason = "node_unknown"
	reasonStoppedByOperator    api.PlanReason = "stopped_by_operator"
	reasonStoppedForDrain      api.PlanReason = "stopped_for_drain"
	reasonStoppingForDrain     api.PlanReason = "stopping_for_drain"
	reasonNotStarted           api.PlanReason = "not_started"
	reasonNodeNotApproved      api.PlanReason = "node_not_approved"
	reasonNodeDisconnected     api.PlanReason = "node_disconnected"
	reasonNodeHeld             api.PlanReason = "node_held"
	reasonNoReport             api.PlanReason = "no_report"
	reasonHealthUnknown        api.PlanReason = "health_unknown"
	reasonNotApplied           api.PlanReason = "not_applied"
	reasonDiskMissing          api.PlanReason = "disk_missing"
	reasonTransientDiskMissing api.PlanReason = "transient_disk_missing"
	reasonNotReported          api.PlanReason = "not_reported"
	reasonNotProbed            api.PlanReason = "not_probed"
	reasonGuestStopped         api.PlanReason = "guest_stopped"
	reasonNotCaughtUp          api.PlanReason = "not_caught_up"
)

// A departure is why a replica or a guest must leave its node or disk.
type departure int

const (
	noDeparture departure = iota
	nodeRemoved
	nodeDrained
	labelsLost
	masterKeyLost
	moveRequested
	diskRemoved
	transientDiskRemoved
	oldVersion
	moveStarted
)

var departureTexts = [...]string{
	nodeRemoved:          "its node is being removed",
	nodeDrained:          "its node is drained",
	labelsLost:           "its node no longer has the required labels",
	masterKeyLost:        "its node is no longer allowed the master key",
	moveRequested:        "an operator asked to move it",
	diskRemoved:          "its disk is being removed",
	transientDiskRemoved: "its transient disk is being removed and its node has no other",
	oldVersion:           "it has an old version",
	moveStarted:          "its move has already started",
}

func (d departure) String() string { return departureTexts[d] }

// A rejection is why a node cannot take a placement, or a new version of a placement. It is nil if
// the node can. Otherwise it is a rejectionKind, or the result of rejectionKind.with. Rejections are
// comparable, so that equal ones can be counted. Only those that reach the report are formatted.
type rejection fmt.Stringer

type rejectionKind int

const (
	notInDatabase rejectionKind = iota
	leftFleet
	notApproved
	runsSmartOS
	awaitsFirstBoot
	runsInitrdOnly
	declarationBlocked
	closedByPolicy
	notInService
	inventoryMissing
	criticalCondition
	configPaused
	nodeDisconnected

	labelsMissing
	masterKeyDenied
	rendersInvalid
	needUnmet
	labelMissing
	valueMissing
	insideOverlay
	overlayKeyMissing
	overlayAddressMissing
	libvirtMissing
	hypervisorUnsuitable

	sizeUnknown
	capacityShort
	portsExhausted
	moduleConflict
	conflictEnding
	ownPortConflict
	ownResourceConflict
	hostsReplica
	isBeingLeft
	holdsStaleData

	durableDiskMissing
	transientDiskMissing
	usableDiskMissing
	labeledDiskMissing
	freeDiskMissing
	diskSpaceShort
	exceptFailingDisk
	exceptTakenDisk
	takenByOwn
	takenByModule
	takenByLeftData

	hostsGuest
	nodeHeld
	addressMissing
	busyMigrating

	portSwapped
	mountHidesData
	guestLosesData
	versionDropsData
	inputMovesData
	diskNotShareable
	hostsSibling
	unfitForCanary
	inLaterGroup
)

// rejectionTexts holds the format of each kind. A text must read well both after a count, as in "2
// short of memory", and after "node is".
var rejectionTexts = [...]string{
	notInDatabase:      "not in the database",
	leftFleet:          "removed",
	notApproved:        "not approved (%s)",
	runsSmartOS:        "running SmartOS, which cannot apply declarations",
	awaitsFirstBoot:    "waiting for its first boot to succeed",
	runsInitrdOnly:     "running image %s, which cannot apply declarations",
	declarationBlocked: "blocked by an invalid declaration",
	closedByPolicy:     "%s", // see describePolicy
	notInService:       "still %s",
	inventoryMissing:   "missing an inventory",
	configPaused:       "paused (see muster machine config resume)",
	criticalCondition:  "in critical condition (see muster machine conditions)",
	nodeDisconnected:   "disconnected",

	labelsMissing:         "missing required labels",
	masterKeyDenied:       "not allowed the master key (see muster admin master-key allow)",
	rendersInvalid:        "where this module renders an invalid declaration",
	needUnmet:             "missing %s",
	labelMissing:          "missing label %s",
	valueMissing:          "missing a value for %s",
	insideOverlay:         "addressed inside the overlay's own network %s",
	overlayKeyMissing:     "missing a WireGuard key (upgrade its agent)",
	overlayAddressMissing: "missing an overlay address",
	libvirtMissing:        "missing libvirt",
	hypervisorUnsuitable:  "unsuitable (%s)",

	sizeUnknown:         "missing %s in the inventory",
	capacityShort:       "short of %s",
	portsExhausted:      "out of free ports",
	moduleConflict:      "running %s, which also uses %s",
	conflictEnding:      "running %s, which has yet to give up %s",
	ownPortConflict:     "using port %s for %s in its own declaration",
	ownResourceConflict: "using %s in its own declaration",
	hostsReplica:        "already hosting a replica",
	isBeingLeft:         "hosting the replica that is to move",
	holdsStaleData:      "holding data that an earlier placement left behind (see muster module release)",

	durableDiskMissing:   "missing a disk with enough space",
	transientDiskMissing: "missing a transient disk with enough space",
	usableDiskMissing:    "missing an in-service disk outside the pool",
	labeledDiskMissing:   "missing a disk with the required labels",
	freeDiskMissing:      "missing a free disk",
	diskSpaceShort:       "short of space on disk %s",
	exceptFailingDisk:    "%s (a failing disk does not count)",
	exceptTakenDisk:      "%s (one is taken by %s)",
	// These three are not used alone. They complete the "taken by" of exceptTakenDisk.
	takenByOwn:      "the node's own %s",
	takenByModule:   "module %s",
	takenByLeftData: "the data that module %s left behind",

	hostsGuest:     "already hosting the guest",
	nodeHeld:       "held",
	addressMissing: "missing an address",
	busyMigrating:  "busy",

	portSwapped:      "running %s, with which this version would swap a port; first roll out a version that takes nothing from it",
	mountHidesData:   "holding files in %s, which this version's disk would hide; mount the disk at another path, and copy them",
	guestLosesData:   "hosting a guest that would lose data, because that version %s; add a corrected version",
	versionDropsData: "holding data that this version drops (%s); add a corrected version, or abandon the data: muster %s",
	inputMovesData:   "holding data that would stay behind at its old path (%s)",
	diskNotShareable: "using disk %s also for %s, with which this version cannot share it",
	hostsSibling:     "hosting another replica, which this version does not allow",
	inLaterGroup:     "in a later group of the rollout's order",
	unfitForCanary:   "already failing, and the canary needs a node that works",
}

func (kind rejectionKind) String() string { return rejectionTexts[kind] }

// with returns a rejection of this kind with the one or two arguments that its text needs. The
// arguments must be comparable. TestKindsGetTheirArguments checks their number.
func (kind rejectionKind) with(args ...any) rejection {
	r := detailedRejection{kind: kind}
	r.count = copy(r.args[:], args)
	return r
}

type detailedRejection struct {
	kind  rejectionKind
	args  [2]any
	count int
}

func (r detailedRejection) String() string {
	return fmt.Sprintf(rejectionTexts[r.kind], r.args[:r.count]...)
}
