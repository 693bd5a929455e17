package client

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// newTestClient returns a client of a server whose handler h receives the request
// number, starting at 1.
func newTestClient(t *testing.T, h func(n int, w http.ResponseWriter, r *http.Request)) (*Client, *atomic.Int32) {
	t.Helper()
	n := new(atomic.Int32)
	srv := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { h(int(n.Add(1)), w, r) }))
	t.Cleanup(srv.Close)
	c, err := New(srv.URL+"/", "musop_abc_secret", Trust{CA: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw})})
	if err != nil {
		t.Fatal(err)
	}
	c.Pause = func(context.Context, time.Duration) {}
	t.Cleanup(c.Close)
	return c, n
}

func writeProblem(w http.ResponseWriter, status int, body string) {
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	_, _ = w.Write([]byte(body))
}

const unavailableBody = `{"title":"unavailable","status":503,"code":"unavailable","detail":"the database is down","retry_after":3}`

func TestOperationSetsTheTimeout(t *testing.T) {
	c, _ := newTestClient(t, func(_ int, _ http.ResponseWriter, r *http.Request) {
		select {
		case <-r.Context().Done():
		case <-time.After(callTimeout / 3):
		}
	})
	op := &api.Operation{Route: "GET /slow", Retry: api.RetryNever, Timeout: time.Millisecond}
	if err := c.do(t.Context(), newCall(op)); err == nil {
		t.Error("the call outlasted its operation's timeout")
	}
}

// TestRetries checks that only safe calls are retried.
func TestRetries(t *testing.T) {
	c, n := newTestClient(t, func(n int, w http.ResponseWriter, r *http.Request) {
		if n < 3 {
			writeProblem(w, 503, unavailableBody)
			return
		}
		_, _ = w.Write([]byte(`{"items":[{"node_id":"n"}]}`))
	})
	var pauses []time.Duration
	c.Pause = func(_ context.Context, d time.Duration) { pauses = append(pauses, d) }
	nodes, err := api.All(t.Context(), c.Nodes, api.NodeFilter{})
	if err != nil || len(nodes) != 1 || n.Load() != 3 {
		t.Fatalf("%v %v after %d requests", nodes, err, n.Load())
	}
	if len(pauses) != 2 || pauses[0] != 3*time.Second {
		t.Errorf("paused %v, want the Retry-After delay", pauses)
	}

	for name, ask := range map[string]func(c *Client) error{
		"POST":         func(c *Client) error { _, err := c.ApproveCode(t.Context(), api.CodeApproval{Code: "x"}); return err },
		"DELETE":       func(c *Client) error { return c.RevokeKey(t.Context(), "x") },
		"key delivery": func(c *Client) error { _, err := c.RegisterStatus(t.Context(), "x", 0); return err },
		"PUT":          func(c *Client) error { return c.PutBlob(t.Context(), "x", 1, strings.NewReader("x")) },
	} {
		c, n := newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) { writeProblem(w, 503, unavailableBody) })
		if err := ask(c); !api.IsCode(err, api.CodeUnavailable) || n.Load() != 1 {
			t.Errorf("%s: %v after %d requests, want one", name, err, n.Load())
		}
	}

	c, n = newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) { writeProblem(w, 503, unavailableBody) })
	if _, err := api.All(t.Context(), c.Nodes, api.NodeFilter{}); !api.IsCode(err, api.CodeUnavailable) || n.Load() != maxAttempts {
		t.Errorf("%v after %d requests, want %d", err, n.Load(), maxAttempts)
	}
	c, n = newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) { writeProblem(w, 404, `{"code":"not_found"}`) })
	if _, err := c.Node404(t.Context()); !api.IsCode(err, api.CodeNotFound) || n.Load() != 1 {
		t.Errorf("%v after %d requests, want one", err, n.Load())
	}
}

func (c *Client) Node404(ctx context.Context) (api.Registration, error) {
	return c.Registration(ctx, "nobody")
}

// TestNonMusterResponses checks the errors for responses from proxies and other
// servers.
func TestNonMusterResponses(t *testing.T) {
	c, _ := newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) {
		http.Error(w, "<html>go away", http.StatusForbidden)
	})
	_, err := api.All(t.Context(), c.Keys, api.KeyFilter{})
	var p *api.Problem
	if !errors.As(err, &p) || p.Status != 403 || p.Code != api.CodeForbidden || strings.Contains(err.Error(), "html") {
		t.Errorf("%v", err)
	}
	c, _ = newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) { _, _ = w.Write([]byte("<html>")) })
	if _, err = api.All(t.Context(), c.Keys, api.KeyFilter{}); err == nil || !strings.Contains(err.Error(), "is https://") {
		t.Errorf("%v", err)
	}
	c, n := newTestClient(t, func(n int, w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, "https://192.0.2.1/", http.StatusTemporaryRedirect)
	})
	if _, err = api.All(t.Context(), c.Keys, api.KeyFilter{}); err == nil || n.Load() != 1 {
		t.Errorf("a redirect was followed: %v after %d requests", err, n.Load())
	}
}

