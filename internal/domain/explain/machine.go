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

// A KnownMachine is everything that is known of a machine; nil is what it has not.
type KnownMachine struct {
	ID           string // its server UUID, or the id of a newcomer or of an import
	State        lifecycle.State
	Registration *api.Registration
	Tombstone    *api.Expunged
	History      []api.Period
	Evidence     *api.Machine
	Expected     *api.ExpectedMachine // and it has not come
}

// A machineStory is an explanation while it is written.
type machineStory struct {
	KnownMachine
	x api.Explanation
}

// Machine says why a machine is as it is, what happens if nobody acts and when,
// and what an operator can do.
func Machine(k KnownMachine) api.Explanation {
	s := &machineStory{k, api.Explanation{Kind: api.SubjectMachine, ID: k.ID, Title: k.ID}}
	switch {
	case k.Expected != nil:
		s.expected()
	case k.Evidence != nil && k.Evidence.State == api.MachineConflict:
		s.x.Title = cmp.Or(k.Evidence.Serial, k.ID)
		s.is("machine %s is in conflict with machine %s since %s: it has no registration, and nothing of the other one changes", s.x.Title, k.Evidence.Incumbent, moment(k.Evidence.FirstSeen))
		s.waits("it waits for an operator; unless it is heard again, it is forgotten at %s", moment(k.Evidence.LastSeen.Add(lifecycle.ConflictDeadline)))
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

// may asks the rows whether an event would be accepted once its time has come.
func (s *machineStory) may(e api.Event) bool {
	_, err := lifecycle.Apply(s.State, e, -1, lifecycle.Facts{Overdue: true})
	return err == nil
}

func (s *machineStory) expected() {
	e := s.Expected
	s.x.Title = inventory.ExpectedName(e.ExpectedRow)
	s.is("machine %s is expected: it was imported by %s at %s, and has not come", s.x.Title, e.ImportedBy, moment(e.ImportedAt))
	if e.Note != "" {
		s.is("%s", e.Note)
	}
	s.waits("a machine with %s is waited for without a deadline; it then needs an approval like any other", inventory.ExpectedEvidence(e.ExpectedRow))
	for _, mac := range e.MACs {
		s.way("boot explain "+mac, "says whether this card has asked to boot, and what it got")
	}
	s.way("machine unexpect "+e.ID, "takes the import back")
}

// since says what its state is, and what led to it.
func (s *machineStory) since() {
	state := "forgotten"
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
		s.is("it may come again like any new machine; a boot record that was decommissioned with it serves nothing before muster boot reactivate")
		s.verb("history", "lists what it was")
		return
	}
	if r.EnrollmentOutcome != nil {
		s.is("if it is let in, %s", r.EnrollmentOutcome.Reason)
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
		s.waits("unless it is approved or heard again, it is forgotten at %s", moment(r.LastSeen.Add(lifecycle.UnapprovedDeadline)))
	}
}

func (s *machineStory) tombstone() {
	t := s.Tombstone
	s.is("a tombstone keeps it out at every door, and its old key is dead for ever: it was expunged by %s at %s: %s", t.By, moment(t.At), t.Reason)
	if !s.may(lifecycle.Readmit) {
		s.waits("its node is about to be decommissioned; it cannot be readmitted before that")
	}
	s.verb("readmit", "lifts the tombstone: it may come again, as a new node")
	if s.Registration != nil {
		s.verb("rm", "forgets its registration; the tombstone stays")
	}
}

func (s *machineStory) pending(r *api.Registration) {
	if r.ClaimCodeExpires != nil {
		s.waits("it waits for an operator to approve the claim code that it shows, which is good until %s", moment(*r.ClaimCodeExpires))
		s.way("registration approve CODE", "lets it in; the code is on its console")
	} else {
		s.waits("its claim code has lapsed: muster-host register, on the machine, gets another")
	}
	s.verb("disable", "refuses it; no window lets it in afterwards")
	s.verb("rm", "forgets it")
}

func (s *machineStory) awaiting(r *api.Registration) {
	if r.LastSetupError != "" {
		s.verb("log", "shows how its last setup ended")
	}
	switch {
	case r.DisconnectReason != "":
		s.waits("no setup can be approved until it is back on the boot bus: %s", r.DisconnectReason)
		s.way("boot explain "+s.ID, "says what it gets when it is restarted")
	case r.SurveyedAt == nil:
		s.waits("no setup can be approved until it has booted the enrollment image, and its disks were surveyed")
		s.way("boot explain "+s.ID, "says how far its boot is")
	default:
		s.waits("it waits for an admin to approve its setup; until then nothing is written to its disks")
		s.verb("plan-setup", "shows the pool that would be built, and changes nothing")
		s.verb("approve-setup", "installs it, and destroys what is on the planned disks")
	}
	s.verb("rm", "forgets it, and decommissions its boot records")
}

func (s *machineStory) settingUp(r *api.Registration) {
	if r.BundleTaken {
		s.waits("a booter has taken its setup, and its disks may be written to; it is approved once it proves that the setup is done")
	} else {
		s.waits("it waits for its booter to take the setup; nothing was sent to it yet")
	}
	if r.SetupDeadline != nil {
		s.waits("unless it is done by %s, the approval is void and it awaits another", moment(*r.SetupDeadline))
	}
	s.verb("watch", "follows the setup")
	s.verb("cancel-setup", "takes the approval back; a script that runs is not stopped")
}

func (s *machineStory) disabled(r *api.Registration) {
	s.is("its key is dead; muster-host register, on the machine, makes it pending again")
	forgets := "forgets it, unless it still holds something"
	if r.EnrollmentOutcome == nil || r.EnrollmentOutcome.NodeID == "" {
		s.way("token issue", "lets it in again, by muster-host enrol")
	} else {
		node := r.EnrollmentOutcome.NodeID
		forgets += "; its node and disks end with it, and nothing keeps it out: expunge a stolen one first"
		s.is("its node is %s", Held(r.State))
		s.way("token issue --as "+node, "lets it in again as that node, by muster-host enrol --again")
		s.way("node expunge "+node+" --reason WHY", "gives it up for good: what is placed there is lost, and replaced")
	}
	s.verb("factory-reset", "sends it back to its first boot, unless it still holds something")
	s.verb("rm", forgets)
	if slices.ContainsFunc(s.State.Boots, func(b lifecycle.Boot) bool { return b.State == api.Enrolled && b.Bound == lifecycle.BoundHere }) {
		s.is("its boot records were kept: it still boots its image over the network")
		s.way("boot decommission "+s.ID, "ends its boots over the network")
	}
}

func (s *machineStory) approved(r *api.Registration) {
	if s.may(lifecycle.ExpireKey) && r.ApprovedAt != nil {
		s.waits("it has not fetched its key; unless it does by %s, it is disabled", moment(r.ApprovedAt.Add(lifecycle.ClaimDeadline)))
	}
	s.way("explain node "+r.NodeID, "says what it does in the fleet")
	s.verb("disable", "ends its key at once; what runs there is left running")
}

// evidence says what is odd about who it is.
func (s *machineStory) evidence() {
	m := s.Evidence
	if m == nil {
		return
	}
	if m.Case != "" {
		s.is("its case is %s: %s", m.Case, m.Reason)
	}
	for _, verb := range m.Actions {
		if i, known := lifecycle.ByVerb(lifecycle.Machines, verb); known {
			s.way("machine "+verb+" "+m.ID, i.Doc)
		}
	}
	for _, id := range m.ConflictingMachines {
		s.is("another machine has some of its evidence, and waits: muster explain machine %s", id)
	}
}
