package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// A MachineInput is the input for explaining a machine. A nil field means that the
// machine has no such record.
type KnownMachine struct {
	ID           string // server UUID, or the ID of a conflicting or expected machine
	State        lifecycle.State
	Registration *api.Registration
	Tombstone    *api.Expunged
	History      []api.Period
	Evidence     *api.Machine
	Expected     *api.ExpectedMachine // set if the machine is expected and has not appeared
}

// A machineExplainer builds the explanation of a machine.
type machineStory struct {
	KnownMachine
	x api.Explanation
}

// Machine explains a machine's state, its deadlines, and the actions available to an
// operator.
func Machine(k KnownMachine) api.Explanation {
	s := &machineStory{k, api.Explanation{Kind: api.SubjectMachine, ID: k.ID, Title: k.ID}}
	switch {
	case k.Expected != nil:
		s.expected()
	case k.Evidence != nil && k.Evidence.State == api.MachineConflict:
		s.x.Title = cmp.Or(k.Evidence.Serial, k.ID)
		s.is("machine %s has been in conflict with machine %s since %s: it has no registration, and the other machine is unaffected", s.x.Title, k.Evidence.Incumbent, moment(k.Evidence.FirstSeen))
		s.waits("waiting for an operator; it will be deleted at %s unless it is seen again", moment(k.Evidence.LastSeen.Add(lifecycle.ConflictDeadline)))
	default:
		s.since()
		s.registration()
	}
	s.evidence()
	return s.x
}

func moment(t time.Time) string { return t.UTC().Format(time.RFC3339) }

func (s *machineStory) is(format string, args ...any) {
	s.x.Status = append(s.x.Status, fmt.Sprintf(format, args...))
}

func (s *machineStory) waits(format string, args ...any) {
	s.x.Waits = append(s.x.Waits, api.PlanLine{Text: fmt.Sprintf(format, args...)})
}

func (s *machineStory) way(command, does string) {
	s.x.SuggestedActions = append(s.x.SuggestedActions, api.SuggestedAction{Command: "muster " + command, Effect: does})
}

func (s *machineStory) verb(verb, does string) { s.way("registration "+verb+" "+s.ID, does) }

// allows reports whether the lifecycle would accept an event once its deadline has
// passed.
func (s *machineStory) may(e api.Event) bool {
	_, err := lifecycle.Apply(s.State, e, -1, lifecycle.Facts{Overdue: true})
	return err == nil
}

func (s *machineStory) expected() {
	e := s.Expected
	s.x.Title = inventory.ExpectedName(e.ExpectedRow)
	s.is("machine %s is expected: imported by %s at %s, not seen yet", s.x.Title, e.ImportedBy, moment(e.ImportedAt))
	if e.Note != "" {
		s.is("%s", e.Note)
	}
	s.waits("waiting, with no deadline, for a machine with %s; it will need approval like any other", inventory.ExpectedEvidence(e.ExpectedRow))
	for _, mac := range e.MACs {
		s.way("boot explain "+mac, "shows this NIC's boot requests and their answers")
	}
	s.way("machine unexpect "+e.ID, "removes the expected machine")
}

// describeState adds the machine's state and the event that led to it.
func (s *machineStory) since() {
	state := "deleted"
	if r := s.Registration; r != nil {
		s.x.Title, state = cmp.Or(r.Hostname, r.Serial, s.ID), strings.ReplaceAll(string(r.State), "_", " ")
	}
	if n := len(s.History); n > 0 {
		p := s.History[n-1]
		state += fmt.Sprintf(" since %s (%s, by %s)", moment(p.Since), p.Event, p.By)
		if p.Reason != "" {
			state += ": " + p.Reason
		}
	}
	s.is("machine %s is %s", s.x.Title, state)
}

func (s *machineStory) registration() {
	r := s.Registration
	switch {
	case s.Tombstone != nil:
		s.tombstone()
		return
	case r == nil:
		s.is("it can register again like a new machine; a boot record that was decommissioned with it needs muster boot reactivate first")
		s.verb("history", "lists its previous states")
		return
	}
	if r.EnrollmentOutcome != nil {
		s.is("on approval: %s", r.EnrollmentOutcome.Reason)
	}
	switch r.State {
	case api.Pending:
		s.pending(r)
	case api.AwaitingSetup:
		s.awaiting(r)
	case api.SettingUp:
		s.settingUp(r)
	case api.Disabled:
		s.disabled(r)
	case api.Approved:
		s.approved(r)
	}
	if s.may(lifecycle.Lapse) {
		s.waits("it will be deleted at %s unless it is approved or seen again", moment(r.LastSeen.Add(lifecycle.UnapprovedDeadline)))
	}
}

