package machines_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

func TestApprovalCodeEnrollment(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		b := MachineNo(1)
		first := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest()))
		if first.State != api.Pending || len(first.ApprovalCode) != 7 || len(first.PollToken) != 32 || !first.ApprovalCodeExpires.Equal(StartTime.Add(time.Hour)) {
			t.Fatalf("%+v", first)
		}
		if rs := Must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{})); len(rs) != 0 {
			t.Fatalf("approval code enrollment must create no boot record, got %+v", rs)
		}
		// Registering again invalidates the earlier code and poll token.
		reply := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest()))
		_, err := s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: first.ApprovalCode})
		WantCode(t, err, api.CodeNotFound)
		_, err = s.Registration.PollRegistration(ctx, StartTime, Anonymous, first.PollToken)
		WantCode(t, err, api.CodeNotFound)
		if st := Must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, StartTime, Anonymous, reply.PollToken)); st.State != api.Pending || st.APIKey != "" {
			t.Fatalf("%+v", st)
		}
		_, err = s.At(StartTime.Add(time.Hour), Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
		WantCode(t, err, api.CodeNotFound) // expired, although the expiry loop has not run

		r := Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: strings.ToLower(strings.ReplaceAll(reply.ApprovalCode, "-", ""))}))
		if r.State != api.Approved || r.BoundKeyID == "" || r.NodeID == "" || r.Hostname != "node-1" {
			t.Fatalf("%+v", r)
		}
		_, err = s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
		WantCode(t, err, api.CodeConflict) // used

		st := Must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, StartTime, Anonymous, reply.PollToken))
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, st.APIKey, ""))
		if c.ServerUUID != b.UUID || c.KeyID != r.BoundKeyID {
			t.Fatalf("the key authenticates as %+v", c)
		}
		if st := Must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, StartTime, Anonymous, reply.PollToken)); st.APIKey != "" || !st.Delivered {
			t.Fatalf("second delivery: %+v", st)
		}
		// Recovery from a lost response: an operator disables the machine, and it
		// registers again as the same node.
		_, err = s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest())
		WantCode(t, err, api.CodeConflict)
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		_, err = s.CallerOf(ctx, StartTime, st.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		_, err = s.At(StartTime, c).Refresh(ctx, api.RefreshRequest{})
		WantCode(t, err, api.CodeUnauthenticated)
		reply = Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, b.RegisterRequest()))
		again := Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode}))
		if again.NodeID != r.NodeID || again.BoundKeyID == r.BoundKeyID {
			t.Fatalf("registered again as %+v", again)
		}
		if n := CountAuditEntries(t, s, store.RegistrationSubject(b.UUID), lifecycle.Disable); n != 1 {
			t.Errorf("%d disable events in the audit", n)
		}
		CheckStore(t, s)
	})
}

func TestInvalidRegistrationNamesField(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		head := Must[int64](t)(s.Head(t.Context()))
		pin := strings.Repeat("ab", 32)
		for name, c := range map[string]struct {
			change func(*api.RegisterRequest)
			field  string
		}{
			"nil UUID":          {func(q *api.RegisterRequest) { q.ServerUUID = "00000000-0000-0000-0000-000000000000" }, "server_uuid"},
			"other UUID":        {func(q *api.RegisterRequest) { q.ServerUUID = MachineNo(2).UUID }, "sysinfo.UUID"},
			"no sysinfo":        {func(q *api.RegisterRequest) { q.Sysinfo = nil }, "sysinfo"},
			"list for sysinfo":  {func(q *api.RegisterRequest) { q.Sysinfo = []byte(`[]`) }, "sysinfo"},
			"port without pin":  {func(q *api.RegisterRequest) { q.ConsolePort = 443 }, "console_listen_port"},
			"pin without port":  {func(q *api.RegisterRequest) { q.ConsolePin = pin }, "console_listen_port"},
			"short pin":         {func(q *api.RegisterRequest) { q.ConsolePort, q.ConsolePin = 443, "abcd" }, "console_tls_spki_sha256_hex"},
			"port out of range": {func(q *api.RegisterRequest) { q.ConsolePort, q.ConsolePin = 70000, pin }, "console_listen_port"},
		} {
			q := MachineNo(1).RegisterRequest()
			c.change(&q)
			_, err := s.Registration.SaveRegistration(t.Context(), StartTime, Anonymous, q)
			WantCode(t, err, api.CodeInvalid)
			if !strings.Contains(err.Error(), c.field+":") {
				t.Errorf("%s: %v does not name %s", name, err, c.field)
			}
		}
		_, err := api.All(t.Context(), s.Registrations, api.RegistrationFilter{Search: "\x00"})
		WantCode(t, err, api.CodeInvalid)
		_, err = api.All(t.Context(), s.Registrations, api.RegistrationFilter{Search: "\xff'\""})
		WantCode(t, err, api.CodeInvalid)
		if now := Must[int64](t)(s.Head(t.Context())); now != head {
			t.Error("a bad request changed something")
		}
	})
}

