package httpapi_test

import (
	"io"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/internal/control/httpapi"
)

// TestNodeLargeBodiesAreLimited checks that a node can send only two large bodies at
// once, so that it cannot exhaust memory before the rate limit applies.
func TestNodeLargeBodiesAreLimited(t *testing.T) {
	a := httpapi.New(new(fake), httpapi.Options{})
	const at = "/v1/link/report"
	report := func(bytes int) string {
		return `{"generation":1,"trigger":"timer","started":"2026-01-01T00:00:00Z","finished":"2026-01-01T00:00:00Z","version":"v","outcome":"ok","lines":[{"ref":"file:/a","outcome":"ok","reason":"` +
			strings.Repeat("x", bytes) + `"}]}`
	}
	var stalled []*io.PipeWriter
	done := make(chan int, 2)
	for range 2 {
		r, w := io.Pipe()
		req := httptest.NewRequest("POST", at, r) // unknown length counts as large
		req.Header.Set("Authorization", "Bearer node")
		req.Header.Set("Content-Type", "application/json")
		out := httptest.NewRecorder()
		go func() { a.ServeHTTP(out, req); done <- out.Code }()
		if _, err := w.Write([]byte("{")); err != nil { // returns once the handler reads
			t.Fatal(err)
		}
		stalled = append(stalled, w)
	}
	if w := send(a, "POST", at, "node", report(70_000)); w.Code != 503 || w.Header().Get("Retry-After") == "" {
		t.Errorf("the third large body: %d %s", w.Code, w.Body)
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
func TestOperatorHugeBodiesAreQueued(t *testing.T) { synctest.Test(t, testOperatorHugeBodies) }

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