// TestErrorsContainNoSecrets checks that errors contain neither the token nor a poll
// token.
func TestErrorsContainNoSecrets(t *testing.T) {
	c, err := New("https://127.0.0.1:1", "mus_aaaa_planted", Trust{})
	if err != nil {
		t.Fatal(err)
	}
	c.Pause = func(context.Context, time.Duration) {}
	_, err = c.RegisterStatus(t.Context(), "planted", time.Second)
	if err == nil || strings.Contains(err.Error(), "planted") || !strings.Contains(err.Error(), "https://127.0.0.1:1") {
		t.Errorf("%v", err)
	}
}

func TestTrust(t *testing.T) {
	srv := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = w.Write([]byte(`{}`)) }))
	defer srv.Close()
	sum := sha256.Sum256(srv.Certificate().Raw)
	right := hex.EncodeToString(sum[:])
	var colons strings.Builder
	for i, b := range sum {
		if i > 0 {
			colons.WriteByte(':')
		}
		colons.WriteString(strings.ToUpper(hex.EncodeToString([]byte{b})))
	}
	for name, c := range map[string]struct {
		trust Trust
		ok    bool
	}{
		"fingerprint":       {Trust{Fingerprint: right}, true},
		"with colons":       {Trust{Fingerprint: colons.String()}, true},
		"as musterd ca":     {Trust{Fingerprint: "sha256:" + right}, true},
		"wrong fingerprint": {Trust{Fingerprint: strings.Repeat("ab", 32)}, false},
		"CA":                {Trust{CA: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw})}, true},
		"system":            {Trust{}, false},
	} {
		cl, err := New(srv.URL, "", c.trust)
		if err != nil {
			t.Fatal(err)
		}
		cl.Pause = func(context.Context, time.Duration) {}
		if _, err := cl.Version(t.Context()); (err == nil) != c.ok {
			t.Errorf("%s: %v", name, err)
		}
		cl.Close()
	}
	for _, bad := range []Trust{{Fingerprint: "abc"}, {CA: []byte("not PEM")}} {
		if _, err := New(srv.URL, "", bad); err == nil {
			t.Errorf("%v was accepted", bad)
		}
	}
	for _, bad := range []string{"http://x", "x", "", "https://"} {
		if _, err := New(bad, "", Trust{}); err == nil {
			t.Errorf("address %q was accepted", bad)
		}
	}
}

// TestCallEndsWithContext cancels a call to a server that never responds.
func TestCallEndsWithContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	c, _ := newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) {
		cancel()
		<-r.Context().Done()
		panic(http.ErrAbortHandler) // returning would send a response, which the client might still read
	})
	if _, err := api.All(ctx, c.Nodes, api.NodeFilter{}); !errors.Is(err, context.Canceled) {
		t.Errorf("%v", err)
	}
}

func TestPathValuesAreEscaped(t *testing.T) {
	for _, c := range []struct{ in, want string }{
		{"52:54:00:00:00:01", "/v1/x/52:54:00:00:00:01"}, {"a/b", "/v1/x/a%2Fb"}, {"..", "/v1/x/-"}, {"", "/v1/x/-"}, {"a?b#c%", "/v1/x/a%3Fb%23c%25"},
	} {
		if got := newCall(&api.Operation{Route: "GET /v1/x/{id}"}).withPath("id", c.in).path; got != c.want {
			t.Errorf("%q: %s, want %s", c.in, got, c.want)
		}
	}
}

// TestDependencies keeps the package small, because the agent links it and runs as
// root.
func TestDependencies(t *testing.T) {
	out, err := exec.Command("go", "list", "-deps", ".").Output()
	if err != nil {
		t.Fatal(err)
	}
	for _, dep := range strings.Fields(string(out)) {
		// The standard library's future jsontext, and the order of package versions, which the agent needs anyway.
		if strings.HasPrefix(dep, "github.com/go-json-experiment/json/") || strings.HasPrefix(dep, "github.com/knqyf263/") {
			continue
		}
		for _, no := range []string{"database/sql", "html/template", "text/template", "github.com/", "muster.internal/internal/"} {
			if strings.HasPrefix(dep, no) {
				t.Errorf("client links %s", dep)
			}
		}
	}
}

func TestPutBlobSendsItsSize(t *testing.T) {
	var got bytes.Buffer
	c, _ := newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) {
		if r.ContentLength != 5 {
			t.Errorf("Content-Length %d", r.ContentLength)
		}
		_, _ = got.ReadFrom(r.Body)
	})
	if err := c.PutBlob(t.Context(), "sha256:x", 5, strings.NewReader("hello and more")); err != nil || got.String() != "hello" {
		t.Errorf("%v %q", err, got.String())
	}
}

func TestNodeSendsLargeBodyInSmallRecords(t *testing.T) {
	report := resource.Report{Version: strings.Repeat("x", 300<<10)}
	c, _ := newTestClient(t, func(_ int, w http.ResponseWriter, r *http.Request) {
		// A Read with a large buffer returns what one TLS record holds.
		buffer, total, largest := make([]byte, 64<<10), 0, 0
		for err := error(nil); err == nil; {
			var n int
			n, err = r.Body.Read(buffer)
			total, largest = total+n, max(largest, n)
		}
		if int64(total) != r.ContentLength || largest != smallRecord {
			t.Errorf("received %d of %d bytes, in records of up to %d", total, r.ContentLength, largest)
		}
		w.WriteHeader(http.StatusNoContent)
	})
	c.hasCertificate = true
	if err := c.LinkReport(t.Context(), report); err != nil {
		t.Fatal(err)
	}
}
