package controlplane_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/proto/enrolltoken"
)

// Revoking a key or removing an operator ends its open requests with an authentication
// error, also at another replica.
func TestRevocationEndsOpenRequests(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		at := map[string]*Server{"here": p}
		if p.StoreURL != "" {
			at["there"] = p.Replica()
		}
		for where, q := range at {
			for what, hold := range map[string]func(ctx context.Context, c *client.Client, open func()) error{
				"a long poll": func(ctx context.Context, c *client.Client, open func()) error {
					ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { open() }})
					es, err := api.All(ctx, c.Audit, api.AuditFilter{Paging: api.AfterSeq(1 << 40), Wait: time.Minute})
					if err == nil && len(es) == 0 {
						err = fmt.Errorf("the poll ran until its timeout")
					}
					return err
				},
				"an event stream": func(ctx context.Context, c *client.Client, open func()) error {
					return c.Events(ctx, api.EventQuery{After: api.FromNow, Subject: "request/never"}, func(api.FeedEvent) error {
						open()
						return nil
					})
				},
			} {
				who := fmt.Sprintf("eve-%s-%d", where, len(what))
				for credentialKind, end := range map[string]func() (*client.Client, func() error){
					"a key": func() (*client.Client, func() error) {
						k := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
							return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeAuditOnly})
						})
						return q.Anonymous.WithToken(k.Secret), func() error { return p.Admin.RevokeKey(p.Context(), k.ID) }
					},
					"an operator": func() (*client.Client, func() error) {
						MustCall(p, func(ctx context.Context) (api.Operator, error) {
							return p.Admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: who, Role: api.Viewer, Password: "eve's password"})
						})
						tok := MustCall(q, func(ctx context.Context) (api.Token, error) {
							return q.Anonymous.Login(ctx, api.Login{Name: who, Password: "eve's password"})
						})
						return q.Anonymous.WithToken(tok.Token), func() error {
							return ErrorOf(p.Admin.RemoveOperator(p.Context(), who, api.RemoveOperatorRequest{}))
						}
					},
				} {
					c, revoke := end()
					ctx, cancel := context.WithCancel(p.Context())
					opened := make(chan struct{})
					ended := make(chan error, 1)
					go func() { ended <- hold(ctx, c, sync.OnceFunc(func() { close(opened) })) }()
					<-opened
					p.AuditHead() // a round trip gives the request time to arrive
					p.OK(revoke())
					began := time.Now()
					q.Advance(time.Second) // the fake clock does not advance by itself
					// The limit is shorter than eventMarkInterval.
					limit := time.AfterFunc(12*time.Second, cancel)
					err := <-ended
					limit.Stop()
					cancel()
					p.Logf("%s of %s, revoked %s, ended after %v", what, credentialKind, where, time.Since(began).Round(time.Millisecond))
					if !api.IsCode(err, api.CodeUnauthenticated) {
						p.Errorf("%s of %s, revoked %s: %v", what, credentialKind, where, err)
					}
				}
			}
		}
	})
}

// getWithBearer sends a read request with the given secret.
func getWithBearer(p *Server, secret string) *http.Response {
	p.Helper()
	r, err := http.NewRequestWithContext(p.Context(), "GET", p.Control.URL()+"/v1/images", nil)
	p.OK(err)
	r.Header.Set("Authorization", "Bearer "+secret)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(p.Control.CA())
	tr := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}
	resp, err := tr.RoundTrip(r)
	p.OK(err)
	_, err = io.Copy(io.Discard, resp.Body)
	p.OK(err)
	resp.Body.Close()
	return resp
}

