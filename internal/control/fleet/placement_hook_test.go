package fleet

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/planning"
)

// TestSlowHookReceiverDoesNotStarveOthers checks that an unresponsive receiver with many due calls
// does not starve another.
func TestSlowHookReceiverDoesNotStarveOthers(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		n := twoNodes(t, s)[:1]
		to := func(host string, b *api.Blueprint) *api.Blueprint {
			b.Modules = []module.Module{{Name: "web", Version: 1, OnExpunge: []module.Hook{{Webhook: "https://" + host + "/"}}}}
			return b
		}
		var placed, lost []string
		for i := range 70 {
			placed, lost = append(placed, fmt.Sprintf("p%02d placed", i)), append(lost, fmt.Sprintf("p%02d lost", i))
		}
		b := s.mustSetTarget(t, to("silent", childBlueprint(nil, "b1", n, append([]string{"q placed"}, placed...))))
		b = s.mustSetTarget(t, to("silent", childBlueprint(b, "b2", n, append([]string{"q placed"}, lost...))))
		s.mustSetTarget(t, to("answers", childBlueprint(b, "b3", n, append([]string{"q lost"}, lost...))))
		of := map[string]int{}
		for _, c := range must[[]planning.HookCall](t)(s.Planning.HooksDue(t.Context(), startTime)) {
			of[strings.TrimPrefix(c.URL, "https://")]++
		}
		if of["silent/"] != 64 || of["answers/"] != 1 || len(of) != 2 {
			t.Errorf("due calls: %v", of)
		}
	})
}
