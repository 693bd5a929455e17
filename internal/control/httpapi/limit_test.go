package httpapi_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/testbed"
)

// TestNodeLargeBodiesAreLimited checks that a node can send only one huge body at
// a time and four large ones, so that it cannot exhaust memory before the rate limit applies.
func TestNodeLargeBodiesAreLimited(t *testing.T) {
	a := httpapi.New(new(fake), httpapi.Options{})
	const at = "/v1/link/report"
	report := func(bytes int) string {
		return `{"generation":1,"trigger":"timer","started":"2026-01-01T00:00:00Z","finished":"2026-01-01T00:00:00Z","version":"v","outcome":"ok","lines":[{"ref":"file:/a","outcome":"ok","reason":"` +
			strings.Repeat("x", bytes) + `"}]}`
	}
	var stalled []*io.PipeWriter
	done := make(chan int, 5)
	for _, size := range []int64{-1, 1 << 20, 1 << 20, 1 << 20, 1 << 20} { // unknown length counts as the largest
		r, w := io.Pipe()
		req := httptest.NewRequest("POST", at, r)
		req.ContentLength = size
		req.Header.Set("Authorization", "Bearer node")
		req.Header.Set("Content-Type", "application/json")
		out := httptest.NewRecorder()
		go func() { a.ServeHTTP(out, req); done <- out.Code }()
		if _, err := w.Write([]byte("{")); err != nil { // returns once the handler reads
			t.Fatal(err)
		}
		stalled = append(stalled, w)
	}
	for _, size := range []int{70_000, 2_000_000} {
		if w := send(a, "POST", at, "node", report(size)); w.Code != 503 || w.Header().Get("Retry-After") == "" ||
			!strings.Contains(w.Body.String(), "16777216 bytes in total") {
			t.Errorf("another body of %d bytes: %d %s", size, w.Code, w.Body)
		}
	}
	if w := send(a, "POST", at, "node", report(10)); w.Code != 204 {
		t.Errorf("a small body: %d %s", w.Code, w.Body)
	}
	for _, w := range stalled {
		w.Close()
		if code := <-done; code != 400 {
			t.Errorf("a truncated body: %d", code)
		}
	}
	if w := send(a, "POST", at, "node", report(2_000_000)); w.Code != 204 {
		t.Errorf("a large body, later: %d %s", w.Code, w.Body)
	}
}

// TestOperatorHugeBodiesAreQueued checks that two huge bodies are read at once, and
// that others wait instead of being rejected.
func TestOperatorHugeBodiesAreQueued(t *testing.T) { testbed.Synctest(t, testOperatorHugeBodies) }

func testOperatorHugeBodies(t *testing.T) {
	a := httpapi.New(new(fake), httpapi.Options{})
	const at = "/v1/nodes/n1/declaration"
	done := map[*io.PipeWriter]chan int{}
	put := func() *io.PipeWriter {
		r, w := io.Pipe()
		req := httptest.NewRequest("PUT", at, r) // unknown length counts as huge
		req.Header.Set("Authorization", "Bearer admin")
		req.Header.Set("Content-Type", "application/json")
		out := httptest.NewRecorder()
		code := make(chan int, 1)
		done[w] = code
		go func() { a.ServeHTTP(out, req); code <- out.Code }()
		return w
	}
	first, second := put(), put()
	for _, w := range []*io.PipeWriter{first, second} {
		if _, err := w.Write([]byte("{")); err != nil { // returns once the handler reads
			t.Fatal(err)
		}
	}
	third, read := put(), make(chan bool, 1)
	go func() { _, err := third.Write([]byte(`{"resources":[]}`)); third.Close(); read <- err == nil }()
	if w := send(a, "PUT", at, "admin", `{"resources":[]}`); w.Code != 200 {
		t.Errorf("a small one: %d %s", w.Code, w.Body)
	}
	synctest.Wait()
	select {
	case <-read:
		t.Error("the third body was read while two were in progress")
	default:
	}
	first.Close()
	if code := <-done[first]; code != 400 {
		t.Errorf("a truncated body: %d", code)
	}
	if !<-read {
		t.Error("the third body was never read")
	}
	if code := <-done[third]; code != 200 {
		t.Errorf("the third body, after waiting: %d", code)
	}
	second.Close()
	if code := <-done[second]; code != 400 {
		t.Errorf("the second truncated body: %d", code)
	}
}

