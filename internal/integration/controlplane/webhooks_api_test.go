package controlplane_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/credential"
	"muster.internal/internal/testbed"
)

// A receiver is a webhook's server. It verifies requests with the reference implementation
// of Standard Webhooks.
type receiver struct {
	status atomic.Int32 // 0 never responds

	mu       sync.Mutex
	verifier *standardwebhooks.Webhook
	ids      []string
	payloads []api.WebhookPayload
}

// addWebhook adds a webhook whose URL contains credentials.
func addWebhook(p *Server, name string, status int32, kinds ...string) *receiver {
	p.Helper()
	r := new(receiver)
	r.status.Store(status)
	r.mu.Lock()
	defer r.mu.Unlock()
	srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		status := int(r.status.Load())
		var payload api.WebhookPayload
		r.mu.Lock()
		if err := r.verifier.Verify(body, req.Header); err != nil || json.Unmarshal(body, &payload) != nil {
			p.Errorf("webhook %s received %s: %v", name, body, err)
		}
		r.ids, r.payloads = append(r.ids, req.Header.Get("webhook-id")), append(r.payloads, payload)
		r.mu.Unlock()
		if status == 0 {
			<-req.Context().Done()
			return
		}
		w.WriteHeader(status)
	}))
	p.Cleanup(func() { srv.CloseClientConnections(); srv.Close() })
	target := strings.Replace(srv.URL, "//", "//muster:planted-password@", 1) + "/planted-path?token=planted-query"
	created, err := p.Admin.AddWebhook(p.Context(), api.AddWebhookRequest{Name: name, URL: target, Kinds: kinds})
	p.OK(err)
	p.AddSecrets("planted-", strings.TrimPrefix(created.Secret, "whsec_"))
	r.verifier, err = standardwebhooks.NewWebhook(created.Secret)
	p.OK(err)
	return r
}

func (r *receiver) received() ([]string, []api.WebhookPayload) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.ids), slices.Clone(r.payloads)
}

// waitForAttempts returns a delivery once it has been attempted n times.
func waitForAttempts(p *Server, name string, number int64, n int) (d api.WebhookDelivery) {
	p.Helper()
	testbed.WaitFor(p, fmt.Sprintf("delivery %d to %s has %d attempts", number, name, n), func() bool {
		d, _ = p.Admin.WebhookDelivery(p.Context(), name, number)
		return d.Attempts >= n
	})
	return d
}

func TestWebhookDeliversSignedEvents(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		hung := addWebhook(p, "a-hung", 0, "key")
		good := addWebhook(p, "good", http.StatusNoContent, "key.create", "operator.create")
		p.NewKeyClient(api.ScopeReadOnly)
		testbed.WaitFor(p, "the hung receiver is called", func() bool { ids, _ := hung.received(); return len(ids) > 0 })
		p.WithViewer() // an operator is created and logs in
		d := waitForAttempts(p, "good", 2, 1)
		if w, err := api.FindWebhook(ctx, p.Viewer, "a-hung"); err != nil || w.Failures != 0 {
			p.Errorf("the other webhook waited for the hung one to time out: %+v, %v", w, err)
		}
		ids, got := good.received()
		if len(got) != 2 || got[0].Type != "key.create_key" || got[1].Data.Subject != "operator/vic" || got[1].Data.ID != d.EventID || ids[1] != d.MessageID || ids[0] == ids[1] {
			p.Errorf("received %+v with IDs %v; the second delivery is %+v", got, ids, d)
		}
		_, err := p.Full.AddWebhook(ctx, api.AddWebhookRequest{Name: "x", URL: "https://203.0.113.7/"})
		p.WantProblem(err, api.CodeForbidden)
		_, err = p.Admin.AddWebhook(ctx, api.AddWebhookRequest{Name: "good", URL: "https://203.0.113.7/"})
		p.WantProblem(err, api.CodeConflict)
		p.OK(p.Admin.RemoveWebhook(ctx, "a-hung"))
		_, err = p.Admin.WebhookDeliveries(ctx, api.WebhookDeliveryFilter{Webhook: "a-hung"})
		p.WantProblem(err, api.CodeNotFound)
	})
}

