package machines_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/proto/enrolltoken"
)

// A hundred machines compete over HTTP for a window with ten slots.
func TestWindowEnrollment(t *testing.T) {
	forEachEngineAlone(t, func(p *Server) {
		ctx, ten := p.Context(), 10
		p.WithViewer()
		for _, c := range []*api.OpenWindowRequest{{Duration: 60}} {
			_, err := p.Full.OpenWindow(ctx, api.AutoApproveWindow, *c)
			p.WantProblem(err, api.CodeForbidden) // requires an operator
			_, err = p.Viewer.OpenWindow(ctx, api.AutoApproveWindow, *c)
			p.WantProblem(err, api.CodeForbidden)
		}
		w, err := p.Admin.OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 48 * 3600, Count: &ten})
		p.OK(err)
		if !w.Clamped || w.Duration != 86400 || w.OpenedBy != "operator:admin" {
			p.Errorf("%+v", w)
		}
		var in, waits atomic.Int64
		var wg sync.WaitGroup
		for i := range 100 {
			wg.Go(func() {
				r, err := p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(i), Hostname: "box", Sysinfo: SampleSysinfo(i)})
				switch {
				case err != nil:
					p.Errorf("machine %d: %v", i, err)
				case r.State == api.Approved && r.ApprovalCode == "":
					s, err := p.Anonymous.RegisterStatus(ctx, r.PollToken, 0)
					if err != nil || s.APIKey == "" {
						p.Errorf("machine %d: %+v, %v", i, s, err)
					}
					in.Add(1)
				case r.State == api.Pending && r.ApprovalCode != "":
					waits.Add(1)
				default:
					p.Errorf("machine %d: %+v", i, r)
				}
			})
		}
		wg.Wait()
		p.Logf("100 machines, 10 slots: %d approved, %d pending with a code", in.Load(), waits.Load())
		if in.Load() != 10 || waits.Load() != 90 {
			p.Errorf("%d approved and %d pending, want 10 and 90", in.Load(), waits.Load())
		}
		w, err = p.Viewer.Window(ctx, api.AutoApproveWindow)
		p.OK(err)
		if w.Open || w.Ended != api.WindowUsedUp || w.Used != 10 {
			p.Errorf("%+v", w)
		}
		p.OK(p.Admin.CloseWindow(ctx, api.AutoApproveWindow))
	})
}

// An enrollment token identifies this control plane and enrolls a machine.
func TestTokenEnrollmentOverHTTP(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		_, err := p.Full.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
		p.WantProblem(err, api.CodeForbidden)
		issued, err := p.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{Comment: "rack 7"})
		p.OK(err)
		tok, err := enrolltoken.Decode(issued.Token)
		p.OK(err)
		secret := base64.RawURLEncoding.EncodeToString(tok.Secret)
		p.AddSecrets(issued.Token, secret)
		ca, _ := pem.Decode(p.Control.CA())
		if sum := sha256.Sum256(ca.Bytes); !bytes.Equal(sum[:], tok.Fingerprint) || tok.URL != p.Control.URL() || tok.ID != issued.ID {
			p.Fatalf("the token is for %s, %x", tok.URL, tok.Fingerprint)
		}
		q := api.EnrollRequest{TokenID: tok.ID, Secret: secret, Nonce: strings.Repeat("ab", 16), ServerUUID: SampleUUID(1), Hostname: "box", Sysinfo: SampleSysinfo(1)}
		reply, err := p.Anonymous.Enroll(ctx, q)
		p.OK(err)
		p.AddSecrets(reply.APIKey)
		host := p.Anonymous.WithToken(reply.APIKey)
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.OK(err)
		// Repeating the request, as after a lost reply, revokes the first key
		// immediately.
		again, err := p.Anonymous.Enroll(ctx, q)
		p.OK(err)
		p.AddSecrets(again.APIKey)
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.WantProblem(err, api.CodeUnauthenticated)
		_, err = p.Anonymous.WithToken(again.APIKey).Heartbeat(ctx, api.Heartbeat{})
		p.OK(err)
		ts, err := api.All(ctx, p.Admin.EnrollmentTokens, api.EnrollmentTokenFilter{})
		p.OK(err)
		if len(ts) != 1 || ts[0].State != api.TokenUsed || ts[0].UsedBy != SampleUUID(1) {
			p.Errorf("%+v", ts)
		}
		checkNoLeaks(p)
	})
}

// Token guessing is limited per source, and waiting for Retry-After is enough.
func TestTokenGuessing(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		q := api.EnrollRequest{TokenID: "aaaaaaaaaaaa", Secret: base64.RawURLEncoding.EncodeToString(make([]byte, 32)),
			Nonce: strings.Repeat("ab", 16), ServerUUID: SampleUUID(1), Sysinfo: SampleSysinfo(1)}
		for i := range 10 {
			_, err := p.Anonymous.Enroll(ctx, q)
			if !api.IsCode(err, api.CodeUnauthenticated) {
				p.Fatalf("guess %d: %v", i, err)
			}
		}
		_, err := p.Anonymous.Enroll(ctx, q)
		wait := p.WantProblem(err, api.CodeTooMany).RetryAfter
		if wait != 6 {
			p.Errorf("Retry-After = %d s", wait)
		}
		p.Mu.Lock()
		p.Now = p.Now.Add(time.Duration(wait) * time.Second)
		p.Mu.Unlock()
		_, err = p.Anonymous.Enroll(ctx, q)
		p.WantProblem(err, api.CodeUnauthenticated)
	})
}

// When attackers at many addresses exhaust the total limit, an operator can still
// approve from a known address.
func TestCodesAreNotLockedOut(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		as := func(name, source string) func(code string) error {
			s := p.Control.As(api.Caller{Operator: name, Role: api.Admin, Source: source})
			return func(code string) error { _, err := s.ApproveCode(ctx, api.CodeApproval{Code: code}); return err }
		}
		code := func(n int) string {
			return MustCall(p, func(ctx context.Context) (api.RegisterReply, error) {
				return p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(n), Hostname: "box", Sysinfo: SampleSysinfo(n)})
			}).ApprovalCode
		}
		ada := as("ada", "192.0.2.1")
		p.OK(ada(code(1)))
		for i := range 50 {
			p.WantProblem(as("eve", fmt.Sprintf("2001:db8:%x::1", i))("AAA-AAA"), api.CodeNotFound)
		}
		fresh := as("bob", "192.0.2.2")
		last := code(2)
		if wait := p.WantProblem(fresh(last), api.CodeTooMany).RetryAfter; wait != 1 {
			p.Errorf("Retry-After = %d s", wait)
		}
		p.OK(ada(code(3)))
		p.Mu.Lock()
		p.Now = p.Now.Add(time.Second)
		p.Mu.Unlock()
		p.OK(fresh(last))
	})
}

// forEachEngineAlone is like ForEachEngine, but runs beside no other test. It is for tests
// that queue many writes at once: on a busy machine, each of their database round trips
// would wait for the other tests' goroutines, until the last callers time out.
func forEachEngineAlone(t *testing.T, f func(p *Server)) {
	t.Run("sqlite", func(t *testing.T) { f(NewServer(t, "")) })
	t.Run("postgres", func(t *testing.T) { f(NewServer(t, SecondEngineURL(t))) })
}
