package httpapi_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/testbed"
)

// ownedStore is a service that keeps one list of owned resources.
type ownedStore struct {
	*fake
	list string
}

type ownedSession struct {
	httpapi.Session
	store *ownedStore
}

func (o *ownedStore) As(c api.Caller) httpapi.Session { return ownedSession{o.fake.As(c), o} }

func (s ownedSession) SetLinkOwnedJSON(_ context.Context, list string, _ int) error {
	s.store.list = list
	return nil
}

func (s ownedSession) LinkOwnedJSON(context.Context) (json.RawMessage, error) {
	return []byte(s.store.list), nil
}

func TestOwnedListIsCheckedByEntry(t *testing.T) {
	const entry = `{"ref":"file:/a","origin":"","since":"0001-01-01T00:00:00Z","generation":0}`
	long := strings.Replace(entry, "}", `,"original":"`+strings.Repeat("/a", 450_000)+`"}`, 1)
	var manyFields string
	for i := range 100 {
		manyFields += fmt.Sprintf(`"new%d":0,`, i)
	}
	for i, c := range []struct{ body, stored, field string }{
		{body: `{}`, stored: `[]`},
		{body: `{"owned":null}`, stored: `[]`},
		{body: `{"owned":[{"ref":"file:/a\u001b[2J"}]}`, stored: "[" + entry + "]"},
		{body: `{"new":[{}], "owned":[{"ref":"file:/a","new":1}, {"ref":"file:/a"}]} `, stored: "[" + entry + "," + entry + "]"},
		{body: `{"owned":[` + strings.Repeat(long+",", 4) + entry + `]}`, stored: "[" + strings.Repeat(long+",", 4) + entry + "]"},
		{body: `{"owned":[{"ref":"` + strings.Repeat("x", 2<<20) + `"}]}`, field: "owned"},
		{body: `{"owned":[{},{"since":"0000-01-01T00:00:00Z"}]}`, field: "owned[1].since"},
		{body: `{"owned":[{"ref":1}]}`, field: "owned[0].ref"},
		{body: `{"owned":[{},{"ref":"file:/a","ref":"file:/b"}]}`, field: "owned[1].ref"},
		{body: `{"owned":[` + strings.Repeat(`{"ref":"`+strings.Repeat("x", 190)+`"},`, 39_000) + `{}]}`, field: "owned"},
		{body: `{"owned":[{}],"OWNED":[{}]}`, field: "owned"},
		{body: `{` + manyFields + `"owned":[]}`, field: "body"},
		{body: `{"owned":{}}`, field: "owned"},
		{body: `{"owned":[{}`, field: "body"},
		{body: `{"owned":[{}]`, field: "body"},
		{body: `{"owned":[{} {}]}`, field: "body"},
		{body: `{"owned":[]}{}`, field: "body"},
		{body: `[]`, field: "body"},
	} {
		store := &ownedStore{fake: new(fake)}
		w := send(httpapi.New(store, httpapi.Options{}), "PUT", "/v1/link/owned", "node", c.body)
		if store.list != c.stored || c.field != "" && (w.Code != 400 || problemOf(t, w).Errors[0].Field != c.field) {
			t.Errorf("case %d: %d %s, stored %.200s", i, w.Code, w.Body, store.list)
		}
	}
}

// stalledWriter is a response that the client does not read until resume is closed.
type stalledWriter struct {
	http.ResponseWriter
	resume chan struct{}
}

func (w stalledWriter) Write(b []byte) (int, error) { <-w.resume; return len(b), nil }

func TestUnreadHugeResponsesAreLimited(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		huge := `[{"ref":"` + strings.Repeat("x", 2<<20) + `"}]`
		store, resume := &ownedStore{new(fake), huge}, make(chan struct{})
		a, r := httpapi.New(store, httpapi.Options{}), httptest.NewRequest("GET", "/v1/link/owned", nil)
		r.Header.Set("Authorization", "Bearer node")
		go a.ServeHTTP(stalledWriter{httptest.NewRecorder(), resume}, r)
		synctest.Wait()
		if w := send(a, "GET", "/v1/link/owned", "node", ""); w.Code != 503 || w.Header().Get("Retry-After") == "" {
			t.Errorf("beside an unread response: status %d", w.Code)
		}
		close(resume)
		synctest.Wait()
		if w := send(a, "GET", "/v1/link/owned", "node", ""); w.Body.String() != `{"owned":`+huge+"}\n" {
			t.Errorf("afterwards: %d %.200s", w.Code, w.Body)
		}
	})
}

// The limit holds for a body of unknown length, and for text that grows when it is stored.
func TestBodiesAreMeasuredAsStored(t *testing.T) {
	a := httpapi.New(new(fake), httpapi.Options{})
	for _, c := range []struct {
		text          string
		count, status int
	}{{"x", 8_000_000, 204}, {"x", 8 << 20, 413}, {"<", 1_000_000, 204}, {"<", 2_000_000, 413}, {"\u2028", 2_000_000, 413}} {
		body := io.MultiReader(strings.NewReader(`{"lines":[{"reason":"` + strings.Repeat(c.text, c.count) + `"}]}`))
		r, w := httptest.NewRequest("POST", "/v1/link/report", body), httptest.NewRecorder()
		r.Header.Set("Authorization", "Bearer node")
		if a.ServeHTTP(w, r); w.Code != c.status {
			t.Errorf("%d times %q: status %d, want %d", c.count, c.text, w.Code, c.status)
		}
	}
}