// startHugeRequest sends the headers of a request with a body of 7 MiB, which never arrives. It returns the response's status.
func startHugeRequest(t *testing.T, a *httpapi.API, route, token string) <-chan int {
	body, sender := io.Pipe()
	t.Cleanup(func() { sender.Close() })
	method, path, _ := strings.Cut(route, " ")
	r := httptest.NewRequestWithContext(t.Context(), method, path, body)
	r.ContentLength = 7 << 20
	r.Header.Set("Authorization", "Bearer "+token)
	r.Header.Set("Content-Type", "application/json")
	status := make(chan int, 1)
	go func() {
		w := httptest.NewRecorder()
		a.ServeHTTP(w, r)
		status <- w.Code
	}()
	synctest.Wait()
	return status
}

func TestHugeBodiesKeepASlotForAdmins(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		f := &revokingService{fake: new(fake), revoked: make(chan struct{})}
		a := httpapi.New(f, httpapi.Options{})
		const declare = "PUT /v1/nodes/n1/declaration"
		if got := <-startHugeRequest(t, a, "POST /v1/dry-runs", "key-read_only"); got != 413 {
			t.Errorf("the huge dry run of a key that may declare nothing got %d, want 413", got)
		}
		startHugeRequest(t, a, declare, "key-deploy")
		queued := startHugeRequest(t, a, declare, "key-full")
		huge := `{"resources":[]}` + strings.Repeat(" ", 7<<20)
		if w := send(a, "PUT", "/v1/nodes/n1/declaration", "admin", huge); w.Code != 200 {
			t.Errorf("an admin's huge declaration got %d %s, want 200", w.Code, w.Body)
		}
		close(f.revoked)
		if got := <-queued; got != 401 {
			t.Errorf("a queued request whose key was revoked got %d, want 401", got)
		}
	})
}

func TestLongTextIsRefusedBeforeItsHandler(t *testing.T) {
	f := new(fake)
	body := fmt.Sprintf(`{"node_ids":["n1"],"give_up":{"n1":[%q]}}`, strings.Repeat("x", 1025))
	w := send(httpapi.New(f, httpapi.Options{}), "POST", "/v1/reboots", "maintainer", body)
	if want := "has 1025 bytes, and may have at most 1024"; w.Code != 400 || !strings.Contains(w.Body.String(), want) {
		t.Errorf("got %d %s, want 400 and %q", w.Code, w.Body, want)
	}
	if calls := f.takeCalls(); len(calls) > 0 {
		t.Errorf("the request caused the calls %.80q, want none", calls)
	}
}

type readDeadlineRecorder struct {
	*httptest.ResponseRecorder
	deadline time.Time
}

func (d *readDeadlineRecorder) SetReadDeadline(t time.Time) error { d.deadline = t; return nil }

// TestUnreadBodiesHaveADeadline checks that a client cannot hold a connection by withholding
// a body that no handler reads, and that a blob may still take any time.
func TestUnreadBodiesHaveADeadline(t *testing.T) {
	a := httpapi.New(new(fake), httpapi.Options{})
	blob := "/v1/blobs/" + strings.Repeat("a", 64)
	for _, c := range []struct {
		method, path, token string
		limited             bool
	}{{"POST", "/v1/keys", "", true}, {"POST", "/v1/nothing", "", true}, {"PUT", blob, "", true}, {"PUT", blob, "admin", false}} {
		r, w := httptest.NewRequest(c.method, c.path, strings.NewReader("body")), &readDeadlineRecorder{ResponseRecorder: httptest.NewRecorder()}
		if c.token != "" {
			r.Header.Set("Authorization", "Bearer "+c.token)
		}
		if a.ServeHTTP(w, r); w.deadline.IsZero() == c.limited {
			t.Errorf("%+v: status %d, deadline %v", c, w.Code, w.deadline)
		}
	}
}

// TestValuesAreCountedBeforeDecoding checks lenient routes, and strict ones, whose bodies huma
// decodes even if they are invalid.
func TestValuesAreCountedBeforeDecoding(t *testing.T) {
	a := httpapi.New(new(fake), httpapi.Options{})
	many := strings.Repeat("{},", 300_000) + "{}"
	nested := strings.Repeat(`{"differences":[`+strings.Repeat("{},", 999)+"{}]},", 500) + "{}"
	for _, c := range []struct{ method, path, token, field, items string }{
		{"POST", "/v1/link/report", "node", "lines", many},
		{"POST", "/v1/link/report", "node", "lines", nested},
		{"POST", "/v1/link/report", "node", "unknown", strings.Repeat("[", 100)},
		{"PUT", "/v1/link/owned", "node", "owned", many},
		{"PUT", "/v1/link/health", "node", "health", many},
		{"PUT", "/v1/link/hardware", "node", "disks", many},
		{"POST", "/v1/agent/refresh", "key-agent", "disks", many},
		{"POST", "/v1/booter/traces", "key-booter", "traces", many},
		{"POST", "/v1/dry-runs", "viewer", "requests", many},
	} {
		body := strings.NewReader(`{"` + c.field + `":[` + c.items + strings.Repeat(" ", 10_000) + "]}")
		r, w := httptest.NewRequest(c.method, c.path, body), httptest.NewRecorder()
		r.Header.Set("Authorization", "Bearer "+c.token)
		if a.ServeHTTP(w, r); w.Code != 400 || problemOf(t, w).Errors[0].Field != c.field || len(c.items) > 1000 && c.items != nested && body.Len() == 0 {
			t.Errorf("%s %s: %d %s, with %d bytes unread", c.path, c.field, w.Code, w.Body, body.Len())
		}
	}
}

