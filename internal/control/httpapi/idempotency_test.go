package httpapi_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
)

// keyRecorder is a Deduplicator that records keys, and replays the key "used".
type keyRecorder struct{ keys []string }

func (k *keyRecorder) ExecuteOnce(c context.Context, r httpapi.IdempotentRequest, execute func(context.Context) httpapi.Response) (httpapi.Response, bool, error) {
	k.keys = append(k.keys, r.Key)
	return execute(c), r.Key == "used", nil
}

// The client retries a call that it gave a key, so the server must honor the key of each.
func TestClientKeysAreHonored(t *testing.T) {
	recorder := new(keyRecorder)
	var sent []string
	observe := func(_ *api.Operation, r *http.Request) {
		if key := r.Header.Get(api.IdempotencyKeyHeader); key != "" {
			sent = append(sent, strings.Trim(key, `"`))
		}
	}
	_, remote := serve(t, asPermitted(httpapi.New(new(fake), httpapi.Options{Deduplicator: recorder}), observe))
	for _, q := range methodCalls() {
		if _, err := q.invoke(t.Context(), remote); !slices.Equal(sent, recorder.keys) {
			t.Fatalf("%s: %v; the client sent %d keys and the server used %d", q.name, err, len(sent), len(recorder.keys))
		}
	}
	if len(sent) < 35 {
		t.Errorf("only %d calls had a key", len(sent))
	}
}

func TestIdempotencyKeyHeader(t *testing.T) {
	for _, c := range []struct {
		header      []string
		query, body string
		status      int
		want        []string
	}{
		{[]string{"bare"}, "", "", 204, []string{"bare"}},
		{[]string{`"a \"b\""`}, "", "", 204, []string{`a "b"`}},
		{[]string{"used"}, "", "", 204, []string{"used"}},
		{[]string{"k"}, "?dry_run=true", "", 204, nil},
		{[]string{"k"}, "", strings.Repeat(" ", 2<<20), 413, nil},
		{[]string{""}, "", "", 400, nil},
		{[]string{`"open`}, "", "", 400, nil},
		{[]string{"ü"}, "", "", 400, nil},
		{[]string{strings.Repeat("k", 256)}, "", "", 400, nil},
		{[]string{"a", "b"}, "", "", 400, nil},
	} {
		f, recorder, w := new(fake), new(keyRecorder), httptest.NewRecorder()
		r := httptest.NewRequest(http.MethodDelete, "/v1/webhooks/w"+c.query, strings.NewReader(c.body))
		r.Header = http.Header{"Authorization": {"Bearer admin"}, api.IdempotencyKeyHeader: c.header}
		httpapi.New(f, httpapi.Options{Deduplicator: recorder}).ServeHTTP(w, r)
		replayed := w.Header().Get(api.IdempotencyReplayedHeader) == "true"
		if w.Code != c.status || !slices.Equal(recorder.keys, c.want) || replayed != (c.header[0] == "used") || (len(f.takeCalls()) > 0) != (c.status == 204) {
			t.Errorf("%.20q%s: status %d, keys %q, replayed %v", c.header, c.query, w.Code, recorder.keys, replayed)
		}
	}
}
