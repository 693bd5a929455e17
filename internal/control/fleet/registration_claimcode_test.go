package fleet

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

func (b testMachine) registerRequest() api.RegisterRequest {
	return api.RegisterRequest{ServerUUID: b.uuid, Hostname: "node-1", Sysinfo: b.sysinfo()}
}

func TestClaimCodeEnrollment(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		b := machineNo(1)
		first := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest()))
		if first.State != api.Pending || len(first.ClaimCode) != 7 || len(first.PollToken) != 32 || !first.ClaimCodeExpires.Equal(startTime.Add(time.Hour)) {
			t.Fatalf("%+v", first)
		}
		if rs := must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{})); len(rs) != 0 {
			t.Fatalf("claim code enrollment must create no boot record, got %+v", rs)
		}
		// Registering again invalidates the earlier code and poll token.
		reply := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest()))
		_, err := s.Registration.ApproveCode(ctx, startTime, ada, first.ClaimCode)
		wantCode(t, err, api.CodeNotFound)
		_, err = s.Registration.PollRegistration(ctx, startTime, anonymous, first.PollToken)
		wantCode(t, err, api.CodeNotFound)
		if st := must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, startTime, anonymous, reply.PollToken)); st.State != api.Pending || st.APIKey != "" {
			t.Fatalf("%+v", st)
		}
		_, err = s.Registration.ApproveCode(ctx, startTime.Add(time.Hour), ada, reply.ClaimCode)
		wantCode(t, err, api.CodeNotFound) // expired, although the expiry loop has not run

		r := must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, strings.ToLower(strings.ReplaceAll(reply.ClaimCode, "-", ""))))
		if r.State != api.Approved || r.BoundKeyID == "" || r.NodeID == "" || r.Hostname != "node-1" {
			t.Fatalf("%+v", r)
		}
		_, err = s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode)
		wantCode(t, err, api.CodeConflict) // used

		st := must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, startTime, anonymous, reply.PollToken))
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, st.APIKey, ""))
		if c.ServerUUID != b.uuid || c.KeyID != r.BoundKeyID {
			t.Fatalf("the key authenticates as %+v", c)
		}
		if st := must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, startTime, anonymous, reply.PollToken)); st.APIKey != "" || !st.Delivered {
			t.Fatalf("second delivery: %+v", st)
		}
		// Recovery from a lost response: an operator disables the machine, and it
		// registers again as the same node.
		_, err = s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest())
		wantCode(t, err, api.CodeConflict)
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
		_, err = s.Auth.VerifySecret(ctx, startTime, st.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.At(startTime, c).Refresh(ctx, api.RefreshRequest{})
		wantCode(t, err, api.CodeUnauthenticated)
		reply = must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, b.registerRequest()))
		again := must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode))
		if again.NodeID != r.NodeID || again.BoundKeyID == r.BoundKeyID {
			t.Fatalf("registered again as %+v", again)
		}
		if n := countAuditEntries(t, s, store.RegistrationSubject(b.uuid), lifecycle.Disable); n != 1 {
			t.Errorf("%d disable events in the audit", n)
		}
		checkStore(t, s)
	})
}

func TestInvalidRegistrationNamesField(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		head := must[int64](t)(s.Head(t.Context()))
		pin := strings.Repeat("ab", 32)
		for name, c := range map[string]struct {
			change func(*api.RegisterRequest)
			field  string
		}{
			"nil UUID":          {func(q *api.RegisterRequest) { q.ServerUUID = "00000000-0000-0000-0000-000000000000" }, "server_uuid"},
			"other UUID":        {func(q *api.RegisterRequest) { q.ServerUUID = machineNo(2).uuid }, "sysinfo.UUID"},
			"no sysinfo":        {func(q *api.RegisterRequest) { q.Sysinfo = nil }, "sysinfo"},
			"list for sysinfo":  {func(q *api.RegisterRequest) { q.Sysinfo = []byte(`[]`) }, "sysinfo"},
			"port without pin":  {func(q *api.RegisterRequest) { q.ConsolePort = 443 }, "console_listen_port"},
			"pin without port":  {func(q *api.RegisterRequest) { q.ConsolePin = pin }, "console_listen_port"},
			"short pin":         {func(q *api.RegisterRequest) { q.ConsolePort, q.ConsolePin = 443, "abcd" }, "console_tls_spki_sha256_hex"},
			"port out of range": {func(q *api.RegisterRequest) { q.ConsolePort, q.ConsolePin = 70000, pin }, "console_listen_port"},
		} {
			q := machineNo(1).registerRequest()
			c.change(&q)
			_, err := s.Registration.SaveRegistration(t.Context(), startTime, anonymous, q)
			wantCode(t, err, api.CodeInvalid)
			if !strings.Contains(err.Error(), c.field+":") {
				t.Errorf("%s: %v does not name %s", name, err, c.field)
			}
		}
		_, err := api.All(t.Context(), s.Registrations, api.RegistrationFilter{Search: "\x00"})
		wantCode(t, err, api.CodeInvalid)
		_, err = api.All(t.Context(), s.Registrations, api.RegistrationFilter{Search: "\xff'\""})
		wantCode(t, err, api.CodeInvalid)
		if now := must[int64](t)(s.Head(t.Context())); now != head {
			t.Error("a bad request changed something")
		}
	})
}