func TestWebhookRetriesAcrossRestart(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	r := addWebhook(p, "alerts", http.StatusServiceUnavailable, "key")
	p.NewKeyClient(api.ScopeReadOnly)
	for n := 1; n <= 3; n++ {
		waitForAttempts(p, "alerts", 1, n)
		if n == 3 {
			p.OK(p.Control.Close())
			r.status.Store(http.StatusOK)
			p.Start()
			p.Login()
			wantWebhookAttention(p, true)
		}
		p.Advance(20 * time.Second)
	}
	d := waitForAttempts(p, "alerts", 1, 4)
	if ids, _ := r.received(); d.State != api.DeliveryDelivered || len(ids) != 4 || len(slices.Compact(ids)) != 1 {
		t.Errorf("delivery %+v was received with IDs %v", d, ids)
	}
	p.Advance(time.Second) // the status is cached for this long
	wantWebhookAttention(p, false)

	// The restriction applies to webhooks that were added while it did not.
	p.RefuseLoopback = true
	p.RestartAndLogin()
	_, err := p.Admin.AddWebhook(t.Context(), api.AddWebhookRequest{Name: "local", URL: "http://localhost/planted-path"})
	p.CheckNoSecrets("the error", p.WantProblem(err, api.CodeInvalid).Error())
	test := MustCall(p, func(ctx context.Context) (api.WebhookDelivery, error) { return p.Admin.TestWebhook(ctx, "alerts") })
	if d = waitForAttempts(p, "alerts", test.Number, 1); d.State != api.DeliveryFailed || !strings.Contains(d.Error, "--webhook-allow 127.0.0.1/32") {
		t.Errorf("test of a loopback target: %+v", d)
	}

	p.CheckNoSecrets("the API", fmt.Sprint(d, MustCall(p, p.Admin.Webhooks)))
	p.CheckNoSecrets("the log", p.Logged.String())
	p.WalkStateFiles(p.CheckNoSecrets) // includes the audit log
}

func wantWebhookAttention(p *Server, want bool) {
	p.Helper()
	s, err := p.Admin.FleetStatus(p.Context(), api.StatusFilter{})
	p.OK(err)
	if slices.ContainsFunc(s.Attention, func(i api.AttentionItem) bool { return i.Kind == api.AttentionWebhookFailing }) != want {
		p.Errorf("attention items: %+v; want a failing webhook: %v", s.Attention, want)
	}
}

func TestReplicasSendEachEventOnce(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	q := p.Replica()
	r := addWebhook(p, "alerts", http.StatusOK, "key")
	const rounds = 4
	for i := range int64(rounds) {
		for range 5 {
			p.NewKeyClient(api.ScopeReadOnly)
			q.NewKeyClient(api.ScopeReadOnly)
		}
		waitForAttempts(q, "alerts", 10*(i+1), 1)
	}
	_, got := r.received()
	for i := range got {
		if len(got) != 10*rounds || i > 0 && got[i].Data.ID <= got[i-1].Data.ID {
			t.Fatalf("received %d events, or they are out of order: %+v", len(got), got)
		}
	}
}

