package httpapi_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/testbed"
)

// Events emits two events and a checkpoint, then fails as if the consumer were too
// slow. With the subject "never" it blocks until its context ends instead.
func (s session) Events(c ctx, q api.EventQuery, f func(api.FeedEvent) error) error {
	if err := s.fake.recordCall("Events", q); err != nil {
		return err
	}
	change, progress := filled[api.FeedEvent](), filled[api.FeedEvent]()
	change.Detail = []byte(`{"text":"one\ntwo: three"}`)
	progress.ID = 0
	for _, e := range []api.FeedEvent{change, progress, {ID: 99}} {
		if err := f(e); err != nil {
			return err
		}
	}
	if q.Subject == "never" {
		<-c.Done()
		return c.Err()
	}
	return api.Problemf(api.CodeUnavailable, "too slow")
}

// TestEventsWireFormat checks the stream as a browser receives it.
func TestEventsWireFormat(t *testing.T) {
	f := new(fake)
	a := httpapi.New(f, httpapi.Options{})
	srv, _ := serve(t, a)
	t.Cleanup(a.Drain)
	open := func(header, value, query string) *http.Response {
		t.Helper()
		r, _ := http.NewRequestWithContext(t.Context(), "GET", srv.URL+"/v1/events"+query, nil)
		r.Header.Set("Authorization", "Bearer viewer")
		if header != "" {
			r.Header.Set(header, value)
		}
		resp, err := srv.Client().Do(r)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { resp.Body.Close() })
		return resp
	}
	resp := open("Last-Event-ID", "41", "?after=3")
	b, _ := io.ReadAll(resp.Body)
	want := "id: 2\nevent: text-3\ndata: {\"id\":2,\"kind\":\"text-3\",\"subject\":\"text-4\",\"at\":\"2023-11-14T22:13:25Z\",\"actor\":\"text-6\",\"detail\":{\"text\":\"one\\ntwo: three\"}}\n\n" +
		"event: text-3\ndata: {\"kind\":\"text-3\",\"subject\":\"text-4\",\"at\":\"2023-11-14T22:13:25Z\",\"actor\":\"text-6\",\"detail\":{\"n\":7}}\n\n" +
		": checkpoint\nid: 99\n\n" +
		"event: end\ndata: {\"title\":\"unavailable\",\"status\":503,\"detail\":\"too slow\",\"code\":\"unavailable\"}\n\n"
	if string(b) != want || resp.Header.Get("Content-Type") != "text/event-stream" {
		t.Errorf("%s\n%s\nwant\n%s", resp.Header.Get("Content-Type"), b, want)
	}
	if calls := f.takeCalls(); len(calls) != 1 || !strings.Contains(calls[0], `"After":41`) {
		t.Errorf("calls %q", calls)
	}
	for _, bad := range []string{"x", "-1", ""} {
		if resp := open("Last-Event-ID", bad, "?after=3"); bad != "" && resp.StatusCode != 400 {
			t.Errorf("Last-Event-ID %q: %s", bad, resp.Status)
		}
	}
	// A shutdown ends the stream with a final event.
	resp = open("", "", "?subject=never")
	in := bufio.NewReader(resp.Body)
	for line := ""; line != ": checkpoint\n"; {
		var err error
		if line, err = in.ReadString('\n'); err != nil {
			t.Fatal(err)
		}
	}
	a.Drain()
	rest, err := io.ReadAll(in)
	if err != nil || !strings.Contains(string(rest), "event: end\ndata: {") || !strings.Contains(string(rest), "shutting down") {
		t.Errorf("%v, %q", err, rest)
	}
}

// TestStreamEndsWithItsKey checks that revoking a credential ends its stream, even an
// idle one.
func TestStreamEndsWithItsKey(t *testing.T) {
	f := &revokingService{fake: new(fake), revoked: make(chan struct{})}
	r := httptest.NewRequest("GET", "/v1/events?subject=never", nil) // blocks forever
	r.Header.Set("Authorization", "Bearer viewer")
	w := httptest.NewRecorder()
	httpapi.New(f, httpapi.Options{}).ServeHTTP(w, r)
	if b := w.Body.String(); strings.Count(b, "data: ") != 3 || !strings.Contains(b, "event: end\ndata: {\"title\":\"unauthenticated\"") {
		t.Errorf("%s", b)
	}
}

// revokingService revokes the caller's credentials once the past events have been sent.
type revokingService struct {
	*fake
	revoked chan struct{}
}

func (f *revokingService) As(api.Caller) httpapi.Session {
	return revokingSession{session{stub{f.fake}}, f.revoked}
}

type revokingSession struct {
	session
	all chan struct{}
}

