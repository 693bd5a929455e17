package httpapi_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/testbed"
)

func TestOnlyNodesWaitInTheFleetQueue(t *testing.T) {
	testbed.Synctest(t, func(t *testing.T) {
		queue := ratelimit.NewQueue(1, 1)
		missed := ""
		a, began := httpapi.New(new(fake), httpapi.Options{FleetQueue: queue, OnMissedTurn: func(node string) { missed += node }}), time.Now()
		if err := queue.Acquire(t.Context(), "another node", 0); err != nil {
			t.Fatal(err)
		}
		if w := send(a, "GET", "/v1/status", "admin", ""); w.Code != 200 || time.Since(began) > 0 {
			t.Errorf("an operator got %d after %v", w.Code, time.Since(began))
		}
		w := send(a, "PUT", "/v1/link/health", "node", `{"health":[]}`)
		if w.Code != 503 || w.Header().Get("Retry-After") != "10" || !strings.Contains(w.Body.String(), api.TypeBusy) {
			t.Errorf("a node without a turn: %d %v %s", w.Code, w.Header(), w.Body)
		}
		if first, second := queue.LongestWait(), queue.LongestWait(); first != ratelimit.TurnTimeout || second != 0 {
			t.Errorf("the longest wait is %v, and then %v", first, second)
		}
		if w := send(a, "PUT", "/v1/link/services", "node", `{}`); w.Code != 503 {
			t.Errorf("a small request without a turn: %d %s", w.Code, w.Body)
		}
		queue.Release("another node")
		for range 2 { // the first must release its slot
			if w := send(a, "PUT", "/v1/link/health", "node", `{"health":[]}`); w.Code != 204 {
				t.Errorf("a node with a turn: %d %s", w.Code, w.Body)
			}
		}
		if missed != "nn" {
			t.Errorf("the missed turns are those of %q, want node n twice", missed)
		}
	})
}
