package control_test

import (
	"context"
	"encoding/json"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
)

const claimUUID = "4c4c4544-0042-4a10-8054-00000000c1a1"

func (p *testServer) register() (api.RegisterReply, error) {
	return p.anonymous.Register(p.Context(), api.RegisterRequest{ServerUUID: claimUUID, Hostname: "box",
		Sysinfo: json.RawMessage(`{"UUID":"` + claimUUID + `","Serial Number":"CL-1"}`)})
}

func (p *testServer) mustRegister() api.RegisterReply {
	p.Helper()
	r, err := p.register()
	p.ok(err)
	if r.State != api.Pending || len(r.ClaimCode) != 7 || len(r.PollToken) != 32 || r.ClaimCodeExpires == nil {
		p.Fatalf("registered: %+v", r)
	}
	p.addSecrets(r.PollToken, r.ClaimCode)
	return r
}

func (p *testServer) poll(token string) api.RegisterStatus {
	p.Helper()
	return must(p, func(ctx context.Context) (api.RegisterStatus, error) {
		return p.anonymous.RegisterStatus(ctx, token, 0)
	})
}

// TestClaimCodeEnrollment enrolls a running machine by claim code, disables it and
// enrolls it again.
func TestClaimCodeEnrollment(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.withViewer()
		reply := p.mustRegister()
		if s := p.poll(reply.PollToken); s.State != api.Pending || s.APIKey != "" {
			p.Fatalf("polled: %+v", s)
		}
		if r := p.registration(claimUUID); r.Serial != "CL-1" || r.EnrollmentMethod != api.EnrollByClaimCode || r.ClaimCodeExpires == nil {
			p.Errorf("registration: %+v", r)
		}

		// Wrong codes fail. Approval needs an administrator or a full key.
		_, err := p.admin.ApproveCode(ctx, "ZZZ-ZZZ")
		p.wantProblem(err, api.CodeNotFound)
		_, err = p.viewer.ApproveCode(ctx, reply.ClaimCode)
		p.wantProblem(err, api.CodeForbidden)
		for _, bad := range []string{"", "short", "ILO-UUU", "ABCDEFG", "'; --"} {
			_, err := p.admin.ApproveCode(ctx, bad)
			p.wantProblem(err, api.CodeInvalid)
		}
		r := must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.ApproveCode(ctx, strings.ToLower(strings.Replace(reply.ClaimCode, "-", " ", 1)))
		})
		if r.State != api.Approved || r.NodeID == "" {
			p.Fatalf("approved: %+v", r)
		}
		_, err = p.admin.ApproveCode(ctx, reply.ClaimCode) // single use
		p.wantProblem(err, api.CodeConflict)

		// The key is delivered once.
		s := p.poll(reply.PollToken)
		if s.State != api.Approved || !strings.HasPrefix(s.APIKey, "mus_") {
			p.Fatalf("delivery: %+v", s)
		}
		p.addSecrets(s.APIKey)
		if again := p.poll(reply.PollToken); again.APIKey != "" || !again.Delivered {
			p.Errorf("delivered twice: %+v", again)
		}
		host := p.anonymous.WithToken(s.APIKey)
		_, err = host.Refresh(ctx, api.RefreshRequest{Hostname: "box-2"})
		p.ok(err)
		if r := p.registration(claimUUID); r.Hostname != "box" || r.Pending(api.SourceHostname) != "box-2" {
			p.Errorf("hostname %q, warnings %v", r.Hostname, r.Warnings)
		}

		// Another machine cannot take over a live registration.
		_, err = p.register()
		p.wantProblem(err, api.CodeConflict)

		// Recovery from a lost reply: once disabled, the machine registers again and
		// its old key is invalid.
		node := r.NodeID
		must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.TransitionRegistration(ctx, claimUUID, "disable")
		})
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.wantProblem(err, api.CodeUnauthenticated)
		second := p.mustRegister()
		if _, err := p.anonymous.RegisterStatus(ctx, reply.PollToken, 0); err == nil {
			p.Error("the old poll token still works")
		}
		must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.ApproveCode(ctx, second.ClaimCode)
		})
		s = p.poll(second.PollToken)
		p.addSecrets(s.APIKey)
		_, err = p.anonymous.WithToken(s.APIKey).Heartbeat(ctx, api.Heartbeat{})
		p.ok(err)
		if r := p.registration(claimUUID); r.NodeID != node {
			p.Errorf("a disabled machine returned as node %s, want %s", r.NodeID, node)
		}
		if rs := must(p, func(ctx context.Context) ([]api.BootRecord, error) {
			return api.All(ctx, p.admin.BootRecords, api.BootFilter{})
		}); len(rs) != 0 {
			p.Errorf("claim code enrollment created boot records: %+v", rs)
		}
		p.checkNoLeaks()
	})
}

