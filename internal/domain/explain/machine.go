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
type MachineInput struct {
	ID           string // server UUID, or the ID of a machine that has an identity conflict or has not appeared yet
	State        lifecycle.State
	Registration *api.Registration
	Tombstone    *api.Expunged
	History      []api.Period
	Evidence     *api.Machine         // the hardware identifiers by which muster recognizes the machine
	Expected     *api.ExpectedMachine // set if the machine is expected and has not appeared
	Fitness      Fitness
	Power        api.MachinePower
}

// A machineExplainer builds the explanation of a machine.
type machineExplainer struct {
	MachineInput
	result api.Explanation
}

// Machine explains a machine's state, its deadlines, and the actions available to an
// operator.
func Machine(in MachineInput) api.Explanation {
	s := &machineExplainer{in, api.Explanation{Kind: api.SubjectMachine, ID: in.ID, Title: in.ID}}
	switch {
	case in.Expected != nil:
		s.describeExpected()
	case in.Evidence != nil && in.Evidence.State == api.MachineConflict:
		s.result.Title = cmp.Or(in.Evidence.Serial, in.ID)
		s.addStatus("machine %s has been in conflict with machine %s since %s: "+
			"it has no registration, and the other machine is unaffected",
			s.result.Title, in.Evidence.Incumbent, formatTime(in.Evidence.FirstSeen))
		s.addWait("waiting for an operator; it will be deleted at %s unless it is seen again",
			formatTime(in.Evidence.LastSeen.Add(lifecycle.ConflictDeadline)))
	default:
		s.describeState()
		in.Fitness.describe(&s.result)
		s.describeRegistration()
	}
	s.describeEvidence()
	return s.result
}

// JoinNode merges the explanation of a machine into the explanation of its node n. It leaves out the
// lines and suggestions that the node's explanation already covers.
func JoinNode(ofNode, ofMachine api.Explanation, n api.Node) api.Explanation {
	status, actions := ofMachine.Status, ofMachine.SuggestedActions
	if n.State != api.NodeDecommissioned && n.Held == "" && n.Policy != api.PolicyExpunged {
		// The node is an active member of the fleet. Drop the machine's first status line, which only says
		// that it is approved, and the suggestion to disable the machine, which is of no use here.
		status = status[min(1, len(status)):]
		disable := "muster machine disable " + ofMachine.ID
		actions = slices.DeleteFunc(actions, func(s api.SuggestedAction) bool { return s.Command == disable })
	}
	status = slices.DeleteFunc(status, func(line string) bool {
		return line == nodeIsHeld(n.Held) || slices.Contains(ofNode.Status, line)
	})
	actions = slices.DeleteFunc(actions, func(s api.SuggestedAction) bool {
		return slices.Contains(ofNode.SuggestedActions, s)
	})
	ofNode.Status = append(ofNode.Status, status...)
	ofNode.Waits = append(ofNode.Waits, ofMachine.Waits...)
	ofNode.SuggestedActions = append(ofNode.SuggestedActions, actions...)
	return ofNode
}

func nodeIsHeld(s api.RegistrationState) string { return "its node is " + Held(s) }

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }

func (s *machineExplainer) addStatus(format string, args ...any) {
	s.result.Status = append(s.result.Status, fmt.Sprintf(format, args...))
}

func (s *machineExplainer) addWait(format string, args ...any) {
	s.result.Waits = append(s.result.Waits, api.PlanLine{Text: fmt.Sprintf(format, args...)})
}

func (s *machineExplainer) suggest(command, effect string) {
	s.result.SuggestedActions = append(s.result.SuggestedActions, api.SuggestedAction{Command: "muster " + command, Effect: effect})
}

func (s *machineExplainer) suggestVerb(verb, effect string) {
	s.suggest("machine "+verb+" "+s.ID, effect)
}

// allows reports whether the machine's lifecycle would accept event e, assuming that any deadline has passed.
func (s *machineExplainer) allows(e api.Event) bool {
	_, err := lifecycle.Apply(s.State, e, -1, lifecycle.Facts{Overdue: true})
	return err == nil
}

