package lifecycle

import "muster.internal/api"

// Facts are the conditions outside State that the caller checked for an event.
// Unchecked facts are false, so the zero value satisfies no precondition.
//
// Several fields concern a new machine's connection to its booter, which the messages in this package
// call a boot bus session. An operator's approval of a setup is valid for one such connection only.
type Facts struct {
	Attempt             bool // the request carries the attempt number of the machine's most recently approved setup
	Session             bool // the request names the connection to the booter on which the machine was announced or approved
	SessionAlive        bool // the connection to the booter on which the machine announced itself is still open
	SessionOver         bool // the machine's connection to the booter for which the setup was approved has ended
	OtherSession        bool // a second connection to the booter has used, or tried to use, this machine's name
	OtherKey            bool // a second connection under this machine's name did not show the approved public key
	Asks                bool // the machine and its booter can ask for permission before each step of a setup that cannot be undone
	Proof               bool // the proof of success in the setup's final output line is valid
	Surveyed            bool // the disks were inspected over the connection to the booter on which the machine announced itself
	PlanSeen            bool // the setup plan has the same digest as the plan that the operator reviewed
	Layout              bool // the requested disk layout can be built from the machine's disks
	Confirmed           bool // the operator confirmed the machine's serial number
	EnrollmentImage     bool // the boot policy has an enrollment image
	Code                bool // the approval code in the request is the code that the machine shows
	SameMachine         bool // the machine's UUID, serial number, NICs and disks do not match another machine
	Overdue             bool // the deadline of the current state has passed, or no deadline is set
	WindowOpen          bool // an auto-approve window (a period of automatic approval) is open, with a free slot
	Admitted            bool // auto_enroll is on, or an operator has opened enrollment for a time and its quota is not used up
	TokenValid          bool // the enrollment token exists and is not used, revoked or expired
	MayReplace          bool // the enrollment token was issued for the machine's node, or created its current agent key
	InheritsRemoval     bool // the node for which the enrollment token was issued is marked for removal
	InheritsQuiesce     bool // the node for which the enrollment token was issued has policy quiesce (drain)
	InheritsNoProvision bool // the node for which the enrollment token was issued has policy no_provision (cordon)
	AutoEnroll          bool // the boot policy has auto_enroll on
	OnAllowlist         bool // the boot policy's allowlist is empty, or matches the machine's MAC or service tag
	TagWanted           bool // the allowlist has service tags, and this machine's service tag is not known yet
	NetworkKnown        bool // the request came from one of the boot policy's networks
	AddressFree         bool // the network that the request came from has a free address
	NothingPlaced       bool // the node has only base, per-node and per-disk modules
	NoReservation       bool // no placement that is stopped or still starting is assigned to the node
	NoMove              bool // no placement is being moved to or from the node
	Acknowledged        bool // an operator has acknowledged every workload on the node that muster does not manage
	Inventory           bool // the node's inventory has arrived
	NothingRuns         bool // the agent reports that it stopped the workloads that could not move
	Unclaimed           bool // no external scheduler has declared that it is using the node or one of its disks
	HostConfirmed       bool // the agent confirmed that it no longer uses the disk, or the agent is gone
	PoolSpares          bool // the disk is not in its node's storage pool, or the pool stays readable without it
	KeepRecords         bool // the operator removing the node chose to keep its boot records
	CaseAllows          bool // the requested action is a valid resolution for this kind of identity conflict
	Incumbent           bool // the other machine in the identity conflict is still registered
	UniqueUUID          bool // the machine has a unique UUID, or one can be derived from its serial number or MAC
	Unwanted            bool // no machine announced itself through the NIC, and no operator edited its boot record
}

// A Fact is a named condition on a machine. An event whose precondition is an unmet Fact is refused,
// normally with a conflict error.
type Fact struct {
	Name string
	Is   string // describes the condition when it holds
	Else string // describes the condition when it does not hold
	// Field names the request field that is invalid if the condition is unmet. If Field is set, the
	// error is a bad request.
	Field string
	// Closed makes the error "forbidden" if the condition is unmet. It is set for a condition that an
	// operator controls in order to allow the operation.
	Closed bool

	// holds evaluates the condition. member is the index of the boot record or disk, or -1.
	holds func(s *State, member int, f *Facts) bool
	// reads returns the field of Facts that the condition depends on. It is nil if
	// there is none.
	reads func(*Facts) *bool
}

