package fleet

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// tryEnroll tries to enroll a machine by token, or otherwise by registering.
func tryEnroll(t testing.TB, s *Fleet, method string, b testMachine) error {
	t.Helper()
	if method == "token" {
		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		_, err := s.Registration.RedeemToken(t.Context(), startTime, anonymous, b.enrollRequest(tok, secret, 1))
		return err
	}
	_, err := s.Registration.SaveRegistration(t.Context(), startTime, anonymous, b.registerRequest())
	return err
}

// A machine with a live machine's NIC or UUID is held as a conflict, and an anonymous
// caller cannot change the live machine.
func TestEnrollmentDetectsConflicts(t *testing.T) {
	for _, method := range []string{"claim", "window", "token"} {
		t.Run(method, func(t *testing.T) {
			forEachEngine(t, func(t *testing.T, s *Fleet) { testEnrollmentConflicts(t, s, method) })
		})
	}
}

func testEnrollmentConflicts(t *testing.T, s *Fleet, method string) {
	ctx := t.Context()
	setUpSite(t, s)
	in, waits := machineNo(1), machineNo(2)
	setUpNode(t, s, in, startTime)
	announceAndSurvey(t, s, waits, startTime)
	if method == "window" {
		openWindow(t, s, api.AutoApproveWindow, slots(5))
	}
	before := map[string]api.Registration{}
	for _, b := range []testMachine{in, waits} {
		before[b.uuid] = must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid))
	}
	twin := machineNo(10) // same UUID, different hardware
	twin.uuid = in.uuid
	mirrored := machineNo(11) // same UUID in the other byte order, different hardware
	mirrored.uuid = api.SwapUUID(in.uuid)
	nic := machineNo(12) // a live machine's NIC
	nic.mac = in.mac
	twinOfWaiting := machineNo(13)
	twinOfWaiting.uuid = waits.uuid
	for name, c := range map[string]struct {
		b    testMachine
		of   string
		verb string
	}{
		"same UUID":                        {twin, in.uuid, "separate"},
		"the other byte order":             {mirrored, in.uuid, "separate"},
		"a live machine's NIC":             {nic, in.uuid, "move-nic"},
		"UUID of a machine awaiting setup": {twinOfWaiting, waits.uuid, "separate"},
	} {
		err := tryEnroll(t, s, method, c.b)
		if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), c.verb) || !strings.Contains(err.Error(), "muster machine ls") {
			t.Errorf("%s: %v", name, err)
		}
		found := false
		for _, m := range must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{State: api.MachineConflict})) {
			found = found || m.BootMAC == c.b.mac && m.Incumbent == c.of && m.ServerUUID == ""
		}
		if !found {
			t.Errorf("%s: no conflict was recorded", name)
		}
	}
	shared := machineNo(14)
	shared.uuid = "03000200-0400-0500-0006-000700080009"
	if err := tryEnroll(t, s, method, shared); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "--uuid") {
		t.Errorf("a default UUID: %v", err)
	}
	// The same machine with its UUID in the other byte order is not a conflict.
	itself := in
	itself.uuid = api.SwapUUID(in.uuid)
	if err := tryEnroll(t, s, method, itself); !api.IsCode(err, api.CodeConflict) || strings.Contains(err.Error(), "machine ls") {
		t.Errorf("the live machine itself: %v", err)
	}
	for uuid, prev := range before {
		now := must[api.Registration](t)(s.Registration.Registration(ctx, uuid))
		if diff := cmp.Diff(prev, now); diff != "" {
			t.Errorf("an anonymous caller changed machine %s:\n%s", uuid, diff)
		}
	}
	if method == "window" {
		if w := must[api.Window](t)(s.At(startTime, api.SystemCaller).Window(ctx, api.AutoApproveWindow)); w.Used != 0 {
			t.Errorf("%d slots were used", w.Used)
		}
	}
	checkStore(t, s)
	// Resolving the conflict admits the machine.
	for _, m := range must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{State: api.MachineConflict})) {
		if m.BootMAC == nic.mac && m.Incumbent == in.uuid && m.Serial == nic.serial {
			must[api.Machine](t)(s.At(startTime, ada).TransitionMachine(ctx, m.ID, lifecycle.MoveNIC))
			if err := tryEnroll(t, s, method, nic); err != nil {
				t.Errorf("after move-nic: %v", err)
			}
		}
	}
	checkStore(t, s)
}

