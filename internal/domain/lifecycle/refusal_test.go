package lifecycle

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api"
)

// TestRefusals checks the message, status and alternatives of refused events.
func TestRefusals(t *testing.T) {
	without := func(change func(*Facts)) Facts {
		f := allFacts
		change(&f)
		return f
	}
	for _, c := range []struct {
		name   string
		s      State
		e      api.Event
		m      int
		f      Facts
		status int
		says   string
		state  string
		verbs  string
	}{
		{"a live machine is deleted",
			State{Registration: api.Approved, Credential: Live, NodePolicy: api.PolicyInService, NodeState: api.NodeInService}, Delete, -1, allFacts,
			409, "cannot delete M: the registration is approved", "approved", "disable factory-reset"},
		{"an approval is replayed",
			State{Registration: api.SettingUp, Credential: Reserved, Bundle: BundleReady}, ApproveSetup, -1, allFacts,
			409, "cannot approve-setup M: the registration is setting_up", "setting_up", "cancel-setup"},
		{"the machine disconnected and its disks changed",
			State{Registration: api.AwaitingSetup}, ApproveSetup, -1, without(func(f *Facts) { f.SessionAlive, f.PlanSeen = false, false }),
			409, "cannot approve-setup M: the machine is no longer connected to the boot bus; the machine has rebooted or its disks have changed since the plan was reviewed; plan again", "awaiting_setup", "delete"},
		{"a machine that holds placements is deleted",
			State{Registration: api.Disabled, NodePolicy: api.PolicyInService, NodeState: api.NodeInService}, Delete, -1, without(func(f *Facts) { f.NothingPlaced = false }),
			409, "cannot delete M: " + nothingPlaced.Else, "disabled", ""},
		{"a wrong serial",
			State{Registration: api.AwaitingSetup}, ApproveSetup, -1, without(func(f *Facts) { f.Confirmed = false }),
			400, "the request is not valid; confirm: does not match the machine's serial number", "", ""},
		{"a bundle for an old attempt",
			State{Registration: api.SettingUp, Credential: Reserved, Bundle: BundleReady}, Take, -1, without(func(f *Facts) { f.Attempt = false }),
			409, "cannot take M: the setup attempt does not match the approval", "setting_up", ""},
		{"a bundle twice",
			State{Registration: api.SettingUp, Credential: Live, Bundle: BundleTaken}, Take, -1, allFacts,
			409, "cannot take M: the setup's credential bundle has already been fetched", "setting_up", ""},
		{"a refresh before the bundle was taken",
			State{Registration: api.SettingUp, Credential: Reserved, Bundle: BundleReady}, Refresh, -1, allFacts,
			409, "cannot refresh M: the setup's credential bundle has not been fetched", "setting_up", ""},
		{"an anonymous caller registers as an active machine",
			State{Registration: api.Approved, Credential: Live}, Register, -1, allFacts,
			409, "cannot register M: the registration is approved", "approved", ""},
		{"an expunged machine registers",
			State{Registration: api.Disabled, Tombstone: Tombstoned}, Register, -1, allFacts,
			409, "cannot register M: it was expunged; an operator must readmit it first", "disabled", ""},
		{"quiesce a node that left",
			State{NodePolicy: api.PolicyGracefulRemove, NodeState: api.NodeDecommissioned}, Quiesce, -1, allFacts,
			409, "cannot drain M: it is permanently decommissioned; its machine can rejoin only as a new node (muster auth token issue)", "decommissioned", ""},
		{"resume a node that left",
			State{NodePolicy: api.PolicyGracefulRemove, NodeState: api.NodeDecommissioned}, Resume, -1, allFacts,
			409, "cannot resume M: it is permanently decommissioned; its machine can rejoin only as a new node (muster auth token issue)", "decommissioned", ""},
		{"quiesce a node that is being removed",
			State{NodePolicy: api.PolicyGracefulRemove, NodeState: api.NodeInService}, Quiesce, -1, allFacts,
			409, "cannot drain M: it is in service with policy graceful_remove", "in_service", "resume expunge"},
		{"keeping a decommissioned disk",
			State{Disks: []Disk{{Policy: api.DiskPolicyExpunged, State: api.DiskDecommissioned}}}, KeepDisk, 0, allFacts,
			409, "cannot keep M: it is permanently decommissioned; if it is still attached, adopt it as a new disk (muster disk adopt)", "decommissioned", ""},
		{"keeping an expunged disk that is still in use",
			State{Disks: []Disk{{Policy: api.DiskPolicyExpunged, State: api.DiskInService}}}, KeepDisk, 0, allFacts,
			409, "cannot keep M: it is in service with policy expunged", "in_service", ""},
		{"a full network",
			State{Boots: []Boot{{State: api.Discovered}}}, Admit, 0, without(func(f *Facts) { f.AddressFree = false }),
			409, "cannot admit M: its network has no free address left", "discovered", ""},
		{"enrolling a decommissioned record",
			State{Boots: []Boot{{State: api.BootDecommissioned}}}, Enroll, 0, allFacts,
			409, "cannot enroll M: the boot record is decommissioned", "decommissioned", "set reactivate"},
		{"taking an enrolled record's image away",
			State{Boots: []Boot{{State: api.Enrolled, Bound: BoundHere, Address: AddressReserved, Assigned: Assigned}}}, Unpin, 0, allFacts,
			409, "cannot set M: an enrolled record needs an image; set another one or decommission the record", "assigned", "set decommission"},
	} {
		_, err := Apply(c.s, c.e, c.m, c.f)
		var r *Refusal
		if !errors.As(err, &r) {
			t.Errorf("%s: %v, not a refusal", c.name, err)
			continue
		}
		r.Subject = "M"
		p := r.Problem()
		if p.Status != c.status || p.State != c.state || strings.Join(p.Allowed, " ") != c.verbs {
			t.Errorf("%s: %d %q allowed %q, want %d %q %q", c.name, p.Status, p.State, p.Allowed, c.status, c.state, c.verbs)
		}
		p.Allowed = nil
		if p.Error() != c.says {
			t.Errorf("%s: got\n%s, want\n%s", c.name, p.Error(), c.says)
		}
	}
}

// An unknown event or member is an error, not a Refusal.
func TestUnknownEventOrMember(t *testing.T) {
	for _, c := range []struct {
		e api.Event
		m int
	}{{"explode", -1}, {Sight, -1}, {Sight, 1}, {Disable, 0}, {AdoptDisk, 0}} {
		_, err := Apply(State{Boots: []Boot{{}}}, c.e, c.m, allFacts)
		var r *Refusal
		if err == nil || errors.As(err, &r) {
			t.Errorf("%s %d: %v", c.e, c.m, err)
		}
	}
	if _, ok := Lookup("explode"); ok {
		t.Error("explode exists")
	}
	if i, ok := ByVerb(Registrations, "cancel-setup"); !ok || i.Event != CancelSetup {
		t.Error("cancel-setup:", i)
	}
	if _, ok := ByVerb(BootRecords, ""); ok {
		t.Error("ByVerb matched the empty verb")
	}
}
