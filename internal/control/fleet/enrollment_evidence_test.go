package fleet

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// knock tries to enroll a machine by token, or otherwise by registering.
func knock(t testing.TB, s *Fleet, door string, b box) error {
	t.Helper()
	if door == "token" {
		tok, secret := issue(t, s, api.IssueEnrollmentTokenRequest{})
		_, err := s.Enrol(t.Context(), start, nobody, b.enrolment(tok, secret, 1))
		return err
	}
	_, err := s.Register(t.Context(), start, nobody, b.request())
	return err
}

// A machine with a live machine's NIC or UUID is held as a conflict, and an anonymous
// caller cannot change the live machine.
func TestEvidenceAtTheDoors(t *testing.T) {
	for _, door := range []string{"claim", "window", "token"} {
		t.Run(door, func(t *testing.T) {
			engines(t, func(t *testing.T, s *Fleet) { judgesAtTheDoor(t, s, door) })
		})
	}
}

func judgesAtTheDoor(t *testing.T, s *Fleet, door string) {
	ctx := t.Context()
	site(t, s)
	in, waits := boxNo(1), boxNo(2)
	member(t, s, in, start)
	awaiting(t, s, waits, start)
	if door == "window" {
		openWindow(t, s, api.AutoApproveWindow, slots(5))
	}
	before := map[string]api.Registration{}
	for _, b := range []box{in, waits} {
		before[b.uuid] = must[api.Registration](t)(s.Registration(ctx, b.uuid))
	}
	twin := boxNo(10) // same UUID, different hardware
	twin.uuid = in.uuid
	mirrored := boxNo(11) // same UUID in the other byte order, different hardware
	mirrored.uuid = api.SwapUUID(in.uuid)
	card := boxNo(12) // a live machine's NIC
	card.mac = in.mac
	twinOfWaiting := boxNo(13)
	twinOfWaiting.uuid = waits.uuid
	for what, c := range map[string]struct {
		b    box
		of   string
		verb string
	}{
		"same UUID":                        {twin, in.uuid, "separate"},
		"the other byte order":             {mirrored, in.uuid, "separate"},
		"a live machine's NIC":             {card, in.uuid, "move-nic"},
		"UUID of a machine awaiting setup": {twinOfWaiting, waits.uuid, "separate"},
	} {
		err := knock(t, s, door, c.b)
		if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), c.verb) || !strings.Contains(err.Error(), "muster machine ls") {
			t.Errorf("%s: %v", what, err)
		}
		found := false
		for _, m := range must[[]api.Machine](t)(s.Machines(ctx, api.MachineFilter{State: api.MachineConflict})) {
			found = found || m.BootMAC == c.b.mac && m.Incumbent == c.of && m.ServerUUID == ""
		}
		if !found {
			t.Errorf("%s: no conflict was recorded", what)
		}
	}
	shared := boxNo(14)
	shared.uuid = "03000200-0400-0500-0006-000700080009"
	if err := knock(t, s, door, shared); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "--uuid") {
		t.Errorf("a default UUID: %v", err)
	}
	// The same machine with its UUID in the other byte order is not a conflict.
	itself := in
	itself.uuid = api.SwapUUID(in.uuid)
	if err := knock(t, s, door, itself); !api.IsCode(err, api.CodeConflict) || strings.Contains(err.Error(), "machine ls") {
		t.Errorf("the live machine itself: %v", err)
	}
	for uuid, was := range before {
		now := must[api.Registration](t)(s.Registration(ctx, uuid))
		if diff := cmp.Diff(was, now); diff != "" {
			t.Errorf("an anonymous caller changed machine %s:\n%s", uuid, diff)
		}
	}
	if door == "window" {
		if w := must[api.Window](t)(s.Window(ctx, start, api.AutoApproveWindow)); w.Used != 0 {
			t.Errorf("%d slots were used", w.Used)
		}
	}
	healthy(t, s)
	// Resolving the conflict admits the machine.
	for _, m := range must[[]api.Machine](t)(s.Machines(ctx, api.MachineFilter{State: api.MachineConflict})) {
		if m.BootMAC == card.mac && m.Incumbent == in.uuid && m.Serial == card.serial {
			must[api.Machine](t)(s.RaiseMachine(ctx, start, ada, m.ID, lifecycle.MoveNIC))
			if err := knock(t, s, door, card); err != nil {
				t.Errorf("after move-nic: %v", err)
			}
		}
	}
	healthy(t, s)
}