// A claim code expires after an hour, and the machine can register again.
func TestClaimCodeExpires(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		reply := p.mustRegister()
		p.advance(time.Hour + time.Second)
		p.login()
		_, err := p.admin.ApproveCode(p.Context(), reply.ClaimCode)
		if err == nil {
			p.Fatal("an expired code was approved")
		}
		p.ok(p.c.Expiry.Tick(p.Context()))
		again := p.mustRegister()
		must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.ApproveCode(ctx, again.ClaimCode)
		})
	})
}

// A key that is not fetched expires after an hour, and the machine can register again.
func TestUnfetchedKeyExpires(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		reply := p.mustRegister()
		must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.ApproveCode(ctx, reply.ClaimCode)
		})
		p.advance(time.Hour + time.Second)
		p.ok(p.c.Expiry.Tick(p.Context()))
		if s, err := p.anonymous.RegisterStatus(p.Context(), reply.PollToken, 0); err == nil && s.APIKey != "" {
			p.Errorf("key was delivered after it expired: %+v", s.State)
		}
		p.mustRegister()
	})
}

// An approval wakes the machine's long poll.
func TestApprovalWakesPoll(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		reply := p.mustRegister()
		var s api.RegisterStatus
		var err error
		var wg sync.WaitGroup
		wg.Go(func() { s, err = p.anonymous.RegisterStatus(p.Context(), reply.PollToken, time.Minute) })
		must(p, func(ctx context.Context) (api.Registration, error) {
			return p.admin.ApproveCode(ctx, reply.ClaimCode)
		})
		wg.Wait()
		p.ok(err)
		if s.APIKey == "" {
			p.Errorf("poll returned %+v", s)
		}
	})
}

// Wrong claim codes are limited per address.
func TestClaimCodeGuessingIsLimited(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		reply := p.mustRegister()
		var err error
		for range 11 {
			if _, err = p.admin.ApproveCode(p.Context(), "AAA-AAA"); api.IsCode(err, api.CodeTooMany) {
				break
			}
		}
		if problem := p.wantProblem(err, api.CodeTooMany); problem.RetryAfter <= 0 {
			p.Errorf("%+v", problem)
		}
		_, err = p.admin.ApproveCode(p.Context(), reply.ClaimCode)
		p.wantProblem(err, api.CodeTooMany) // the right code too, or guessing could continue
	})
}

// Exactly one concurrent approval succeeds, and none gets an internal error.
func TestConcurrentCodeApproval(t *testing.T) {
	forEachEngineAlone(t, func(p *testServer) {
		reply := p.mustRegister()
		errs := make([]error, 50)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() {
				_, errs[i] = p.c.As(api.Caller{Operator: "ada", Role: api.Admin, Source: "192.0.2.1"}).ApproveCode(p.Context(), reply.ClaimCode)
			})
		}
		wg.Wait()
		won := 0
		for _, err := range errs {
			switch {
			case err == nil:
				won++
			case api.IsCode(err, api.CodeNotFound), api.IsCode(err, api.CodeConflict), api.IsCode(err, api.CodeTooMany):
			default:
				p.Errorf("%v", err)
			}
		}
		if won != 1 {
			p.Errorf("%d approvals succeeded, want 1", won)
		}
	})
}

// The console pin and port must be valid and given together.
func TestConsolePinComesWithPort(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		before := p.auditHead()
		for _, r := range []api.RegisterRequest{{ConsolePort: 443}, {ConsolePin: strings.Repeat("a", 64)}, {ConsolePort: 70000, ConsolePin: strings.Repeat("a", 64)}, {ConsolePort: 443, ConsolePin: "a"}} {
			r.ServerUUID, r.Hostname, r.Sysinfo = claimUUID, "box", json.RawMessage(`{"UUID":"`+claimUUID+`"}`)
			_, err := p.anonymous.Register(p.Context(), r)
			p.wantProblem(err, api.CodeInvalid)
		}
		if p.auditHead() != before {
			p.Error("a rejected registration changed state")
		}
	})
}

// login renews the admin's token after the clock was moved.
func (p *testServer) login() {
	p.Helper()
	tok := must(p, func(ctx context.Context) (api.Token, error) {
		return p.anonymous.Login(ctx, api.Login{Name: "admin", Password: p.secrets[0]})
	})
	p.addSecrets(tok.Token)
	p.admin = p.anonymous.WithToken(tok.Token)
}
