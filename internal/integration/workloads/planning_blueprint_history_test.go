package workloads_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

// TestBlueprintCostsWhatItChanges changes one node and one DNS record at a time, among 1,000.
func TestBlueprintCostsWhatItChanges(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		var nodes []string
		zone := &api.DNSZone{ChangedAt: StartTime}
		for i := range 1000 {
			nodes = append(nodes, Must[string](t)(s.NewUUID(int64(i))))
			zone.Records = append(zone.Records, api.DNSRecord{Placement: nodes[i], Module: "web", Name: fmt.Sprint("web-", i)})
		}
		all := []*api.Blueprint{ChildBlueprint(nil, "b0", nodes)}
		all[0].DNS = zone
		s.MustSetTarget(t, all[0])
		for i := 1; i <= 5; i++ {
			b := *all[i-1]
			b.ID, b.Parent, b.Nodes, b.DNS = fmt.Sprint("b", i), b.ID, slices.Clone(b.Nodes), new(*b.DNS)
			b.DNS.Records = slices.Clone(b.DNS.Records)
			b.Nodes[i*100].Generation++
			b.DNS.Records[i*100].Published = true
			all = append(all, s.MustSetTarget(t, &b))
		}
		var whole, largest int
		MustSucceed(t, s.ReadPool().QueryRow(`SELECT max(length(document)), max(length(document) + length(report)) FILTER (WHERE number > 1)
FROM blueprints`).Scan(&whole, &largest))
		if t.Logf("the whole blueprint has %d bytes, and a change at most %d", whole, largest); largest > 1000 {
			t.Error("a change is too large")
		}
		load := func(cached, want *api.Blueprint) {
			t.Helper()
			s.CachedTarget.Store(cached)
			if got := Must[api.BlueprintDetail](t)(s.Planning.LoadBlueprint(ctx, want.ID)); !cmp.Equal(*want, got.Blueprint) {
				t.Errorf("blueprint %s:\n%s", want.ID, cmp.Diff(*want, got.Blueprint))
			}
		}
		load(nil, all[5])
		load(all[5], all[2])
		load(&api.Blueprint{ID: "lost in a restore"}, all[3])

		// The oldest that is kept no longer needs its parent.
		Must[api.BlueprintsPruned](t)(s.At(StartTime, Ada).PruneBlueprints(ctx, api.BlueprintPrune{Keep: 3}))
		load(nil, all[2])
		load(nil, all[5])

		// A replica that has an ancestor reads only what follows it.
		ExecSQL(t, s, "UPDATE blueprints SET document = '' WHERE blueprint_id IN ('b2', 'b3')")
		load(all[3], all[5])
	})
}