// No enrollment method admits an expunged machine, whatever its earlier state, until an
// operator readmits it.
func TestExpungedMachineCannotEnroll(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		in, again := machineNo(1), machineNo(2)
		setUpNode(t, s, in, startTime)
		// This machine was disabled, and is registering again as its old node.
		setUpNode(t, s, again, startTime)
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, again.uuid, lifecycle.Disable))
		shown := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, again.registerRequest()))
		openWindow(t, s, api.AutoApproveWindow, nil)
		openWindow(t, s, api.EnrollmentWindow, nil)
		named, namedSecret := map[string]api.IssuedEnrollmentToken{}, map[string][]byte{}
		for _, b := range []testMachine{in, again} {
			_, m := loadMachine(t, s, b.uuid)
			named[b.uuid], namedSecret[b.uuid] = issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: m.Node.ID})
			must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: b.uuid, Reason: "gone"}))
		}
		_, err := s.Registration.ApproveCode(ctx, startTime, ada, shown.ClaimCode)
		wantCode(t, err, api.CodeNotFound)
		for _, when := range []string{"expunged", "decommissioned", "deleted"} {
			for _, b := range []testMachine{in, again} {
				prev, _ := loadMachine(t, s, b.uuid)
				for _, c := range []testMachine{b, {uuid: api.SwapUUID(b.uuid), mac: b.mac, serial: b.serial}} {
					for name, f := range map[string]func() error{
						"claim, window": func() error {
							_, err := s.Registration.SaveRegistration(ctx, startTime, anonymous, c.registerRequest())
							return err
						},
						"token": func() error { return tryEnroll(t, s, "token", c) },
						"its own token": func() error {
							_, err := s.Registration.RedeemToken(ctx, startTime, anonymous, c.enrollRequest(named[b.uuid], namedSecret[b.uuid], 1))
							return err
						},
						"announce": func() error {
							_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, c.announcement("s9"))
							return err
						},
					} {
						if err := f(); !api.IsCode(err, api.CodeConflict) {
							t.Errorf("%s, by %s: %v", when, name, err)
						}
					}
				}
				if now, _ := loadMachine(t, s, b.uuid); !now.Equal(prev) {
					t.Errorf("%s: state changed to %+v from %+v", when, now, prev)
				}
				switch when {
				case "decommissioned":
					must[struct{}](t)(struct{}{}, s.At(startTime, ada).DeleteRegistration(ctx, b.uuid))
				}
			}
			s.mustExpire(t, startTime)
			checkStore(t, s)
		}
		for _, b := range []testMachine{in, again} {
			must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Readmit))
			if r := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest())); r.State != api.Approved { // approved by the window, like a new machine
				t.Errorf("readmitted: %+v", r)
			}
		}
		checkStore(t, s)
	})
}

// A listing predicts the same enrollment outcome as each registration's detail.
func TestListPredictsEnrollmentOutcome(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		back, expunged := machineNo(1), machineNo(2)
		for _, b := range []testMachine{back, expunged, machineNo(3)} {
			setUpNode(t, s, b, startTime)
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, back.uuid, lifecycle.Disable))
		_, m := loadMachine(t, s, expunged.uuid)
		must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: expunged.uuid, Reason: "gone"}))
		must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, machineNo(4).registerRequest()))
		announceAndSurvey(t, s, machineNo(5), startTime)
		want := map[string]string{back.uuid: "same_node", expunged.uuid: "refused_expunged", machineNo(3).uuid: "", machineNo(4).uuid: "new_node", machineNo(5).uuid: "new_node"}
		for _, r := range must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{})) {
			one := must[api.Registration](t)(s.Registration.Registration(ctx, r.ServerUUID)).EnrollmentOutcome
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
func TestEndedTokensAndWindowsArePurged(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		used, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime.Add(time.Minute), anonymous, machineNo(1).enrollRequest(used, secret, 1)))
		issueToken(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 3600})
		back, _ := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		must[struct{}](t)(struct{}{}, s.At(startTime, ada).RevokeEnrollmentToken(ctx, back.ID))
		issueToken(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 30 * 24 * 3600})
		openWindow(t, s, api.AutoApproveWindow, nil) // two hours
		s.mustExpire(t, startTime.Add(3*time.Hour))
		var tokens, windows int
		for _, c := range []struct {
			at             time.Duration
			tokens, window int
		}{
			{store.EndedRetention - time.Second, 4, 1}, {store.EndedRetention, 3, 1}, {store.EndedRetention + time.Minute, 2, 1}, {store.EndedRetention + time.Hour, 1, 1}, {store.EndedRetention + 2*time.Hour, 1, 0}, {2*store.EndedRetention - time.Second, 1, 0}, {2 * store.EndedRetention, 0, 0},
		} {
			done := must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(c.at)))
			if tokens, windows = tokens+done.PurgedTokens, windows+done.PurgedWindows; tokens != 4-c.tokens || windows != 1-c.window {
				t.Errorf("after %s: counted %d purged tokens and %d purged windows", c.at, tokens, windows)
			}
			kept := 0
			if must[api.Window](t)(s.At(startTime.Add(c.at), api.SystemCaller).Window(ctx, api.AutoApproveWindow)).Ended != "" {
				kept = 1
			}
			if n := len(listTokens(t, s, startTime.Add(c.at))); n != c.tokens || kept != c.window {
				t.Errorf("after %s: %d tokens, %d windows, want %d and %d", c.at, n, kept, c.tokens, c.window)
			}
		}
		if n := countAuditEntries(t, s, registration.TokenSubject(back.ID), "revoke_token"); n != 1 {
			t.Errorf("%d audit entries for a purged token, want 1", n)
		}
		checkStore(t, s)
	})
}