func (s *machineExplainer) describeExpected() {
	e := s.Expected
	s.result.Title = inventory.ExpectedName(e.ExpectedRow)
	s.addStatus("machine %s is expected: imported by %s at %s, not seen yet", s.result.Title, e.ImportedBy, formatTime(e.ImportedAt))
	if e.Note != "" {
		s.addStatus("%s", e.Note)
	}
	s.addWait("waiting, with no deadline, for a machine with %s; it will need approval like any other",
		inventory.ExpectedEvidence(e.ExpectedRow))
	for _, mac := range e.MACs {
		s.suggest("boot explain "+mac, "shows this NIC's boot requests and their answers")
	}
	s.suggest("machine forget --imported "+e.ID, "removes the expected machine")
}

// describeState adds the machine's state and the event that led to it.
func (s *machineExplainer) describeState() {
	state := "deleted"
	if r := s.Registration; r != nil {
		s.result.Title, state = cmp.Or(r.Hostname, r.Serial, s.ID), strings.ReplaceAll(string(r.State), "_", " ")
	}
	if n := len(s.History); n > 0 {
		p := s.History[n-1]
		state += fmt.Sprintf(" since %s (%s, by %s)", formatTime(p.Since), p.Event, p.By)
		if p.Reason != "" {
			state += ": " + p.Reason
		}
	}
	s.addStatus("machine %s is %s", s.result.Title, state)
}

// describeRegistration adds what the machine's registration waits for, and what an operator can do in its state.
func (s *machineExplainer) describeRegistration() {
	r := s.Registration
	switch {
	case s.Tombstone != nil:
		s.describeTombstone()
		return
	case r == nil:
		s.addStatus("it can register again like a new machine; " +
			"a boot record that was decommissioned with it needs muster boot enable first")
		s.suggestVerb("history", "lists its previous states")
		return
	}
	if r.EnrollmentOutcome != nil {
		s.addStatus("on approval: %s", r.EnrollmentOutcome.Reason)
	}
	s.describeKept()
	switch r.State {
	case api.Pending:
		s.describePending(r)
	case api.AwaitingSetup:
		s.describeAwaitingSetup(r)
	case api.SettingUp:
		s.describeSettingUp(r)
	case api.Disabled:
		s.describeDisabled(r)
	case api.Approved:
		s.describeApproved(r)
	}
	if s.allows(lifecycle.ExpireRegistration) {
		s.addWait("it will be deleted at %s unless it is approved or seen again",
			formatTime(r.LastSeen.Add(lifecycle.UnapprovedDeadline)))
	}
}

func (s *machineExplainer) describeTombstone() {
	t := s.Tombstone
	s.addStatus("it has a tombstone, so it cannot enroll and its old key is permanently revoked; expunged by %s at %s: %s",
		t.By, formatTime(t.At), t.Reason)
	if !s.allows(lifecycle.Readmit) {
		s.addWait("it can be readmitted only after its node is decommissioned, which is in progress")
	}
	s.suggestVerb("readmit", "removes the tombstone so that it can rejoin as a new node")
	if s.Registration != nil {
		s.suggest("machine forget "+s.ID, "deletes its registration and keeps the tombstone")
	}
}

func (s *machineExplainer) describePending(r *api.Registration) {
	if r.ApprovalCodeExpires != nil {
		s.addWait("waiting for an operator to approve its approval code, which expires at %s", formatTime(*r.ApprovalCodeExpires))
		s.suggest("machine approve --code CODE", "approves it; the code is on its screen")
	} else {
		s.addWait("its approval code has expired; run muster-host register on the machine to get a new one")
	}
	s.suggestVerb("disable", "rejects it and excludes it from auto-approval")
	s.suggest("machine forget "+s.ID, "deletes it")
}