// No enrollment method admits an expunged machine, whatever its earlier state, until an
// operator readmits it.
func TestNoDoorRearmsAnExpungedMachine(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		in, again := boxNo(1), boxNo(2)
		member(t, s, in, start)
		// This machine was disabled, and is registering again as its old node.
		member(t, s, again, start)
		must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, again.uuid, lifecycle.Disable))
		shown := must[api.RegisterReply](t)(s.Register(ctx, start, nobody, again.request()))
		openWindow(t, s, api.AutoApproveWindow, nil)
		openWindow(t, s, api.EnrollmentWindow, nil)
		named, namedSecret := map[string]api.IssuedEnrollmentToken{}, map[string][]byte{}
		for _, b := range []box{in, again} {
			_, m := lookAt(t, s, b.uuid)
			named[b.uuid], namedSecret[b.uuid] = issue(t, s, api.IssueEnrollmentTokenRequest{AsNode: m.Node.ID})
			must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, m.Node.ID, api.ExpungeRequest{Confirm: b.uuid, Reason: "gone"}))
		}
		_, err := s.ApproveCode(ctx, start, ada, shown.ClaimCode)
		wantCode(t, err, api.CodeNotFound)
		for _, when := range []string{"expunged", "decommissioned", "deleted"} {
			for _, b := range []box{in, again} {
				was, _ := lookAt(t, s, b.uuid)
				for _, c := range []box{b, {uuid: api.SwapUUID(b.uuid), mac: b.mac, serial: b.serial}} {
					for what, f := range map[string]func() error{
						"claim, window": func() error { _, err := s.Register(ctx, start, nobody, c.request()); return err },
						"token":         func() error { return knock(t, s, "token", c) },
						"its own token": func() error {
							_, err := s.Enrol(ctx, start, nobody, c.enrolment(named[b.uuid], namedSecret[b.uuid], 1))
							return err
						},
						"announce": func() error { _, err := s.Announce(ctx, start, booterCaller, c.announcement("s9")); return err },
					} {
						if err := f(); !api.IsCode(err, api.CodeConflict) {
							t.Errorf("%s, by %s: %v", when, what, err)
						}
					}
				}
				if now, _ := lookAt(t, s, b.uuid); !now.Equal(was) {
					t.Errorf("%s: state changed to %+v from %+v", when, now, was)
				}
				switch when {
				case "decommissioned":
					must[struct{}](t)(struct{}{}, s.DeleteRegistration(ctx, start, ada, b.uuid))
				}
			}
			s.mustTick(t, start)
			healthy(t, s)
		}
		for _, b := range []box{in, again} {
			must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, b.uuid, lifecycle.Readmit))
			if r := must[api.RegisterReply](t)(s.Register(ctx, start, nobody, b.request())); r.State != api.Approved { // approved by the window, like a new machine
				t.Errorf("readmitted: %+v", r)
			}
		}
		healthy(t, s)
	})
}

// A listing predicts the same enrollment outcome as each registration's detail.
func TestListsSayWhatComes(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		back, buried := boxNo(1), boxNo(2)
		for _, b := range []box{back, buried, boxNo(3)} {
			member(t, s, b, start)
		}
		must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, back.uuid, lifecycle.Disable))
		_, m := lookAt(t, s, buried.uuid)
		must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, m.Node.ID, api.ExpungeRequest{Confirm: buried.uuid, Reason: "gone"}))
		must[api.RegisterReply](t)(s.Register(ctx, start, nobody, boxNo(4).request()))
		awaiting(t, s, boxNo(5), start)
		want := map[string]string{back.uuid: "same_node", buried.uuid: "refused_expunged", boxNo(3).uuid: "", boxNo(4).uuid: "new_node", boxNo(5).uuid: "new_node"}
		for _, r := range must[[]api.Registration](t)(s.Registrations(ctx, api.RegistrationFilter{})) {
			one := must[api.Registration](t)(s.Registration(ctx, r.ServerUUID)).EnrollmentOutcome
			if diff := cmp.Diff(one, r.EnrollmentOutcome); diff != "" {
				t.Errorf("%s (-shown +listed):\n%s", r.ServerUUID, diff)
			}
			if w := want[r.ServerUUID]; w != "" && (r.EnrollmentOutcome == nil || r.EnrollmentOutcome.Outcome != w) || w == "" && r.EnrollmentOutcome != nil {
				t.Errorf("%s, %s: %+v, want %q", r.ServerUUID, r.State, r.EnrollmentOutcome, w)
			}
		}
	})
}

// Ended tokens and windows are purged after a month; active ones are kept.
func TestDoorsAreForgotten(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		used, secret := issue(t, s, api.IssueEnrollmentTokenRequest{})
		must[api.EnrollReply](t)(s.Enrol(ctx, start.Add(time.Minute), nobody, boxNo(1).enrolment(used, secret, 1)))
		issue(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 3600})
		back, _ := issue(t, s, api.IssueEnrollmentTokenRequest{})
		must[struct{}](t)(struct{}{}, s.RevokeEnrolmentToken(ctx, start, ada, back.ID))
		issue(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 30 * 24 * 3600})
		openWindow(t, s, api.AutoApproveWindow, nil) // two hours
		s.mustTick(t, start.Add(3*time.Hour))
		for _, c := range []struct {
			at             time.Duration
			tokens, window int
		}{
			{store.EndedRetention - time.Second, 4, 1}, {store.EndedRetention, 3, 1}, {store.EndedRetention + time.Minute, 2, 1}, {store.EndedRetention + time.Hour, 1, 1}, {store.EndedRetention + 2*time.Hour, 1, 0}, {2*store.EndedRetention - time.Second, 1, 0}, {2 * store.EndedRetention, 0, 0},
		} {
			s.mustTick(t, start.Add(c.at))
			kept := 0
			if must[api.Window](t)(s.Window(ctx, start.Add(c.at), api.AutoApproveWindow)).Ended != "" {
				kept = 1
			}
			if n := len(must[[]api.EnrollmentToken](t)(s.EnrolmentTokens(ctx, start.Add(c.at)))); n != c.tokens || kept != c.window {
				t.Errorf("after %s: %d tokens, %d windows, want %d and %d", c.at, n, kept, c.tokens, c.window)
			}
		}
		if n := entries(t, s, registration.TokenSubject(back.ID), "revoke_token"); n != 1 {
			t.Errorf("%d audit entries for a purged token, want 1", n)
		}
		healthy(t, s)
	})
}
