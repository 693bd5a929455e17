package control_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/enrolltoken"
)

func testUUID(n int) string { return fmt.Sprintf("4c4c4544-0000-4000-8000-%012x", n+1) }

func testSysinfo(n int) json.RawMessage {
	return json.RawMessage(fmt.Sprintf(`{"UUID":%q,"Serial Number":"D-%d"}`, testUUID(n), n))
}

// A hundred machines compete over HTTP for a window with ten slots.
func TestWindowEnrollment(t *testing.T) {
	forEachEngineAlone(t, func(p *testServer) {
		ctx, ten := p.Context(), 10
		p.withViewer()
		for _, c := range []*api.OpenWindowRequest{{Duration: 60}} {
			_, err := p.full.OpenWindow(ctx, api.AutoApproveWindow, *c)
			p.wantProblem(err, api.CodeForbidden) // requires an operator
			_, err = p.viewer.OpenWindow(ctx, api.AutoApproveWindow, *c)
			p.wantProblem(err, api.CodeForbidden)
		}
		w, err := p.admin.OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 48 * 3600, Count: &ten})
		p.ok(err)
		if !w.Clamped || w.Duration != 86400 || w.OpenedBy != "operator:admin" {
			p.Errorf("%+v", w)
		}
		var in, waits atomic.Int64
		var wg sync.WaitGroup
		for i := range 100 {
			wg.Go(func() {
				r, err := p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(i), Hostname: "box", Sysinfo: testSysinfo(i)})
				switch {
				case err != nil:
					p.Errorf("machine %d: %v", i, err)
				case r.State == api.Approved && r.ClaimCode == "":
					s, err := p.anonymous.RegisterStatus(ctx, r.PollToken, 0)
					if err != nil || s.APIKey == "" {
						p.Errorf("machine %d: %+v, %v", i, s, err)
					}
					in.Add(1)
				case r.State == api.Pending && r.ClaimCode != "":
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
		w, err = p.viewer.Window(ctx, api.AutoApproveWindow)
		p.ok(err)
		if w.Open || w.Ended != api.WindowUsedUp || w.Used != 10 {
			p.Errorf("%+v", w)
		}
		p.ok(p.admin.CloseWindow(ctx, api.AutoApproveWindow))
	})
}

// An enrollment token identifies this control plane and enrolls a machine.
func TestTokenEnrollment(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		_, err := p.full.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
		p.wantProblem(err, api.CodeForbidden)
		issued, err := p.admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{Comment: "rack 7"})
		p.ok(err)
		tok, err := enrolltoken.Decode(issued.Token)
		p.ok(err)
		secret := base64.RawURLEncoding.EncodeToString(tok.Secret)
		p.addSecrets(issued.Token, secret)
		ca, _ := pem.Decode(p.c.CA())
		if sum := sha256.Sum256(ca.Bytes); !bytes.Equal(sum[:], tok.Fingerprint) || tok.URL != p.c.URL() || tok.ID != issued.ID {
			p.Fatalf("the token is for %s, %x", tok.URL, tok.Fingerprint)
		}
		q := api.EnrollRequest{TokenID: tok.ID, Secret: secret, Nonce: strings.Repeat("ab", 16), ServerUUID: testUUID(1), Hostname: "box", Sysinfo: testSysinfo(1)}
		reply, err := p.anonymous.Enroll(ctx, q)
		p.ok(err)
		p.addSecrets(reply.APIKey)
		host := p.anonymous.WithToken(reply.APIKey)
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.ok(err)
		// Repeating the request, as after a lost reply, revokes the first key
		// immediately.
		again, err := p.anonymous.Enroll(ctx, q)
		p.ok(err)
		p.addSecrets(again.APIKey)
		_, err = host.Heartbeat(ctx, api.Heartbeat{})
		p.wantProblem(err, api.CodeUnauthenticated)
		_, err = p.anonymous.WithToken(again.APIKey).Heartbeat(ctx, api.Heartbeat{})
		p.ok(err)
		ts, err := api.All(ctx, p.admin.EnrollmentTokens, api.EnrollmentTokenFilter{})
		p.ok(err)
		if len(ts) != 1 || ts[0].State != api.TokenUsed || ts[0].UsedBy != testUUID(1) {
			p.Errorf("%+v", ts)
		}
		p.checkNoLeaks()
	})
}

// Token guessing is limited per source, and waiting for Retry-After is enough.
func TestTokenGuessing(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		q := api.EnrollRequest{TokenID: "aaaaaaaaaaaa", Secret: base64.RawURLEncoding.EncodeToString(make([]byte, 32)),
			Nonce: strings.Repeat("ab", 16), ServerUUID: testUUID(1), Sysinfo: testSysinfo(1)}
		for i := range 10 {
			_, err := p.anonymous.Enroll(ctx, q)
			if !api.IsCode(err, api.CodeUnauthenticated) {
				p.Fatalf("guess %d: %v", i, err)
			}
		}
		_, err := p.anonymous.Enroll(ctx, q)
		wait := p.wantProblem(err, api.CodeTooMany).RetryAfter
		if wait != 6 {
			p.Errorf("Retry-After = %d s", wait)
		}
		p.mu.Lock()
		p.now = p.now.Add(time.Duration(wait) * time.Second)
		p.mu.Unlock()
		_, err = p.anonymous.Enroll(ctx, q)
		p.wantProblem(err, api.CodeUnauthenticated)
	})
}

// When attackers at many addresses exhaust the total limit, an operator can still
// approve from a known address.
func TestCodesAreNotLockedOut(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		as := func(name, source string) func(code string) error {
			s := p.c.As(api.Caller{Operator: name, Role: api.Admin, Source: source})
			return func(code string) error { _, err := s.ApproveCode(ctx, code); return err }
		}
		code := func(n int) string {
			return must(p, func(ctx context.Context) (api.RegisterReply, error) {
				return p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(n), Hostname: "box", Sysinfo: testSysinfo(n)})
			}).ClaimCode
		}
		ada := as("ada", "192.0.2.1")
		p.ok(ada(code(1)))
		for i := range 50 {
			p.wantProblem(as("eve", fmt.Sprintf("2001:db8:%x::1", i))("AAA-AAA"), api.CodeNotFound)
		}
		fresh := as("bob", "192.0.2.2")
		last := code(2)
		if wait := p.wantProblem(fresh(last), api.CodeTooMany).RetryAfter; wait != 1 {
			p.Errorf("Retry-After = %d s", wait)
		}
		p.ok(ada(code(3)))
		p.mu.Lock()
		p.now = p.now.Add(time.Second)
		p.mu.Unlock()
		p.ok(fresh(last))
	})
}
