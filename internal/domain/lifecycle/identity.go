package lifecycle

import (
	"time"

	"muster.internal/api"
)

// Timeouts after which unapproved records are deleted, counted from when they were last
// seen.
const (
	ConflictDeadline    = 24 * time.Hour     // for a machine whose identity conflicts with that of a known machine
	UnapprovedDeadline  = 7 * 24 * time.Hour // for an unapproved machine, or a NIC that was never served
	UnannouncedDeadline = 30 * time.Minute   // for an automatically reserved address whose machine never announced itself
)

// NoMachine is the state of a machine that has never been seen.
const NoMachine api.MachineState = ""

// Events for identity conflicts and for expiring unapproved records.
const (
	DetectConflict     api.Event = "detect_conflict"
	Accept             api.Event = "accept"
	Separate           api.Event = "separate"
	MoveNIC            api.Event = "move_nic"
	Forget             api.Event = "forget"
	ExpireConflict     api.Event = "expire_conflict"
	ExpireRegistration api.Event = "expire_registration"
	ExpireRecord       api.Event = "expire_record"
)

// Machines is the subject of identity conflict events. They apply to the whole machine,
// so Apply's member argument is -1.
const Machines Subject = "machines"

func identityEvents() []Info {
	return []Info{
		{DetectConflict, Control, Machines, "machine", "",
			"hold a new machine for review because its identity conflicts with a known machine"},
		{Accept, Operator, Machines, "machine", "accept",
			"treat it as the known machine: update the evidence and keep the node and registration"},
		{Separate, Operator, Machines, "machine", "separate", "treat it as a different machine and give it its own UUID"},
		{MoveNIC, Operator, Machines, "machine", "move-nic", "reassign the NIC from its previous machine to this one"},
		{Forget, Operator, Machines, "machine", "forget",
			"discard the conflict; it is recorded again if the machine reappears"},
		{ExpireConflict, Clock, Machines, "machine", "", "delete a conflicting machine that has not been seen recently"},
		{ExpireRegistration, Clock, Registrations, "registration", "",
			"delete an unapproved machine that has not been seen recently"},
		{ExpireRecord, Clock, BootRecords, "boot record", "", "delete an unused boot record and release its address"},
	}
}

// Caller-supplied facts about identity conflicts and unapproved records.
var (
	caseAllows = callerFact("case allows",
		"this resolution applies to its kind of conflict",
		"this resolution does not apply to its kind of conflict",
		func(f *Facts) *bool { return &f.CaseAllows })
	incumbent = callerFact("incumbent",
		"the machine it conflicts with is still registered",
		"the machine it conflicted with is no longer registered, so it can register normally",
		func(f *Facts) *bool { return &f.Incumbent })
	uniqueUUID = callerFact("own UUID",
		"it has a unique serial number, MAC address or UUID",
		"neither its serial number nor its MAC address is unique, so no UUID can be derived; "+
			"set one with muster boot set NIC --uuid UUID",
		func(f *Facts) *bool { return &f.UniqueUUID })
	unwanted = callerFact("unwanted",
		"no machine announced itself through it, and no operator edited it",
		"a machine announced itself through it, or an operator edited it",
		func(f *Facts) *bool { return &f.Unwanted })
)

var (
	// neverJoined holds for a machine that can be deleted without losing anything.
	neverJoined = stateFact("never in",
		"it has no node, was never disabled, and no boot record is bound to it",
		"it has a node, was previously disabled, or has a bound boot record",
		func(s *State, _ int) bool {
			for _, b := range s.Boots {
				if b.Bound == BoundHere {
					return false
				}
			}
			return nodeGone.holds(s, -1, nil) && s.Past == NoPast
		})
	hasJoined = not(neverJoined)
	// isPristine holds for a boot record that can be deleted without losing anything: it belongs to no
	// machine, is not being probed, and has neither rescue mode nor an assigned image.
	isPristine = stateFact("plain",
		"it is unbound, in normal mode, has no assigned image, and is not being probed",
		"it is bound to a machine, in rescue mode, has an assigned image, or is being probed",
		func(s *State, m int) bool {
			b := s.Boots[m]
			hasOverride := b.Mode == api.RescueMode || b.Assigned != NoImage
			return b.Bound == Unbound && !hasOverride && b.Probe == ProbeOff
		})
	isCustomized = not(isPristine)
)

// defineMachineLifecycles returns the machine lifecycle: a machine is either registered, or waits for
// an operator because its UUID, serial number, NICs or disks match those of another machine.
func defineMachineLifecycles() []*lifecycle {
	type R = row[api.MachineState]
	const known, conflict = api.MachineKnown, api.MachineConflict
	return []*lifecycle{define("machine", "whether the hardware is a distinct machine or conflicts with a known one", perMachine,
		func(s *State, _ int) *api.MachineState { return &s.Machine },
		[]stateDef[api.MachineState]{
			{State: NoMachine, Doc: "never seen"},
			{State: known, Doc: "it has a registration"},
			{State: conflict, Doc: "part of its evidence matches another machine; it has no registration and awaits an operator",
				End: &stateExit[api.MachineState]{
					After: ConflictDeadline, Raises: ExpireConflict, LeadsTo: NoMachine, OperatorExit: Forget}},
		},
		[]R{
			{On: Register, From: in(NoMachine, conflict), To: known},
			{On: Register, From: in(known), Stay: true},
			{On: Redeem, From: in(NoMachine, conflict), To: known},
			{On: Redeem, From: in(known), Stay: true},
			{On: TakeOver, From: in(NoMachine, conflict), To: known},
			{On: TakeOver, From: in(known), Stay: true},
			{On: Announce, From: in(NoMachine, conflict), To: known, Doc: "the conflict no longer exists"},
			{On: Announce, From: in(known), Stay: true},
			{On: Delete, From: in(known), To: NoMachine, Doc: "releases the machines that conflicted with it"},
			{On: ExpireRegistration, From: in(known), To: NoMachine},
			{On: DetectConflict, From: in(NoMachine), To: conflict},
			{On: DetectConflict, From: in(conflict), Stay: true},
			{On: Accept, From: in(conflict), Needs: all(caseAllows, incumbent), To: NoMachine,
				Doc: "its evidence is merged into the known machine, whose UUID it gets at its next boot"},
			{On: Accept, From: in(known), Needs: all(caseAllows), Stay: true,
				Doc: "confirms that the node's key moved to different hardware"},
			{On: Separate, From: in(conflict), Needs: all(caseAllows, uniqueUUID), To: NoMachine,
				Doc: "it registers as a separate machine at its next boot"},
			{On: Separate, From: in(known), Needs: all(caseAllows), Stay: true,
				Doc: "confirms that two machines share a MAC address"},
			{On: MoveNIC, From: in(conflict), Needs: all(caseAllows, incumbent), To: NoMachine,
				Doc: "the record is reset and keeps its address"},
			{On: MoveNIC, From: in(known), Needs: all(caseAllows, incumbent), Stay: true,
				Doc: "the NIC now belongs to this machine"},
			{On: Forget, From: in(conflict), To: NoMachine},
			{On: Forget, From: in(known), Needs: all(caseAllows), Stay: true,
				Doc: "the anomaly is recorded again if it recurs"},
			{On: ExpireConflict, From: in(conflict), Needs: all(overdue), To: NoMachine},
		})}
}