// callerFact returns a fact that the caller supplies in Facts. The second and third arguments become
// Fact.Is and Fact.Else. The callback returns the field of Facts that holds the fact's value.
func callerFact(name, is, otherwise string, reads func(*Facts) *bool) *Fact {
	return &Fact{Name: name, Is: is, Else: otherwise, reads: reads,
		holds: func(_ *State, _ int, f *Facts) bool { return *reads(f) }}
}

// fieldFact is like callerFact, for a fact that says whether the named request field is valid.
func fieldFact(field, name, is, otherwise string, reads func(*Facts) *bool) *Fact {
	f := callerFact(name, is, otherwise, reads)
	f.Field = field
	return f
}

// gateFact returns a caller-supplied fact that makes the request forbidden when false.
func gateFact(name, is, otherwise string, reads func(*Facts) *bool) *Fact {
	f := callerFact(name, is, otherwise, reads)
	f.Closed = true
	return f
}

// stateFact returns a fact that is derived from the State. The callback evaluates the fact. Its
// argument m is the index of the boot record or disk that the fact is about, or -1.
func stateFact(name, is, otherwise string, holds func(s *State, m int) bool) *Fact {
	return &Fact{Name: name, Is: is, Else: otherwise,
		holds: func(s *State, m int, _ *Facts) bool { return holds(s, m) }}
}

// either returns the fact "a or b". The first of the two must depend on State alone, because Fact.reads can
// name only one field of Facts, and is taken from b.
func either(name, is, otherwise string, a, b *Fact) *Fact {
	return &Fact{Name: name, Is: is, Else: otherwise, reads: b.reads,
		holds: func(s *State, m int, f *Facts) bool { return a.holds(s, m, f) || b.holds(s, m, f) }}
}

// both returns the fact "a and b". The first of the two must depend on State alone, because Fact.reads can
// name only one field of Facts, and is taken from b.
func both(name, is, otherwise string, a, b *Fact) *Fact {
	return &Fact{Name: name, Is: is, Else: otherwise, reads: b.reads,
		holds: func(s *State, m int, f *Facts) bool { return a.holds(s, m, f) && b.holds(s, m, f) }}
}

// not returns the negation of a.
func not(a *Fact) *Fact {
	return &Fact{Name: "not " + a.Name, Is: a.Else, Else: a.Is, reads: a.reads,
		holds: func(s *State, m int, f *Facts) bool { return !a.holds(s, m, f) }}
}