func TestWebhookConsolePages(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(p.Control.CA())
	jar, _ := cookiejar.New(nil)
	browser := &http.Client{Jar: jar, Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	defer browser.CloseIdleConnections()
	// visit gets a page, or posts a form if there is one, and checks the response.
	visit := func(path string, form url.Values, want ...string) string {
		t.Helper()
		method := map[bool]string{true: http.MethodGet, false: http.MethodPost}[form == nil]
		req, err := http.NewRequestWithContext(t.Context(), method, p.Control.URL()+path, strings.NewReader(form.Encode()))
		p.OK(err)
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		resp, err := browser.Do(req)
		p.OK(err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		p.OK(err)
		for _, text := range want {
			if resp.StatusCode != http.StatusOK || !strings.Contains(string(body), text) {
				t.Fatalf("%s %s: %s, want %q in\n%s", method, path, resp.Status, text, body)
			}
		}
		p.CheckNoSecrets(path, string(body))
		return string(body)
	}
	submit := func(action string, form url.Values, want string) {
		t.Helper()
		for _, m := range regexp.MustCompile(`name="(csrf|revision|idempotency-key)" value="([^"]*)"`).FindAllStringSubmatch(visit("/actions/"+action, nil), -1) {
			form.Set(m[1], m[2])
		}
		visit("/actions/"+action, form, want)
	}
	visit("/signin", url.Values{"name": {"admin"}, "password": {p.Secrets[0]}, "next": {"/webhooks"}}, "No webhooks")
	p.AddSecrets("planted")
	submit("webhook-add", url.Values{"name": {"dead"}, "url": {"http://127.0.0.1:1/planted"}, "kinds": {"node"}}, "whsec_")
	submit("webhook-test?name=dead", url.Values{}, "Queued delivery 1")
	waitForAttempts(p, "dead", 1, 1)
	visit("/webhooks", nil, "http://127.0.0.1:1", "Failing")
	visit("/webhooks/dead?state=failed", nil, `href="/webhooks/dead/1"`, "connection refused")
	visit("/webhooks/dead/1", nil, "msg_", "operator:admin")
	submit("webhook-redeliver?name=dead&delivery=1", url.Values{}, "Queued delivery 1")
	submit("webhook-rm?name=dead", url.Values{}, "Removed webhook dead")
	visit("/webhooks", nil, "No webhooks")
}

func TestRefusalsAreAudited(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		live, gone := p.NewAgent(1), p.NewAgent(2)
		p.OK(ErrorOf(p.Admin.ExpungeNode(ctx, gone.Node, api.ExpungeRequest{Confirm: gone.UUID, Reason: "stolen"})))
		newKey := func() api.CreatedKey {
			k := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
				return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull})
			})
			p.AddSecrets(k.Secret[len(k.Secret)-43:])
			return k
		}
		key, revoked := newKey(), newKey()
		full := p.Anonymous.WithToken(key.Secret)
		p.OK(p.Admin.RevokeKey(ctx, revoked.ID))
		p.AddSecrets("planted-password")
		hook := addWebhook(p, "all", 204)

		for _, c := range []struct {
			name, operation, actor, claimed, reason string
			call                                    func() error
		}{
			{"a wrong password", "login", "anonymous", "operator:admin", "password is wrong", func() error {
				return ErrorOf(p.Anonymous.Login(ctx, api.Login{Name: "admin", Password: "planted-password"}))
			}},
			{"a password as the name", "login", "anonymous", "", "password is wrong", func() error {
				return ErrorOf(p.Anonymous.Login(ctx, api.Login{Name: "planted-password", Password: "admin"}))
			}},
			{"a password as the key", "list-keys", "anonymous", "", "is unknown", func() error {
				return ErrorOf(p.Anonymous.WithToken("planted-password").Keys(ctx, api.KeyFilter{}))
			}},
			{"no credentials", "revoke-key", "anonymous", "", "authentication required", func() error { return p.Anonymous.RevokeKey(ctx, "planted-password") }},
			{"a revoked key", "list-keys", "anonymous", "key:" + revoked.ID, "was revoked", func() error {
				return ErrorOf(p.Anonymous.WithToken(revoked.Secret).Keys(ctx, api.KeyFilter{}))
			}},
			{"setup approved by a key", "approve-setup", "key:" + key.ID, "", "requires setup_approve", func() error {
				return ErrorOf(full.ApproveSetup(ctx, live.UUID, api.SetupApproval{}))
			}},
			{"a key in the path", "revoke-key", "key:" + key.ID, "", "requires key_manage", func() error { return full.RevokeKey(ctx, key.Secret) }},
			{"deleting a live machine", "delete-registration", "operator:admin", "", "", func() error { return p.Admin.DeleteRegistration(ctx, live.UUID, live.UUID) }},
			{"expunging with another serial number", "expunge-node", "operator:admin", "", "not the serial number", func() error {
				return ErrorOf(p.Admin.ExpungeNode(ctx, live.Node, api.ExpungeRequest{Confirm: "SN-0002", Reason: "stolen"}))
			}},
			{"a node that reads keys", "list-keys", "node:" + live.Node, "", "requires key_read", func() error { return ErrorOf(live.Client.Keys(ctx, api.KeyFilter{})) }},
			{"an expunged node", "link-next", "node:" + gone.Node, "", "was expunged", func() error { return ErrorOf(gone.Client.LinkNext(ctx, api.LinkPoll{Capability: api.Capability})) }},
			{"its agent key", "refresh", "key:" + credential.KeyID(gone.Key), "", "was expunged", func() error {
				return ErrorOf(p.Anonymous.WithToken(gone.Key).Refresh(ctx, api.RefreshRequest{}))
			}},
		} {
			// Each entry takes a tick to appear, so the checks wait until all calls are made.
			problem, refused := c.call().(*api.Problem)
			if !refused {
				p.Fatalf("%s was not refused", c.name)
			}
			defer func() {
				for after := int64(0); ; {
					e, d := p.NextRefusal(after, c.operation)
					if after = e.Seq; e.Actor == c.actor && d.Claimed == c.claimed {
						if e.Action != "refused" || d.Code != problem.Code || d.Source != "127.0.0.1" || d.Count != 1 || d.Reason == "" || !strings.Contains(d.Reason, c.reason) {
							p.Errorf("%s: %s %s", c.name, e.Action, e.Detail)
						}
						return
					}
				}
			}()
		}

		// A webhook receives a change that follows the refusals, but none of them.
		e, _ := p.NextRefusal(0, "refresh")
		newKey()
		testbed.WaitForSuccess(p, "the webhook to receive the new key", func() error {
			_, payloads := hook.received()
			if slices.ContainsFunc(payloads, func(w api.WebhookPayload) bool { return api.IsRefusalSubject(w.Data.Subject) }) {
				p.Fatalf("the webhook received %+v", payloads)
			}
			if !slices.ContainsFunc(payloads, func(w api.WebhookPayload) bool { return w.Data.ID > e.Seq && w.Type == "key.create_key" }) {
				return fmt.Errorf("it received %+v", payloads)
			}
			return nil
		})
	})
}