func (s revokingSession) Events(c ctx, q api.EventQuery, f func(api.FeedEvent) error) error {
	return s.session.Events(c, q, func(e api.FeedEvent) error {
		if err := f(e); err != nil || e.Kind != "" {
			return err
		}
		close(s.all)
		return nil
	})
}

func (f *revokingService) WatchTrust(c ctx, _ httpapi.Credentials, _ string, _ func(api.Caller) error, revoke func(error)) func() {
	go func() {
		select {
		case <-f.revoked:
			revoke(api.Problemf(api.CodeUnauthenticated, "this key is not known, has expired or was revoked"))
		case <-c.Done():
		}
	}()
	return func() {}
}

// TestOpenRequestsAreLimited checks that requests beyond a concurrency limit get an
// immediate 503 with Retry-After, and that released slots are reused.
func TestOpenRequestsAreLimited(t *testing.T) {
	for _, c := range []struct {
		name, path, bearer string
		bound              int
		other, otherBearer string // a request that must still succeed
	}{
		{"event streams", "/v1/events?subject=never", "viewer", 256, "/v1/audit?subject=never&wait=0", "viewer"},
		{"long polls", "/v1/audit?subject=never&wait=60", "viewer", 4096, "/v1/agent/register/status?poll_token=t&wait=1", ""},
		{"anonymous long polls", "/v1/agent/register/status?poll_token=never&wait=60", "", 4096, "/v1/audit?wait=1", "viewer"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := &blockingService{fake: new(fake)}
			a := httpapi.New(f, httpapi.Options{})
			ask := func(ctx context.Context, path, bearer string) *httptest.ResponseRecorder {
				r := httptest.NewRequestWithContext(ctx, "GET", path, nil)
				if bearer != "" {
					r.Header.Set("Authorization", "Bearer "+bearer)
				}
				w := httptest.NewRecorder()
				a.ServeHTTP(w, r)
				return w
			}
			ctx, end := context.WithCancel(t.Context())
			var held sync.WaitGroup
			defer held.Wait()
			defer end()
			for range c.bound {
				held.Go(func() { ask(ctx, c.path, c.bearer) })
			}
			testbed.WaitFor(t, "the requests to be held", func() bool { return f.waiting.Load() >= int64(c.bound) })
			w := ask(t.Context(), c.path, c.bearer)
			if w.Code != 503 || w.Header().Get("Retry-After") != "1" || w.Header().Get("Content-Type") != "application/problem+json" {
				t.Errorf("over the limit: %d %v %s", w.Code, w.Header(), w.Body)
			}
			if !strings.Contains(w.Body.String(), fmt.Sprintf("the limit is %d for ", c.bound)) {
				t.Errorf("the refusal does not name the limit: %s", w.Body)
			}
			if w := ask(t.Context(), c.other, c.otherBearer); w.Code != 200 {
				t.Errorf("%s: %d %s", c.other, w.Code, w.Body)
			}
			held.Go(func() { ask(ctx, c.path, "admin") })
			if c.bearer != "" { // an anonymous route ignores credentials
				testbed.WaitFor(t, "an admin's request to be held", func() bool { return f.waiting.Load() > int64(c.bound) })
			}
			end()
			held.Wait()
			f.waiting.Store(0)
			ctx, end = context.WithCancel(t.Context())
			defer end()
			held.Go(func() { ask(ctx, c.path, c.bearer) })
			testbed.WaitFor(t, "another request to be held", func() bool { return f.waiting.Load() > 0 })
		})
	}
}

// blockingService counts the requests that are blocked in it.
type blockingService struct {
	*fake
	waiting atomic.Int64
}

func (p *blockingService) As(api.Caller) httpapi.Session {
	return blockingSession{session{stub{p.fake}}, p}
}

type blockingSession struct {
	session
	p *blockingService
}

func (r blockingSession) wait(c ctx) error {
	r.p.waiting.Add(1)
	<-c.Done()
	return c.Err()
}

func (r blockingSession) Events(c ctx, _ api.EventQuery, _ func(api.FeedEvent) error) error {
	return r.wait(c)
}

func (r blockingSession) Audit(c ctx, q api.AuditFilter) (api.Page[api.AuditEntry], error) {
	if q.Subject == "never" && q.Wait > 0 {
		return api.Page[api.AuditEntry]{}, r.wait(c)
	}
	return api.Page[api.AuditEntry]{}, nil
}

func (r blockingSession) RegisterStatus(c ctx, token string, _ time.Duration) (api.RegisterStatus, error) {
	if token == "never" {
		return api.RegisterStatus{}, r.wait(c)
	}
	return api.RegisterStatus{}, nil
}