// Facts supplied by the caller.
var (
	attempt = callerFact("attempt",
		"the setup attempt matches the approval",
		"the setup attempt does not match the approval",
		func(f *Facts) *bool { return &f.Attempt })
	session = callerFact("session",
		"the boot bus session matches",
		"the boot bus session does not match",
		func(f *Facts) *bool { return &f.Session })
	asks = callerFact("asks",
		"the machine and its booter can ask for permission",
		"the machine or its booter cannot ask for permission",
		func(f *Facts) *bool { return &f.Asks })
	sessionAlive = callerFact("session alive",
		"the machine is connected to the boot bus",
		"the machine is no longer connected to the boot bus",
		func(f *Facts) *bool { return &f.SessionAlive })
	sessionOver = callerFact("session over",
		"the approved boot bus session has ended",
		"the approved boot bus session is not known to have ended",
		func(f *Facts) *bool { return &f.SessionOver })
	otherSession = callerFact("other session",
		"another connection claims the machine's name on the boot bus",
		"no other connection claims the machine's name on the boot bus",
		func(f *Facts) *bool { return &f.OtherSession })
	otherKey = callerFact("other key",
		"the other connection announced a different public key",
		"the other connection announced the same public key",
		func(f *Facts) *bool { return &f.OtherKey })
	proof = callerFact("proof",
		"the proof is valid",
		"the proof does not match this setup's credential bundle",
		func(f *Facts) *bool { return &f.Proof })
	surveyed = callerFact("surveyed",
		"its disks have been surveyed",
		"its disks have not been surveyed yet",
		func(f *Facts) *bool { return &f.Surveyed })
	planSeen = callerFact("plan seen",
		"the disks match the reviewed plan",
		"the machine has rebooted or its disks have changed since the plan was reviewed; plan again",
		func(f *Facts) *bool { return &f.PlanSeen })
	layout = fieldFact("layout", "layout",
		"the layout can be built from its disks",
		"the layout cannot be built from its disks",
		func(f *Facts) *bool { return &f.Layout })
	confirmed = fieldFact("confirm", "confirmed",
		"the operator confirmed its serial number",
		"does not match the machine's serial number",
		func(f *Facts) *bool { return &f.Confirmed })
	hasEnrollmentImage = callerFact("enrollment image",
		"the boot policy has an enrollment image",
		"the boot policy has no enrollment image",
		func(f *Facts) *bool { return &f.EnrollmentImage })
	code = callerFact("code",
		"the approval code matches",
		"the approval code does not match the one the machine shows",
		func(f *Facts) *bool { return &f.Code })
	sameMachine = callerFact("same machine",
		"its identity does not conflict with another machine",
		"its identity conflicts with another machine",
		func(f *Facts) *bool { return &f.SameMachine })
	overdue = callerFact("overdue",
		"its deadline has passed or is not set",
		"its deadline has not passed",
		func(f *Facts) *bool { return &f.Overdue })
	windowOpen = callerFact("window open",
		"an auto-approve window is open, with a free slot",
		"no auto-approve window is open with a free slot",
		func(f *Facts) *bool { return &f.WindowOpen })
	admitted = gateFact("admitted",
		"auto_enroll is on, or an enrollment window has a free slot",
		"auto_enroll is off in the boot policy and no enrollment window has a free slot; "+
			"an admin can open one with \"muster auth window open enrollment\"",
		func(f *Facts) *bool { return &f.Admitted })
	tokenValid = callerFact("token good",
		"its enrollment token is valid",
		"its enrollment token is used, revoked or expired",
		func(f *Facts) *bool { return &f.TokenValid })
	mayReplace = callerFact("may replace",
		"the token names its node or created its current key",
		"its node is active and the token does not name it; disable its registration first, or issue a token for that node (--as)",
		func(f *Facts) *bool { return &f.MayReplace })
	autoEnroll = callerFact("auto enroll",
		"auto_enroll is on in the boot policy",
		"auto_enroll is off in the boot policy",
		func(f *Facts) *bool { return &f.AutoEnroll })
	onAllowlist = callerFact("on allowlist",
		"it matches the allowlist",
		"neither its service tag nor its MAC prefix is on the allowlist",
		func(f *Facts) *bool { return &f.OnAllowlist })
	tagWanted = callerFact("tag wanted",
		"the allowlist uses service tags and its tag is not known yet",
		"its service tag is already known or not needed",
		func(f *Facts) *bool { return &f.TagWanted })
	networkKnown = callerFact("network",
		"it is on one of the boot policy's networks",
		"it is not on any of the boot policy's networks",
		func(f *Facts) *bool { return &f.NetworkKnown })
	addressFree = callerFact("address free",
		"its network has a free address",
		"its network has no free address left",
		func(f *Facts) *bool { return &f.AddressFree })
	nothingPlaced = callerFact("nothing placed",
		"its node has only base modules",
		"its node still has placements; move or remove them, or expunge the node",
		func(f *Facts) *bool { return &f.NothingPlaced })
	noReservation = callerFact("no reservation", "no placement is reserved on its node",
		"a placement is stopped or starting on its node; once it runs (after a drain: muster machine uncordon), "+
			"move it (muster module move), or else remove its module (muster module rm)",
		func(f *Facts) *bool { return &f.NoReservation })
	noMove = callerFact("no move",
		"its node has no move in progress",
		"its node has a move in progress; wait for the move or cancel it",
		func(f *Facts) *bool { return &f.NoMove })
	acknowledged = callerFact("foreign acknowledged", "all foreign workloads on its node are acknowledged",
		"its node runs workloads that muster does not manage; review and acknowledge them (muster machine acknowledge MACHINE --foreign NAME)",
		func(f *Facts) *bool { return &f.Acknowledged })
	hasInventory = callerFact("inventory",
		"its inventory has arrived",
		"its inventory has not arrived yet",
		func(f *Facts) *bool { return &f.Inventory })
	nothingRuns = callerFact("nothing runs",
		"all its workloads have stopped",
		"it still runs workloads",
		func(f *Facts) *bool { return &f.NothingRuns })
	unclaimed = callerFact("unclaimed", "no other scheduler holds a claim on its node or one of its disks",
		"another scheduler still holds a claim on its node or one of its disks; "+
			"wait for it to be released, or break the claim (muster module claim release --force)",
		func(f *Facts) *bool { return &f.Unclaimed })
	poolSpares = callerFact("pool spares it",
		"it is not in its node's pool, or the pool stays readable without it",
		"its node's pool may not be readable without it",
		func(f *Facts) *bool { return &f.PoolSpares })
	hostConfirmed = callerFact("host confirmed",
		"the agent has confirmed that it no longer uses the disk",
		"the agent has not yet confirmed that it no longer uses the disk",
		func(f *Facts) *bool { return &f.HostConfirmed })
)

