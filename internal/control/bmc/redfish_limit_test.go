package bmc

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/internal/sim/redfish"
)

func TestHealthCheckHasOneBudget(t *testing.T) {
	for name, c := range map[string]struct {
		members  string
		maxPages int32
	}{
		"huge pages":  {strings.Repeat(`{"Id":"1"},`, 50_000), 1},
		"small pages": {strings.Repeat(`{"Id":"1"},`, 500), maxMembers/500 + 1},
		"long texts":  {fmt.Sprintf(`{"Id":%q},`, strings.Repeat("a", 900<<10)), TaskMemory/(900<<10) + 1},
	} {
		server, _ := newServer(redfish.Traits{})
		mux, pages := http.NewServeMux(), new(atomic.Int32)
		mux.Handle("/", server)
		mux.HandleFunc("/redfish/v1/Chassis", func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprintf(w, `{"Members":[%s{"Id":"1"}],"Members@odata.nextLink":"%s?page=%d"}`, c.members, r.URL.Path, pages.Add(1))
		})
		got := summarize(connect(t, listen(t, mux)).Health(t.Context(), ""))
		if !strings.Contains(got, "warning budget: ") || !strings.Contains(got, "unchecked drive/: ") || pages.Load() > c.maxPages {
			t.Errorf("%s: after %d pages:\n%s", name, pages.Load(), got)
		}
	}
}

func TestLargestTaskMakesRoom(t *testing.T) {
	pool := newMemoryPool(1000)
	keep := func(b *budget, size int) error {
		return errorOf(b.readBody(strings.NewReader(strings.Repeat(" ", size))))
	}
	largest, large, fence := pool.newBudget(), pool.newBudget(), pool.newBudget()
	check(t, keep(largest, 550))
	check(t, keep(large, 450))
	check(t, keep(fence, 10))
	wantError(t, largest.err(), errCrowdedOut)
	wantError(t, keep(pool.newBudget(), 600), errCrowdedOut)
	check(t, large.err())
	large.end(nil)
	fence.end(nil)
	if pool.used != 0 || len(pool.kept) != 0 {
		t.Errorf("%d budgets still keep %d bytes", len(pool.kept), pool.used)
	}
}

func TestMeasureJSON(t *testing.T) {
	got := measureJSON([]byte(`{"a\"[,:":[1,{"b":"\\","c":[]},3],"d":{}}`))
	if want := (jsonShape{items: 4, objects: 3, properties: 4, depth: 4}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	// Each level of Fans decodes all those below it again.
	deep := strings.Repeat(`{"Fans":[`, 1000) + strings.Repeat(`]}`, 1000)
	wantError(t, newMemoryPool(TotalMemory).newBudget().decode(t.Context(), []byte(deep), new(resource)), errNotRedfish)
}