// An anonymous caller cannot overwrite a machine that is approved, being set up or
// awaiting setup.
func TestAnonymousRegistrationCannotOverwrite(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		AnnounceAndSurvey(t, s, b, StartTime)
		try := func(want api.RegistrationState) {
			t.Helper()
			before := DumpDB(t, RawDB(t, s))
			q := b.RegisterRequest()
			q.Hostname = "mine-now"
			_, err := s.Registration.SaveRegistration(ctx, StartTime, Anonymous, q)
			WantCode(t, err, api.CodeConflict)
			if st := StateOf(t, s, b.UUID); st != want {
				t.Fatalf("state %s", st)
			}
			if DumpDB(t, RawDB(t, s)) != before {
				t.Error("the rejected request changed the database")
			}
		}
		try(api.AwaitingSetup)
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		try(api.SettingUp)
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.CancelSetup))
		CompleteSetup(t, s, b, StartTime)
		try(api.Approved)
	})
}

func TestExpire(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, c, d := MachineNo(1), MachineNo(2), MachineNo(3)
		AnnounceAndSurvey(t, s, b, StartTime)
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		var k CapturedSecrets
		Must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: 1, Session: "s1"}, k.Seal))
		reply := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, c.RegisterRequest()))
		rescue, hour := api.RescueMode, 3600
		Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(ctx, d.MAC, api.BootChange{Mode: &rescue, RescueFor: &hour}))

		if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(api.SetupDeadline-time.Second))); done != (expiry.Expired{}) {
			t.Fatalf("too early: %+v", done)
		}
		if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(api.SetupDeadline))); done != (expiry.Expired{Setups: 1}) {
			t.Fatalf("%+v", done)
		}
		r := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
		if r.State != api.AwaitingSetup || r.LastSetupError != registration.SetupTimeoutReason || r.BoundKeyID != "" || r.AssignedImage != nil || r.DiskLayout != nil {
			t.Fatalf("%+v", r)
		}
		_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		// A report from the expired attempt is rejected.
		err = s.At(StartTime, BooterCaller).SetupComplete(ctx, b.UUID, api.SetupOutcome{Attempt: 1, Proof: k.Proof(b, 1)})
		WantCode(t, err, api.CodeConflict)

		if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(time.Hour))); done != (expiry.Expired{Codes: 1, Rescues: 1}) {
			t.Fatalf("%+v", done)
		}
		if rec := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, d.MAC)); rec.Mode != api.NormalMode || rec.RescueUntil != nil {
			t.Fatalf("%+v", rec)
		}
		_, err = s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
		WantCode(t, err, api.CodeNotFound)

		reply = Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, c.RegisterRequest()))
		Must[api.Registration](t)(s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode}))
		if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime.Add(time.Hour))); done != (expiry.Expired{Keys: 1}) {
			t.Fatalf("%+v", done)
		}
		if st := Must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, StartTime, Anonymous, reply.PollToken)); st.State != api.Disabled || st.APIKey != "" {
			t.Fatalf("%+v", st)
		}

		// A setup without a deadline is reverted at once.
		Must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, BuildApproval(t.Context(), s, b, StartTime)))
		ExecSQL(t, s, "UPDATE registrations SET setup_deadline = NULL WHERE state = 'setting_up'")
		if done := Must[expiry.Expired](t)(s.Expiry.Expire(ctx, StartTime)); done != (expiry.Expired{Setups: 1}) {
			t.Fatalf("%+v", done)
		}
		CheckStore(t, s)
	})
}