// Facts about the machine.
var (
	neverDisabled = stateFact("never disabled", "it was never disabled", "it was previously disabled",
		func(s *State, _ int) bool { return s.Past == NoPast && s.Registration != api.Disabled })
	codeOpen = stateFact("code open", "its approval code is open", "its approval code has expired",
		func(s *State, _ int) bool { return s.Code == CodeOpen })
	// autoApproved holds if the machine is approved without an operator, because a period of automatic
	// approval is in progress. A previously disabled machine is never approved that way.
	autoApproved = both("let in",
		"an auto-approve window has a free slot, and the machine was never disabled",
		"no auto-approve window has a free slot, or the machine was previously disabled",
		neverDisabled, windowOpen)
	keyLive = stateFact("key live", "its key is active", "its key is not active",
		func(s *State, _ int) bool { return s.Credential == Live })
	keyUndelivered = stateFact("key undelivered", "its key has not been fetched", "its key has been fetched",
		func(s *State, _ int) bool { return s.Credential == Undelivered })
	bundleReady = stateFact("bundle ready",
		"the setup's credential bundle has not been fetched",
		"the setup's credential bundle has already been fetched",
		func(s *State, _ int) bool { return s.Bundle == BundleReady })
	bundleTaken = stateFact("bundle taken",
		"the setup's credential bundle has already been fetched",
		"the setup's credential bundle has not been fetched",
		func(s *State, _ int) bool { return s.Bundle == BundleTaken })
	untombstoned = stateFact("no tombstone",
		"it was not expunged",
		"it was expunged; an operator must readmit it first",
		func(s *State, _ int) bool { return s.Tombstone == NoTombstone })
	nodeGone = stateFact("node gone", "its node is decommissioned", "its node is not decommissioned",
		func(s *State, _ int) bool { return s.NodeState == NoNode || s.NodeState == api.NodeDecommissioned })
	nodeLive  = not(nodeGone)
	nodeStays = stateFact("node stays",
		"it has a node that is not marked for removal",
		"it has no node, or its node is marked for removal",
		func(s *State, m int) bool {
			return !nodeGone.holds(s, m, nil) && !nodeLeaving.holds(s, m, nil)
		})
	nodeLeaving = stateFact("node leaving", "its node is marked for removal", "its node is not marked for removal",
		func(s *State, _ int) bool {
			return s.NodePolicy == api.PolicyGracefulRemove || s.NodePolicy == api.PolicyExpunged
		})
	toQuiesce = stateFact("to quiesce", "its policy is quiesce", "its policy is not quiesce",
		func(s *State, _ int) bool { return s.NodePolicy == api.PolicyQuiesce })
	toServe = stateFact("to serve",
		"its policy is in_service, no_provision or graceful_remove",
		"its policy is not in_service, no_provision or graceful_remove",
		func(s *State, _ int) bool {
			return s.NodePolicy == api.PolicyInService || s.NodePolicy == api.PolicyNoProvision || s.NodePolicy == api.PolicyGracefulRemove
		})
	mayVoid = either("void",
		"the setup's credential bundle has not been fetched, or the other connection announced a different public key",
		"the setup's credential bundle has been fetched and the other connection announced the same public key, "+
			"so it is the same machine reconnecting",
		bundleReady, otherKey)
)