// From one address, invalid secrets are throttled while valid ones are accepted, cached
// or not.
func TestThrottledSourceAcceptsValidKeys(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		seen := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
			return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
		})
		fresh := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
			return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
		})
		getWithBearer(p, seen.Secret)
		codes := map[int]int{}
		for i := range 40 {
			guess := []string{"nonsense", seen.Secret[:len(seen.Secret)-12] + "AAAAAAAAAAAA", "mus_" + strings.Repeat("a", 12) + "_" + strings.Repeat("A", 43)}[i%3]
			resp := getWithBearer(p, guess)
			codes[resp.StatusCode]++
			if wait, err := strconv.Atoi(resp.Header.Get("Retry-After")); resp.StatusCode == 429 && (err != nil || wait < 1 || wait > 6) {
				p.Errorf("Retry-After = %q", resp.Header.Get("Retry-After"))
			}
		}
		if codes[401] != 10 || codes[429] != 30 {
			p.Errorf("status codes of guesses = %v", codes)
		}
		for name, secret := range map[string]string{"cached key": seen.Secret, "uncached key": fresh.Secret} {
			if resp := getWithBearer(p, secret); resp.StatusCode != 200 {
				p.Errorf("%s from the throttled address: %s", name, resp.Status)
			}
		}
		// Keys and passwords have separate limits, so login still works.
		p.Login()
		p.Advance(6 * time.Second)
		if resp := getWithBearer(p, "nonsense"); resp.StatusCode != 401 {
			p.Errorf("after the wait: %s", resp.Status)
		}
	})
}

// Valid enrollment and poll tokens work from a throttled address. Approval codes, which
// are short, do not.
func TestThrottledSourceAcceptsValidTokens(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		redeem := func(id string, secret []byte) error {
			_, err := p.Anonymous.Enroll(ctx, api.EnrollRequest{TokenID: id, Secret: base64.RawURLEncoding.EncodeToString(secret),
				Nonce: strings.Repeat("ab", 16), ServerUUID: SampleUUID(1), Hostname: "box", Sysinfo: SampleSysinfo(1)})
			return err
		}
		issued := MustCall(p, func(ctx context.Context) (api.IssuedEnrollmentToken, error) {
			return p.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
		})
		tok, err := enrolltoken.Decode(issued.Token)
		p.OK(err)
		for range 20 {
			if redeem(tok.ID, make([]byte, 32)) == nil {
				p.Fatal("a guess was accepted")
			}
			if _, err := p.Anonymous.RegisterStatus(ctx, strings.Repeat("0", 32), 0); err == nil {
				p.Fatal("a guess was accepted")
			}
		}
		_, err = p.Anonymous.RegisterStatus(ctx, strings.Repeat("0", 32), 0)
		p.WantProblem(err, api.CodeTooMany)
		p.WantProblem(redeem(tok.ID, make([]byte, 32)), api.CodeTooMany)

		if err := redeem(tok.ID, tok.Secret); err != nil {
			p.Errorf("valid enrollment token: %v", err)
		}
		reply := MustCall(p, func(ctx context.Context) (api.RegisterReply, error) {
			return p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(2), Hostname: "box", Sysinfo: SampleSysinfo(2)})
		})
		if s, err := p.Anonymous.RegisterStatus(ctx, reply.PollToken, 0); err != nil || s.State != api.Pending {
			p.Errorf("valid poll token: %+v, %v", s, err)
		}
		for range 10 {
			_, err := p.Admin.ApproveCode(ctx, api.CodeApproval{Code: "AAA-AAA"})
			p.WantProblem(err, api.CodeNotFound)
		}
		_, err = p.Admin.ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
		if wait := p.WantProblem(err, api.CodeTooMany).RetryAfter; wait != 30 {
			p.Errorf("Retry-After for a valid code after ten wrong ones = %d s, want 30", wait)
		}
	})
}

// An operator can log in from a known address while another name's password is being
// guessed from it.
func TestThrottledSourceAcceptsKnownOperator(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		guess := func(name string) error {
			_, err := p.Anonymous.Login(ctx, api.Login{Name: name, Password: "wrong password"})
			return err
		}
		for range 10 {
			p.WantProblem(guess("nobody"), api.CodeUnauthenticated)
		}
		p.WantProblem(guess("nobody"), api.CodeTooMany)
		p.Login()
		for range 10 {
			p.WantProblem(guess("admin"), api.CodeUnauthenticated)
		}
		p.WantProblem(guess("admin"), api.CodeTooMany)
	})
}