// slowVerifier is a service whose audit verification waits for a signal.
type slowVerifier struct {
	*fake
	running atomic.Int64
	finish  chan struct{}
}

type slowVerifierSession struct {
	httpapi.Session
	v *slowVerifier
}

func (v *slowVerifier) As(c api.Caller) httpapi.Session { return slowVerifierSession{v.fake.As(c), v} }

func (s slowVerifierSession) VerifyAudit(context.Context) (api.AuditVerdict, error) {
	s.v.running.Add(1)
	<-s.v.finish
	return api.AuditVerdict{}, nil
}

func TestExpensiveRequestsAreQueued(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		v := &slowVerifier{fake: new(fake), finish: make(chan struct{})}
		a, codes := httpapi.New(v, httpapi.Options{}), make(chan int, 10)
		for _, c := range []struct {
			token   string
			running int64
		}{{"viewer", 1}, {"viewer", 1}, {"maintainer", 2}, {"key-full", 2}, {"admin", 3}, {"admin", 3}} {
			go func() { codes <- send(a, "GET", "/v1/audit/verify", c.token, "").Code }()
			if synctest.Wait(); v.running.Load() != c.running {
				t.Errorf("%d requests run after one from %s, want %d", v.running.Load(), c.token, c.running)
			}
		}
		close(v.finish)
		for range 6 {
			if code := <-codes; code != 200 {
				t.Errorf("status %d", code)
			}
		}
	})
}

func TestFailedRequestsDoNotFillTheLog(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		var log strings.Builder
		a := httpapi.New(new(fake), httpapi.Options{Log: slog.New(slog.NewTextHandler(&log, nil))})
		for range 300 {
			send(a, "GET", "/v1/nodes", "", "")
		}
		send(a, "GET", "/v1/keys/a/b", "", "")
		send(a, "GET", "/v1/operators", "viewer", "")
		if n := strings.Count(log.String(), "\n"); n != 101 || !strings.Contains(log.String(), "/v1/operators") {
			t.Errorf("%d lines, want 100 and the operator's", n)
		}
	})
}

// TestBodyLimitsAreAsDeclared sends every operation that takes JSON one byte too many, with and
// without declaring the length.
func TestBodyLimitsAreAsDeclared(t *testing.T) {
	f := new(fake)
	a := httpapi.New(f, httpapi.Options{})
	var document struct {
		Paths map[string]map[string]struct{ RequestBody any }
	}
	if err := json.Unmarshal(a.Document(), &document); err != nil {
		t.Fatal(err)
	}
	for _, o := range api.Operations() {
		if document.Paths[o.Path()][strings.ToLower(o.Method())].RequestBody == nil || o.Consumes != "" {
			continue
		}
		limit := cmp.Or(o.Limits.Body, api.DefaultBodyLimit)
		lengths := []int64{limit + 1}
		if limit <= api.MediumBodyLimit { // TestBodiesAreMeasuredAsStored reads larger ones
			lengths = append(lengths, -1)
		}
		for _, length := range lengths {
			body := strings.NewReader(strings.Repeat(" ", api.MediumBodyLimit+1))
			r, w := httptest.NewRequest(o.Method(), samplePath(o), body), httptest.NewRecorder()
			r.ContentLength = length
			r.Header.Set("Authorization", "Bearer "+permittedToken(o))
			a.ServeHTTP(w, r)
			want := fmt.Sprintf("the request body exceeds %d bytes, the limit for %s", limit, o.Route)
			if w.Code != 413 || problemOf(t, w).Detail != want || len(f.takeCalls()) > 0 {
				t.Errorf("%s with length %d: %d %s", o.Route, length, w.Code, w.Body)
			}
		}
	}
}