// Facts about one boot record.
var (
	hasAddress = stateFact("has address", "an address is reserved for it", "no address is reserved for it",
		func(s *State, m int) bool { return s.Boots[m].Address == AddressReserved })
	onNetwork   = either("on network", networkKnown.Is, networkKnown.Else, hasAddress, networkKnown)
	addressable = either("addressable",
		"it has an address, or its network has a free one",
		addressFree.Else, hasAddress, addressFree)
	imageUnneeded = stateFact("image unneeded",
		"it is not enrolled",
		"an enrolled record needs an image; set another one or decommission the record",
		func(s *State, m int) bool { return s.Boots[m].State != api.Enrolled })
	isDiscovered = stateFact("discovered", "it is discovered", "it is not discovered",
		func(s *State, m int) bool { return s.Boots[m].State == api.Discovered })
	boundElsewhere = stateFact("another's", "it is bound to another machine", "it is not bound to another machine",
		func(s *State, m int) bool { return s.Boots[m].Bound == BoundOther })
	// enrolls selects the boot records that a completed setup enrolls: those that are
	// enrolling and not bound to another machine, provided that an image was chosen for the machine
	// when its setup was approved.
	enrolls = stateFact("to be enrolled",
		"the machine was being set up with a pinned image, and the record is enrolling and not bound to another machine",
		"the machine was not being set up, no image was pinned, or the record is not enrolling or is bound to another machine",
		func(s *State, m int) bool {
			b := s.Boots[m]
			isInSetupWithImage := s.Registration == api.SettingUp && s.Image == Assigned
			return isInSetupWithImage && b.State == api.Enrolling && b.Bound != BoundOther
		})
	// joins selects the NICs that an operator can attach to an installed machine. They
	// then boot the image that was chosen when the machine's setup was approved.
	joins = stateFact("to join",
		"the machine was set up with a pinned image, and the record is unbound, has an address, and is discovered or enrolling",
		"the machine is not set up with a pinned image, or the record has no address, is not discovered or enrolling, or is bound to a machine",
		func(s *State, m int) bool {
			b := s.Boots[m]
			isInstalledWithImage := s.Registration != api.SettingUp && s.Image == Assigned
			awaitsEnrollment := b.State == api.Discovered || b.State == api.Enrolling
			isAvailable := b.Address == AddressReserved && b.Bound == Unbound
			return isInstalledWithImage && awaitsEnrollment && isAvailable
		})
	// outlivesNode selects the boot records that stay enrolled after their node is decommissioned. An
	// expunge keeps no record, even if an earlier graceful removal asked to keep them.
	outlivesNode = both("kept",
		"the record is enrolled for this machine, and the graceful removal keeps boot records",
		"the record is not kept",
		stateFact("may be kept",
			"the record is enrolled for this machine, whose node is removed gracefully",
			"the record is not enrolled for this machine, or its node is not removed gracefully",
			func(s *State, m int) bool {
				return s.NodePolicy == api.PolicyGracefulRemove && resets.holds(s, m, nil)
			}),
		callerFact("keep records",
			"the operator chose to keep its boot records",
			"the operator did not choose to keep its boot records",
			func(f *Facts) *bool { return &f.KeepRecords }))
	// resets selects the boot records that a factory reset returns to enrolling.
	resets = stateFact("to be reset",
		"the record is enrolled and bound to this machine",
		"the record is not enrolled, or not bound to this machine",
		func(s *State, m int) bool {
			return s.Boots[m].State == api.Enrolled && s.Boots[m].Bound == BoundHere
		})
)

// Facts about one disk.
var (
	// adopts selects the disks that a completed setup adds to the fleet.
	adopts = stateFact("to be adopted",
		"the machine was being set up, and the disk is in the plan",
		"the machine was not being set up, or the disk is not in the plan",
		func(s *State, m int) bool { return s.Registration == api.SettingUp && s.Disks[m].Planned })
	diskGone = stateFact("disk gone", "the disk is decommissioned or was never adopted", "the disk is in the fleet",
		func(s *State, m int) bool { return s.Disks[m].State != api.DiskInService })
	diskLive = stateFact("disk live", "the disk is in the fleet", "the disk is decommissioned or was never adopted",
		func(s *State, m int) bool { return s.Disks[m].State == api.DiskInService })
	diskLeaving = stateFact("disk leaving", "the disk is marked for removal", "the disk is not marked for removal",
		func(s *State, m int) bool {
			return s.Disks[m].Policy == api.DiskPolicyGracefulRemove || s.Disks[m].Policy == api.DiskPolicyExpunged
		})
)

// all returns a pointer to every field of Facts.
func (f *Facts) all() []*bool {
	return []*bool{
		&f.Attempt, &f.Session, &f.SessionAlive, &f.SessionOver, &f.OtherSession, &f.OtherKey, &f.Asks, &f.Proof,
		&f.Surveyed, &f.PlanSeen, &f.Layout, &f.Confirmed, &f.EnrollmentImage, &f.Code, &f.SameMachine,
		&f.Overdue, &f.WindowOpen, &f.Admitted, &f.TokenValid, &f.MayReplace,
		&f.InheritsRemoval, &f.InheritsQuiesce, &f.InheritsNoProvision,
		&f.AutoEnroll, &f.OnAllowlist, &f.TagWanted, &f.NetworkKnown, &f.AddressFree,
		&f.NothingPlaced, &f.NoReservation, &f.NoMove, &f.Acknowledged, &f.Inventory, &f.NothingRuns,
		&f.Unclaimed, &f.HostConfirmed, &f.PoolSpares, &f.KeepRecords,
		&f.CaseAllows, &f.Incumbent, &f.UniqueUUID, &f.Unwanted,
	}
}