func (s *machineStory) tombstone() {
	t := s.Tombstone
	s.is("it has a tombstone, so it cannot enroll and its old key is permanently revoked; expunged by %s at %s: %s", t.By, moment(t.At), t.Reason)
	if !s.may(lifecycle.Readmit) {
		s.waits("it can be readmitted only after its node is decommissioned, which is in progress")
	}
	s.verb("readmit", "removes the tombstone so that it can rejoin as a new node")
	if s.Registration != nil {
		s.verb("rm", "deletes its registration and keeps the tombstone")
	}
}

func (s *machineStory) pending(r *api.Registration) {
	if r.ClaimCodeExpires != nil {
		s.waits("waiting for an operator to approve its claim code, which expires at %s", moment(*r.ClaimCodeExpires))
		s.way("registration approve CODE", "approves it; the code is on its console")
	} else {
		s.waits("its claim code has expired; run muster-host register on the machine to get a new one")
	}
	s.verb("disable", "rejects it and excludes it from auto-approval")
	s.verb("rm", "deletes it")
}

func (s *machineStory) awaiting(r *api.Registration) {
	if r.LastSetupError != "" {
		s.verb("log", "shows the log of its last setup")
	}
	switch {
	case r.DisconnectReason != "":
		s.waits("setup cannot be approved until it reconnects to the boot bus: %s", r.DisconnectReason)
		s.way("boot explain "+s.ID, "shows what it will be served when it restarts")
	case r.SurveyedAt == nil:
		s.waits("setup cannot be approved until it has booted the enrollment image and its disks are surveyed")
		s.way("boot explain "+s.ID, "shows its boot progress")
	default:
		s.waits("waiting for an admin to approve its setup; nothing is written to its disks until then")
		s.verb("plan-setup", "previews the pool without changing anything")
		s.verb("approve-setup", "installs it, destroying the data on the planned disks")
	}
	s.verb("rm", "deletes it and decommissions its boot records")
}

func (s *machineStory) settingUp(r *api.Registration) {
	if r.BundleTaken {
		s.waits("a booter has fetched the setup and may be writing to its disks; it is approved once it proves that setup completed")
	} else {
		s.waits("waiting for its booter to fetch the setup; nothing has been sent to the machine yet")
	}
	if r.SetupDeadline != nil {
		s.waits("if setup is not complete by %s, the approval expires and a new one is needed", moment(*r.SetupDeadline))
	}
	s.verb("watch", "follows the setup")
	s.verb("cancel-setup", "cancels the approval; a running script is not stopped")
}

func (s *machineStory) disabled(r *api.Registration) {
	s.is("its key is revoked; run muster-host register on the machine to make it pending again")
	forgets := "deletes it, provided it has no placements or claims"
	if r.EnrollmentOutcome == nil || r.EnrollmentOutcome.NodeID == "" {
		s.way("token issue", "issues a token to enroll it again with muster-host enrol")
	} else {
		node := r.EnrollmentOutcome.NodeID
		forgets += "; this also removes its node and disks and leaves no tombstone, so expunge a stolen machine first"
		s.is("its node is %s", Held(r.State))
		s.way("token issue --as "+node, "issues a token to enroll it as the same node with muster-host enrol --again")
		s.way("node expunge "+node+" --reason REASON", "removes it permanently; its placements are marked lost and replaced")
	}
	s.verb("factory-reset", "resets it for a new setup, provided it has no placements or claims")
	s.verb("rm", forgets)
	if slices.ContainsFunc(s.State.Boots, func(b lifecycle.Boot) bool { return b.State == api.Enrolled && b.Bound == lifecycle.BoundHere }) {
		s.is("its boot records were kept, so it still boots its image over the network")
		s.way("boot decommission "+s.ID, "stops it from booting over the network")
	}
}

func (s *machineStory) approved(r *api.Registration) {
	if s.may(lifecycle.ExpireKey) && r.ApprovedAt != nil {
		s.waits("it has not fetched its key and will be disabled at %s unless it does", moment(r.ApprovedAt.Add(lifecycle.ClaimDeadline)))
	}
	s.way("explain node "+r.NodeID, "explains its node")
	s.verb("disable", "revokes its key immediately; its workloads keep running")
}

// describeEvidence adds the machine's identity anomalies and conflicts.
func (s *machineStory) evidence() {
	m := s.Evidence
	if m == nil {
		return
	}
	if m.Case != "" {
		s.is("identity case %s: %s", m.Case, m.Reason)
	}
	for _, verb := range m.Actions {
		if i, known := lifecycle.ByVerb(lifecycle.Machines, verb); known {
			s.way("machine "+verb+" "+m.ID, i.Doc)
		}
	}
	for _, id := range m.ConflictingMachines {
		s.is("another machine with matching evidence is on hold; see muster explain machine %s", id)
	}
}