func (s *machineExplainer) describeAwaitingSetup(r *api.Registration) {
	if r.LastSetupError != "" {
		s.suggest("machine logs --setup "+s.ID, "shows the log of its last setup")
	}
	approve := "approve"
	if s.hadNode() {
		approve += " --rebuild"
	}
	switch {
	case r.DisconnectReason != "" && s.hadNode():
		s.describeRestart()
	case r.DisconnectReason != "":
		s.addWait("setup cannot be approved until it reconnects to the boot bus: %s", r.DisconnectReason)
		s.suggest("boot explain "+s.ID, "shows what it will be served when it restarts")
	case r.SurveyError != "":
		s.addWait("setup cannot be approved, because its disk survey failed: %s", r.SurveyError)
		s.suggest("boot explain "+s.ID, "shows the next steps")
	case r.SurveyedAt == nil:
		s.addWait("setup cannot be approved until it has booted the enrollment image and its disks are surveyed")
		s.suggest("boot explain "+s.ID, "shows its boot progress")
	default:
		s.addWait("waiting for an admin to approve its setup; nothing is written to its disks until then")
		if hold := s.Fitness.Hold(); hold != "" {
			s.addWait("%s", hold)
		}
		s.suggestVerb(approve+" --dry-run", "previews the pool without changing anything")
		s.suggestVerb(approve, "installs it, destroying the data on the planned disks")
	}
	if !s.hadNode() {
		s.suggest("machine forget "+s.ID, "deletes it and decommissions its boot records")
	}
}

func (s *machineExplainer) describeSettingUp(r *api.Registration) {
	cancelEffect := "cancels the approval, and leaves the disks unchanged"
	switch {
	case r.SetupPermit != lifecycle.NoPermit:
		s.addWait("its setup has begun and may be writing to its disks; it is approved once it proves that setup completed")
		cancelEffect = "cancels the approval, but " + UnstoppableSetup(*r)
	case r.BundleTaken:
		s.addWait("waiting for the machine to check its disks and ask for permission to write; nothing has been written yet")
	default:
		s.addWait("waiting for its booter to fetch the setup; nothing has been sent to the machine yet")
	}
	if r.SetupDeadline != nil {
		s.addWait("if setup is not complete by %s, the approval expires and a new one is needed", formatTime(*r.SetupDeadline))
	}
	s.suggest("machine logs --setup --follow "+s.ID, "follows the setup")
	s.suggestVerb("cancel-setup", cancelEffect)
}

func (s *machineExplainer) describeDisabled(r *api.Registration) {
	s.addStatus("its key is revoked; run muster-host register on the machine to make it pending again")
	deleteEffect := "deletes it, provided it has no placements or claims"
	if r.EnrollmentOutcome == nil || r.EnrollmentOutcome.NodeID == "" {
		s.suggest("auth token issue", "issues a token to enroll it again with muster-host enroll")
	} else {
		node := r.EnrollmentOutcome.NodeID
		deleteEffect += "; this also removes its node and disks and leaves no tombstone, so expunge a stolen machine first"
		s.addStatus("%s", nodeIsHeld(r.State))
		s.suggest("auth token issue --as "+node, "issues a token to enroll it as the same node with muster-host enroll --again")
		s.suggest("machine expunge "+node+" --reason REASON", "removes it permanently; its placements are marked lost and replaced")
	}
	s.suggestVerb("factory-reset", "resets it for a new setup, provided it has no placements or claims")
	s.suggest("machine forget "+s.ID, deleteEffect)
	isEnrolledHere := func(b lifecycle.Boot) bool { return b.State == api.Enrolled && b.Bound == lifecycle.BoundHere }
	if slices.ContainsFunc(s.State.Boots, isEnrolledHere) {
		s.addStatus("its boot records were kept, so it still boots its image over the network")
		s.suggest("boot disable "+s.ID, "stops it from booting over the network")
	}
}

func (s *machineExplainer) describeApproved(r *api.Registration) {
	if s.allows(lifecycle.ExpireKey) && r.ApprovedAt != nil {
		s.addWait("it has not fetched its key and will be disabled at %s unless it does",
			formatTime(r.ApprovedAt.Add(lifecycle.CodeDeadline)))
	}
	s.suggestVerb("disable", "revokes its key immediately; its workloads keep running")
}

// describeEvidence adds the conflicts and anomalies in the machine's hardware identity
// (UUID, serial number, NICs, disks).
func (s *machineExplainer) describeEvidence() {
	m := s.Evidence
	if m == nil {
		return
	}
	if m.Case != "" {
		s.addStatus("identity case %s: %s", m.Case, m.Reason)
	}
	for _, verb := range m.Actions {
		if i, known := lifecycle.ByVerb(lifecycle.Machines, verb); known {
			s.suggest(lifecycle.Command(lifecycle.Machines, verb)+" "+m.ID, i.Doc)
		}
	}
	for _, id := range m.ConflictingMachines {
		s.addStatus("another machine with matching evidence is on hold; see muster machine explain %s", id)
	}
}
