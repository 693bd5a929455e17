package machines_test

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A machine with a live machine's NIC or UUID is held as a conflict, and an anonymous
// caller cannot change the live machine.
func TestEnrollmentDetectsConflicts(t *testing.T) {
	for _, method := range []string{"code", "window", "token"} {
		t.Run(method, func(t *testing.T) {
			ForEachEngine(t, func(t *testing.T, s *Fixture) { testEnrollmentConflicts(t, s, method) })
		})
	}
}

func testEnrollmentConflicts(t *testing.T, s *Fixture, method string) {
	ctx := t.Context()
	SetUpSite(t, s)
	in, waits := MachineNo(1), MachineNo(2)
	SetUpNode(t, s, in, StartTime)
	AnnounceAndSurvey(t, s, waits, StartTime)
	if method == "window" {
		openWindow(t, s, api.AutoApproveWindow, slots(5))
	}
	before := map[string]api.Registration{}
	for _, b := range []Machine{in, waits} {
		before[b.UUID] = Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
	}
	twin := MachineNo(10) // same UUID, different hardware
	twin.UUID = in.UUID
	mirrored := MachineNo(11) // same UUID in the other byte order, different hardware
	mirrored.UUID = api.SwapUUID(in.UUID)
	nic := MachineNo(12) // a live machine's NIC
	nic.MAC = in.MAC
	twinOfWaiting := MachineNo(13)
	twinOfWaiting.UUID = waits.UUID
	for name, c := range map[string]struct {
		b    Machine
		of   string
		verb string
	}{
		"same UUID":                        {twin, in.UUID, "separate"},
		"the other byte order":             {mirrored, in.UUID, "separate"},
		"a live machine's NIC":             {nic, in.UUID, "move-nic"},
		"UUID of a machine awaiting setup": {twinOfWaiting, waits.UUID, "separate"},
	} {
		err := TryEnroll(t, s, method, c.b)
		if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), c.verb) || !strings.Contains(err.Error(), "muster machine ls") {
			t.Errorf("%s: %v", name, err)
		}
		found := false
		for _, m := range Must[[]api.Machine](t)(api.All(ctx, s.Registration.Machines, api.MachineFilter{State: api.MachineConflict})) {
			found = found || m.BootMAC == c.b.MAC && m.Incumbent == c.of && m.ServerUUID == ""
		}
		if !found {
			t.Errorf("%s: no conflict was recorded", name)
		}
	}
	shared := MachineNo(14)
	shared.UUID = "03000200-0400-0500-0006-000700080009"
	if err := TryEnroll(t, s, method, shared); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "--uuid") {
		t.Errorf("a default UUID: %v", err)
	}
	// The same machine with its UUID in the other byte order is not a conflict.
	itself := in
	itself.UUID = api.SwapUUID(in.UUID)
	if err := TryEnroll(t, s, method, itself); !api.IsCode(err, api.CodeConflict) || strings.Contains(err.Error(), "machine ls") {
		t.Errorf("the live machine itself: %v", err)
	}
	for uuid, prev := range before {
		now := Must[api.Registration](t)(s.Registration.Registration(ctx, uuid))
		if diff := cmp.Diff(prev, now); diff != "" {
			t.Errorf("an anonymous caller changed machine %s:\n%s", uuid, diff)
		}
	}
	if method == "window" {
		if w := Must[api.Window](t)(s.At(StartTime, api.SystemCaller).Window(ctx, api.AutoApproveWindow)); w.Used != 0 {
			t.Errorf("%d slots were used", w.Used)
		}
	}
	CheckStore(t, s)
	// Resolving the conflict admits the machine.
	for _, m := range Must[[]api.Machine](t)(api.All(ctx, s.Registration.Machines, api.MachineFilter{State: api.MachineConflict})) {
		if m.BootMAC == nic.MAC && m.Incumbent == in.UUID && m.Serial == nic.Serial {
			Must[api.Machine](t)(s.At(StartTime, Ada).TransitionMachine(ctx, m.ID, lifecycle.MoveNIC))
			if err := TryEnroll(t, s, method, nic); err != nil {
				t.Errorf("after move-nic: %v", err)
			}
		}
	}
	CheckStore(t, s)
}

