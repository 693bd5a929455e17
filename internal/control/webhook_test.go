package control_test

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
func (p *testServer) addWebhook(name string, status int32, kinds ...string) *receiver {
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
	created, err := p.admin.AddWebhook(p.Context(), api.AddWebhookRequest{Name: name, URL: target, Kinds: kinds})
	p.ok(err)
	p.addSecrets("planted-", strings.TrimPrefix(created.Secret, "whsec_"))
	r.verifier, err = standardwebhooks.NewWebhook(created.Secret)
	p.ok(err)
	return r
}

func (r *receiver) received() ([]string, []api.WebhookPayload) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.ids), slices.Clone(r.payloads)
}

func (p *testServer) pollUntil(what string, condition func() bool) {
	p.Helper()
	for end := time.Now().Add(3 * time.Minute); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			p.Fatalf("timed out waiting until %s", what)
		}
	}
}

// waitForAttempts returns a delivery once it has been attempted n times.
func (p *testServer) waitForAttempts(name string, number int64, n int) (d api.WebhookDelivery) {
	p.Helper()
	p.pollUntil(fmt.Sprintf("delivery %d to %s has %d attempts", number, name, n), func() bool {
		d, _ = p.admin.WebhookDelivery(p.Context(), name, number)
		return d.Attempts >= n
	})
	return d
}

func (p *testServer) restartAndLogin() {
	p.Helper()
	p.ok(p.c.Close())
	p.start()
	p.login()
}

func TestWebhookDeliversSignedEvents(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		hung := p.addWebhook("a-hung", 0, "key")
		good := p.addWebhook("good", http.StatusNoContent, "key.create", "operator.create")
		p.newKeyClient(api.ScopeReadOnly)
		p.pollUntil("the hung receiver is called", func() bool { ids, _ := hung.received(); return len(ids) > 0 })
		p.withViewer() // an operator is created and logs in
		d := p.waitForAttempts("good", 2, 1)
		if w, err := p.viewer.Webhook(ctx, "a-hung"); err != nil || w.Failures != 0 {
			p.Errorf("the other webhook waited for the hung one to time out: %+v, %v", w, err)
		}
		ids, got := good.received()
		if len(got) != 2 || got[0].Type != "key.create_key" || got[1].Data.Subject != "operator/vic" || got[1].Data.ID != d.EventID || ids[1] != d.MessageID || ids[0] == ids[1] {
			p.Errorf("received %+v with IDs %v; the second delivery is %+v", got, ids, d)
		}
		_, err := p.full.AddWebhook(ctx, api.AddWebhookRequest{Name: "x", URL: "https://203.0.113.7/"})
		p.wantProblem(err, api.CodeForbidden)
		_, err = p.admin.AddWebhook(ctx, api.AddWebhookRequest{Name: "good", URL: "https://203.0.113.7/"})
		p.wantProblem(err, api.CodeConflict)
		p.ok(p.admin.RemoveWebhook(ctx, "a-hung"))
		_, err = p.admin.WebhookDeliveries(ctx, api.WebhookDeliveryFilter{Webhook: "a-hung"})
		p.wantProblem(err, api.CodeNotFound)
	})
}

func TestWebhookRetriesAcrossRestart(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	r := p.addWebhook("alerts", http.StatusServiceUnavailable, "key")
	p.newKeyClient(api.ScopeReadOnly)
	for n := 1; n <= 3; n++ {
		p.waitForAttempts("alerts", 1, n)
		if n == 3 {
			p.ok(p.c.Close())
			r.status.Store(http.StatusOK)
			p.start()
			p.login()
			p.wantWebhookAttention(true)
		}
		p.advance(20 * time.Second)
	}
	d := p.waitForAttempts("alerts", 1, 4)
	if ids, _ := r.received(); d.State != api.DeliveryDelivered || len(ids) != 4 || len(slices.Compact(ids)) != 1 {
		t.Errorf("delivery %+v was received with IDs %v", d, ids)
	}
	p.advance(time.Second) // the status is cached for this long
	p.wantWebhookAttention(false)

	// The restriction applies to webhooks that were added while it did not.
	p.refuseLoopback = true
	p.restartAndLogin()
	_, err := p.admin.AddWebhook(t.Context(), api.AddWebhookRequest{Name: "local", URL: "http://localhost/planted-path"})
	p.checkNoSecrets("the error", p.wantProblem(err, api.CodeInvalid).Error())
	test := must(p, func(ctx context.Context) (api.WebhookDelivery, error) { return p.admin.TestWebhook(ctx, "alerts") })
	if d = p.waitForAttempts("alerts", test.Number, 1); d.State != api.DeliveryFailed || !strings.Contains(d.Error, "--webhook-allow 127.0.0.1/32") {
		t.Errorf("test of a loopback target: %+v", d)
	}

	p.checkNoSecrets("the API", fmt.Sprint(d, must(p, p.admin.Webhooks)))
	p.checkNoSecrets("the log", p.log.String())
	p.walkStateFiles(p.checkNoSecrets) // includes the audit log
}

