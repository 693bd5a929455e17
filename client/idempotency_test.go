package client

import (
	"net/http"
	"slices"
	"sync"
	"testing"

	"muster.internal/api"
)

func TestCreateIsRetriedOnlyIfKeysAreHonored(t *testing.T) {
	for _, honored := range []bool{true, false} {
		var mu sync.Mutex
		var keys []string
		c, _ := newTestClient(t, func(n int, w http.ResponseWriter, r *http.Request) {
			mu.Lock()
			defer mu.Unlock()
			keys = append(keys, r.Header.Get(api.IdempotencyKeyHeader))
			if honored {
				w.Header().Set(api.IdempotencyTTLHeader, "86400")
			}
			switch n {
			case 2:
				panic(http.ErrAbortHandler) // the response is lost
			case 3:
				writeProblem(w, 503, unavailableBody)
			default:
				_, _ = w.Write([]byte(`{}`))
			}
		})
		if _, err := c.CreateKey(t.Context(), api.CreateKeyRequest{}); err != nil {
			t.Fatal(err)
		}
		_, err := c.WithToken("other").CreateKey(t.Context(), api.CreateKeyRequest{})
		mu.Lock()
		if honored && (err != nil || len(keys) != 4 || keys[0] == keys[1] || keys[1] == "" || len(slices.Compact(keys[1:])) != 1) {
			t.Errorf("got %v after requests with keys %q; want three with the same new key", err, keys)
		}
		if !honored && (err == nil || len(keys) != 2) {
			t.Errorf("got %v after %d requests to a server that ignores keys, want 2", err, len(keys))
		}
		mu.Unlock()
	}
}