// No enrollment method admits an expunged machine, whatever its earlier state, until an
// operator readmits it.
func TestExpungedMachineCannotEnroll(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		in, again := MachineNo(1), MachineNo(2)
		SetUpNode(t, s, in, StartTime)
		// This machine was disabled, and is registering again as its old node.
		SetUpNode(t, s, again, StartTime)
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, again.UUID, lifecycle.Disable))
		shown := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, again.RegisterRequest()))
		openWindow(t, s, api.AutoApproveWindow, nil)
		openWindow(t, s, api.EnrollmentWindow, nil)
		named, namedSecret := map[string]api.IssuedEnrollmentToken{}, map[string][]byte{}
		for _, b := range []Machine{in, again} {
			_, m := LoadMachine(t, s, b.UUID)
			named[b.UUID], namedSecret[b.UUID] = IssueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: m.Node.ID})
			Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: b.UUID, Reason: "gone"}))
		}
		_, err := s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: shown.ApprovalCode})
		WantCode(t, err, api.CodeNotFound)
		for _, when := range []string{"expunged", "decommissioned", "deleted"} {
			for _, b := range []Machine{in, again} {
				prev, _ := LoadMachine(t, s, b.UUID)
				for _, c := range []Machine{b, {UUID: api.SwapUUID(b.UUID), MAC: b.MAC, Serial: b.Serial}} {
					for name, f := range map[string]func() error{
						"code, window": func() error {
							_, err := s.Registration.SaveRegistration(ctx, StartTime, Anonymous, c.RegisterRequest())
							return err
						},
						"token": func() error { return TryEnroll(t, s, "token", c) },
						"its own token": func() error {
							_, err := s.Registration.RedeemToken(ctx, StartTime, Anonymous, c.EnrollRequest(named[b.UUID], namedSecret[b.UUID], 1))
							return err
						},
						"announce": func() error {
							_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, c.Announcement("s9"))
							return err
						},
					} {
						if err := f(); !api.IsCode(err, api.CodeConflict) {
							t.Errorf("%s, by %s: %v", when, name, err)
						}
					}
				}
				if now, _ := LoadMachine(t, s, b.UUID); !now.Equal(prev) {
					t.Errorf("%s: state changed to %+v from %+v", when, now, prev)
				}
				switch when {
				case "decommissioned":
					Must[struct{}](t)(struct{}{}, s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID))
				}
			}
			s.MustExpire(t, StartTime)
			CheckStore(t, s)
		}
		for _, b := range []Machine{in, again} {
			Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Readmit))
			if r := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest())); r.State != api.Approved { // approved by the window, like a new machine
				t.Errorf("readmitted: %+v", r)
			}
		}
		CheckStore(t, s)
	})
}

// A listing predicts the same enrollment outcome as each registration's detail.
func TestListPredictsEnrollmentOutcome(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		back, expunged := MachineNo(1), MachineNo(2)
		for _, b := range []Machine{back, expunged, MachineNo(3)} {
			SetUpNode(t, s, b, StartTime)
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, back.UUID, lifecycle.Disable))
		_, m := LoadMachine(t, s, expunged.UUID)
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: expunged.UUID, Reason: "gone"}))
		Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, MachineNo(4).RegisterRequest()))
		AnnounceAndSurvey(t, s, MachineNo(5), StartTime)
		want := map[string]string{back.UUID: "same_node", expunged.UUID: "refused_expunged", MachineNo(3).UUID: "", MachineNo(4).UUID: "new_node", MachineNo(5).UUID: "new_node"}
		for _, r := range Must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{})) {
			one := Must[api.Registration](t)(s.Registration.Registration(ctx, r.ServerUUID)).EnrollmentOutcome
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
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		used, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime.Add(time.Minute), Anonymous, MachineNo(1).EnrollRequest(used, secret, 1)))
		IssueToken(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 3600})
		back, _ := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		Must[struct{}](t)(struct{}{}, s.At(StartTime, Ada).RevokeEnrollmentToken(ctx, back.ID))
		IssueToken(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 30 * 24 * 3600})
		openWindow(t, s, api.AutoApproveWindow, nil) // two hours
		s.MustExpire(t, StartTime.Add(3*time.Hour))
		var tokens, windows int
		for _, c := range []struct {
			at             time.Duration
			tokens, window int
		}{
			{store.EndedRetention - time.Second, 4, 1}, {store.EndedRetention, 3, 1}, {store.EndedRetention + time.Minute, 2, 1}, {store.EndedRetention + time.Hour, 1, 1}, {store.EndedRetention + 2*time.Hour, 1, 0}, {2*store.EndedRetention - time.Second, 1, 0}, {2 * store.EndedRetention, 0, 0},
		} {
			done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(c.at)))
			if tokens, windows = tokens+done.PurgedTokens, windows+done.PurgedWindows; tokens != 4-c.tokens || windows != 1-c.window {
				t.Errorf("after %s: counted %d purged tokens and %d purged windows", c.at, tokens, windows)
			}
			kept := 0
			if Must[api.Window](t)(s.At(StartTime.Add(c.at), api.SystemCaller).Window(ctx, api.AutoApproveWindow)).Ended != "" {
				kept = 1
			}
			if n := len(listTokens(t, s, StartTime.Add(c.at))); n != c.tokens || kept != c.window {
				t.Errorf("after %s: %d tokens, %d windows, want %d and %d", c.at, n, kept, c.tokens, c.window)
			}
		}
		if n := CountAuditEntries(t, s, registration.TokenSubject(back.ID), "revoke_token"); n != 1 {
			t.Errorf("%d audit entries for a purged token, want 1", n)
		}
		CheckStore(t, s)
	})
}