func (p *testServer) wantWebhookAttention(want bool) {
	p.Helper()
	s, err := p.admin.FleetStatus(p.Context(), api.StatusFilter{})
	p.ok(err)
	if slices.ContainsFunc(s.Attention, func(i api.AttentionItem) bool { return i.Kind == api.AttentionWebhookFailing }) != want {
		p.Errorf("attention items: %+v; want a failing webhook: %v", s.Attention, want)
	}
}

func TestReplicasSendEachEventOnce(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	q := p.replica()
	r := p.addWebhook("alerts", http.StatusOK, "key")
	const rounds = 4
	for i := range int64(rounds) {
		for range 5 {
			p.newKeyClient(api.ScopeReadOnly)
			q.newKeyClient(api.ScopeReadOnly)
		}
		q.waitForAttempts("alerts", 10*(i+1), 1)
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
	p := newTestServer(t, "")
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(p.c.CA())
	jar, _ := cookiejar.New(nil)
	browser := &http.Client{Jar: jar, Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	defer browser.CloseIdleConnections()
	// visit gets a page, or posts a form if there is one, and checks the response.
	visit := func(path string, form url.Values, want ...string) string {
		t.Helper()
		method := map[bool]string{true: http.MethodGet, false: http.MethodPost}[form == nil]
		req, err := http.NewRequestWithContext(t.Context(), method, p.c.URL()+path, strings.NewReader(form.Encode()))
		p.ok(err)
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		resp, err := browser.Do(req)
		p.ok(err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		p.ok(err)
		for _, text := range want {
			if resp.StatusCode != http.StatusOK || !strings.Contains(string(body), text) {
				t.Fatalf("%s %s: %s, want %q in\n%s", method, path, resp.Status, text, body)
			}
		}
		p.checkNoSecrets(path, string(body))
		return string(body)
	}
	submit := func(action string, form url.Values, want string) {
		t.Helper()
		for _, m := range regexp.MustCompile(`name="(csrf|revision|idempotency-key)" value="([^"]*)"`).FindAllStringSubmatch(visit("/actions/"+action, nil), -1) {
			form.Set(m[1], m[2])
		}
		visit("/actions/"+action, form, want)
	}
	visit("/signin", url.Values{"name": {"admin"}, "password": {p.secrets[0]}, "next": {"/webhooks"}}, "No webhooks")
	p.addSecrets("planted")
	submit("webhook-add", url.Values{"name": {"dead"}, "url": {"http://127.0.0.1:1/planted"}, "kinds": {"node"}}, "whsec_")
	submit("webhook-test?name=dead", url.Values{}, "Queued delivery 1")
	p.waitForAttempts("dead", 1, 1)
	visit("/webhooks", nil, "http://127.0.0.1:1", "Failing")
	visit("/webhooks/dead?state=failed", nil, `href="/webhooks/dead/1"`, "connection refused")
	visit("/webhooks/dead/1", nil, "msg_", "operator:admin")
	submit("webhook-redeliver?name=dead&delivery=1", url.Values{}, "Queued delivery 1")
	submit("webhook-rm?name=dead", url.Values{}, "Removed webhook dead")
	visit("/webhooks", nil, "No webhooks")
}