// An anonymous caller cannot overwrite a machine that is approved, being set up or
// awaiting setup.
func TestAnonymousRegistrationCannotOverwrite(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		announceAndSurvey(t, s, b, startTime)
		try := func(want api.RegistrationState) {
			t.Helper()
			before := dumpDB(t, rawDB(t, s))
			q := b.registerRequest()
			q.Hostname = "mine-now"
			_, err := s.Registration.SaveRegistration(ctx, startTime, anonymous, q)
			wantCode(t, err, api.CodeConflict)
			if st := stateOf(t, s, b.uuid); st != want {
				t.Fatalf("state %s", st)
			}
			if dumpDB(t, rawDB(t, s)) != before {
				t.Error("the rejected request changed the database")
			}
		}
		try(api.AwaitingSetup)
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		try(api.SettingUp)
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.CancelSetup))
		completeSetup(t, s, b, startTime)
		try(api.Approved)
	})
}

func TestExpire(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, c, d := machineNo(1), machineNo(2), machineNo(3)
		announceAndSurvey(t, s, b, startTime)
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		var k capturedSecrets
		must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, startTime, booterCaller, b.uuid, api.TakeRequest{Epoch: 1, Session: "s1"}, k.seal))
		reply := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, c.registerRequest()))
		rescue, hour := api.RescueMode, 3600
		must[api.BootRecord](t)(s.At(startTime, ada).SetBootRecord(ctx, d.mac, api.BootChange{Mode: &rescue, RescueFor: &hour}))

		if done := must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(api.SetupDeadline-time.Second))); done != (expiry.Expired{}) {
			t.Fatalf("too early: %+v", done)
		}
		if done := must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(api.SetupDeadline))); done != (expiry.Expired{Setups: 1}) {
			t.Fatalf("%+v", done)
		}
		r := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid))
		if r.State != api.AwaitingSetup || r.LastSetupError != registration.SetupTimeoutReason || r.BoundKeyID != "" || r.AssignedImage != nil || r.DiskLayout != nil {
			t.Fatalf("%+v", r)
		}
		_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		// A report from the expired attempt is rejected.
		err = s.At(startTime, booterCaller).SetupComplete(ctx, b.uuid, api.SetupOutcome{Epoch: 1, Proof: k.proof(b, 1)})
		wantCode(t, err, api.CodeConflict)

		if done := must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(time.Hour))); done != (expiry.Expired{Codes: 1, Rescues: 1}) {
			t.Fatalf("%+v", done)
		}
		if rec := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, d.mac)); rec.Mode != api.NormalMode || rec.RescueUntil != nil {
			t.Fatalf("%+v", rec)
		}
		_, err = s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode)
		wantCode(t, err, api.CodeNotFound)

		reply = must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, c.registerRequest()))
		must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode))
		if done := must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime.Add(time.Hour))); done != (expiry.Expired{Keys: 1}) {
			t.Fatalf("%+v", done)
		}
		if st := must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, startTime, anonymous, reply.PollToken)); st.State != api.Disabled || st.APIKey != "" {
			t.Fatalf("%+v", st)
		}

		// A setup without a deadline is reverted at once.
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		execSQL(t, s, "UPDATE registrations SET setup_deadline = NULL WHERE state = 'setting_up'")
		if done := must[expiry.Expired](t)(s.Expiry.Expire(ctx, startTime)); done != (expiry.Expired{Setups: 1}) {
			t.Fatalf("%+v", done)
		}
		checkStore(t, s)
	})
}
