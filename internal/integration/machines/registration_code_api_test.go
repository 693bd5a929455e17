package machines_test

import (
	"context"
	"encoding/json"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// TestApprovalCodeEnrollmentOverHTTP enrolls a running machine by approval code, disables it and
// enrolls it again.
func TestApprovalCodeEnrollmentOverHTTP(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.WithViewer()
		reply := p.MustRegister()
		if s := p.Poll(reply.PollToken); s.State != api.Pending || s.APIKey != "" {
			p.Fatalf("polled: %+v", s)
		}
		if r := p.Registration(CodeUUID); r.Serial != "CL-1" || r.EnrollmentMethod != api.EnrollByApprovalCode || r.ApprovalCodeExpires == nil {
			p.Errorf("registration: %+v", r)
		}

		// Wrong codes fail. Approval needs an administrator or a full key.
		_, err := p.Admin.ApproveCode(ctx, api.CodeApproval{Code: "ZZZ-ZZZ"})
		p.WantProblem(err, api.CodeNotFound)
		_, err = p.Viewer.ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
		p.WantProblem(err, api.CodeForbidden)
		for _, bad := range []string{"", "short", "ILO-UUU", "ABCDEFG", "'; --"} {
			_, err := p.Admin.ApproveCode(ctx, api.CodeApproval{Code: bad})
			p.WantProblem(err, api.CodeInvalid)
		}
		r := MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.ApproveCode(ctx, api.CodeApproval{Code: strings.ToLower(strings.Replace(reply.ApprovalCode, "-", " ", 1))})
		})
		if r.State != api.Approved || r.NodeID == "" {
			p.Fatalf("approved: %+v", r)
		}
		_, err = p.Admin.ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode}) // single use
		p.WantProblem(err, api.CodeConflict)

		// The key is delivered once.
		s := p.Poll(reply.PollToken)
		if s.State != api.Approved || !strings.HasPrefix(s.APIKey, "mus_") {
			p.Fatalf("delivery: %+v", s)
		}
		p.AddSecrets(s.APIKey)
		if again := p.Poll(reply.PollToken); again.APIKey != "" || !again.Delivered {
			p.Errorf("delivered twice: %+v", again)
		}
		host := p.Anonymous.WithToken(s.APIKey)
		_, err = host.Refresh(ctx, api.RefreshRequest{Hostname: "box-2"})
		p.OK(err)
		if r := p.Registration(CodeUUID); r.Hostname != "box" || r.Pending(api.SourceHostname) != "box-2" {
			p.Errorf("hostname %q, warnings %v", r.Hostname, r.Warnings)
		}

		// Another machine cannot take over a live registration.
		_, err = p.Register()
		p.WantProblem(err, api.CodeConflict)

		// Recovery from a lost reply: once disabled, the machine registers again and
		// its old key is invalid.
		node := r.NodeID
		MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.TransitionRegistration(ctx, CodeUUID, "disable")
		})
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.WantProblem(err, api.CodeUnauthenticated)
		second := p.MustRegister()
		if _, err := p.Anonymous.RegisterStatus(ctx, reply.PollToken, 0); err == nil {
			p.Error("the old poll token still works")
		}
		MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.ApproveCode(ctx, api.CodeApproval{Code: second.ApprovalCode})
		})
		s = p.Poll(second.PollToken)
		p.AddSecrets(s.APIKey)
		_, err = p.Anonymous.WithToken(s.APIKey).Heartbeat(ctx, api.Heartbeat{})
		p.OK(err)
		if r := p.Registration(CodeUUID); r.NodeID != node {
			p.Errorf("a disabled machine returned as node %s, want %s", r.NodeID, node)
		}
		if rs := MustCall(p, func(ctx context.Context) ([]api.BootRecord, error) {
			return api.All(ctx, p.Admin.BootRecords, api.BootFilter{})
		}); len(rs) != 0 {
			p.Errorf("approval code enrollment created boot records: %+v", rs)
		}
		checkNoLeaks(p)
	})
}

// An approval code expires after an hour, and the machine can register again.
func TestApprovalCodeExpires(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		reply := p.MustRegister()
		p.Advance(time.Hour + time.Second)
		p.Login()
		_, err := p.Admin.ApproveCode(p.Context(), api.CodeApproval{Code: reply.ApprovalCode})
		if err == nil {
			p.Fatal("an expired code was approved")
		}
		p.OK(p.Control.Expiry.Tick(p.Context()))
		again := p.MustRegister()
		MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.ApproveCode(ctx, api.CodeApproval{Code: again.ApprovalCode})
		})
	})
}

// A key that is not fetched expires after an hour, and the machine can register again.
func TestUnfetchedKeyExpires(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		reply := p.MustRegister()
		MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
		})
		p.Advance(time.Hour + time.Second)
		p.OK(p.Control.Expiry.Tick(p.Context()))
		if s, err := p.Anonymous.RegisterStatus(p.Context(), reply.PollToken, 0); err == nil && s.APIKey != "" {
			p.Errorf("key was delivered after it expired: %+v", s.State)
		}
		p.MustRegister()
	})
}

// An approval wakes the machine's long poll.
func TestApprovalWakesPoll(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		reply := p.MustRegister()
		var s api.RegisterStatus
		var err error
		var wg sync.WaitGroup
		wg.Go(func() { s, err = p.Anonymous.RegisterStatus(p.Context(), reply.PollToken, time.Minute) })
		MustCall(p, func(ctx context.Context) (api.Registration, error) {
			return p.Admin.ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
		})
		wg.Wait()
		p.OK(err)
		if s.APIKey == "" {
			p.Errorf("poll returned %+v", s)
		}
	})
}

// Wrong approval codes are limited per address.
func TestApprovalCodeGuessingIsLimited(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		reply := p.MustRegister()
		var err error
		for range 11 {
			if _, err = p.Admin.ApproveCode(p.Context(), api.CodeApproval{Code: "AAA-AAA"}); api.IsCode(err, api.CodeTooMany) {
				break
			}
		}
		if problem := p.WantProblem(err, api.CodeTooMany); problem.RetryAfter <= 0 {
			p.Errorf("%+v", problem)
		}
		_, err = p.Admin.ApproveCode(p.Context(), api.CodeApproval{Code: reply.ApprovalCode})
		p.WantProblem(err, api.CodeTooMany) // the right code too, or guessing could continue
	})
}

// Exactly one concurrent approval succeeds, and none gets an internal error.
func TestConcurrentCodeApproval(t *testing.T) {
	forEachEngineAlone(t, func(p *Server) {
		reply := p.MustRegister()
		errs := make([]error, 50)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() {
				_, errs[i] = p.Control.As(api.Caller{Operator: "ada", Role: api.Admin, Source: "192.0.2.1"}).ApproveCode(p.Context(), api.CodeApproval{Code: reply.ApprovalCode})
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
	ForEachServer(t, func(p *Server) {
		before := p.AuditHead()
		for _, r := range []api.RegisterRequest{{ConsolePort: 443}, {ConsolePin: strings.Repeat("a", 64)}, {ConsolePort: 70000, ConsolePin: strings.Repeat("a", 64)}, {ConsolePort: 443, ConsolePin: "a"}} {
			r.ServerUUID, r.Hostname, r.Sysinfo = CodeUUID, "box", json.RawMessage(`{"UUID":"`+CodeUUID+`"}`)
			_, err := p.Anonymous.Register(p.Context(), r)
			p.WantProblem(err, api.CodeInvalid)
		}
		if p.AuditHead() != before {
			p.Error("a rejected registration changed state")
		}
	})
}
