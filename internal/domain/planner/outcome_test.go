package planner_test

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

// fileModule returns a module with the given fields and one file.
func fileModule(name string, version int, fields, path string) string {
	return fmt.Sprintf(`{module: %s, version: %d, %s, values: {name: x}, resources: [{file: {path: %q, content: %s%d}}]}`,
		name, version, fields, path, name, version)
}

func TestReviewRefusesWhatCouldNeverHappen(t *testing.T) {
	const (
		each   = "place: {each_node: true}"
		huge   = each + ", asks: {memory_mib: 100000}"
		most   = each + ", asks: {memory_mib: 40000}"
		plan9  = each + ", needs: {os: plan9}"
		byName = "/etc/{{ values.name }}"
	)
	update := func(version int, fields, path string) func(*fleet) {
		return func(f *fleet) { f.want(fileModule("m", version, fields, path)) }
	}
	setName := func(value string, ids ...string) func(*fleet) {
		return func(f *fleet) {
			for _, id := range ids {
				f.node(id).Values = map[string]string{"name": value}
			}
		}
	}
	both := func(a, b func(*fleet)) func(*fleet) { return func(f *fleet) { a(f); b(f) } }
	other := func(version int, fields string) func(*fleet) {
		return func(f *fleet) { f.want(fileModule("other", version, fields, "/etc/other")) }
	}
	for _, c := range []struct {
		name            string
		earlier, change func(*fleet)
		want            string
	}{
		{"ordinary update", nil, update(2, each, byName), ""},
		{"too large", nil, update(2, huge, "/etc/m"), "node a is short of memory"},
		{"too large while disconnected", func(f *fleet) { f.node("a").Disconnected, f.node("b").Disconnected = true, true },
			update(2, huge, "/etc/m"), "node a is short of memory"},
		{"too large for one node", func(f *fleet) { f.node("a").Reservoir.MemoryMiB = 40000 }, update(2, most, "/etc/m"), ""},
		{"room is taken", other(1, most), update(2, most, "/etc/m"), "node a is short of memory"},
		{"another update makes room", other(1, most), both(update(2, most, "/etc/m"), other(2, each)), ""},
		{"a removal makes room", other(1, most), both(update(2, most, "/etc/m"), func(f *fleet) { f.unwant("other") }), ""},
		{"file of another module", other(1, each), update(2, each, "/etc/other"), "node a is running other"},
		{"unmet need", nil, update(2, plan9, "/etc/m"), "node a is missing"},
		{"a dependency may meet the need", nil, both(update(2, plan9+", after: [other]", "/etc/m"), other(1, each)), ""},
		{"module before its nodes", nil, other(1, huge), ""},
		{"other nodes", nil, update(2, "place: {each_node: true, where: {role: big}}, asks: {memory_mib: 100000}", "/etc/m"), ""},
		{"existing problem", update(2, huge, "/etc/m"), update(3, huge, "/etc/m"), ""},
		{"another problem", update(2, huge, "/etc/m"), update(3, plan9, "/etc/m"), "node a is missing"},
		{"correction", update(2, huge, "/etc/m"), update(1, each, "/etc/m"), ""},
		{"invalid everywhere", setName("../x", "a", "b"), update(2, each, byName), "the declaration of node a would be invalid"},
		{"invalid on one node", setName("../x", "a"), update(2, each, byName), ""},
		{"invalid value", update(2, each, byName), setName("../x", "b"), "its declaration would be invalid"},
		{"unused value", nil, setName("../x", "b"), ""},
		{"corrected value", both(update(2, each, byName), setName("../x", "b")), setName("y", "b"), ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFleet(t)
			f.add("a", 0, "")
			f.add("b", 0, "")
			update(1, each, "/etc/m")(f)
			f.converge()
			if c.earlier != nil {
				c.earlier(f)
				f.converge()
			}
			before, got := f.input(), ""
			c.change(f)
			for _, o := range planner.ReviewChange(before, f.input()).Obstacles {
				got += o.Reason
			}
			if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
				t.Errorf("got the obstacles %q, want %q", got, c.want)
			}
		})
	}
}

func TestScaleDownAbandonsTheFailedReplica(t *testing.T) {
	for _, failed := range []string{"a", "b", "c"} {
		f := wikiFleet(t, "place: {replicas: 3}")
		f.node(failed).Disconnected = true
		got := f.confirm(func() { f.want(wikiModule(2, "place: {replicas: 2}", wikiMount)) })
		if len(got) != 1 || got[0].Node != failed {
			t.Errorf("abandoned %+v, want the data on node %s", got, failed)
		}
	}
}

func TestForcedRolloutNamesRemovals(t *testing.T) {
	f := impactFleet(t, "place: {each_node: true}")
	f.want(impactModule(2, "place: {each_node: true, where: {role: db}}"))
	got := planner.ForcedRolloutImpacts(f.input(), api.Rollout{Kind: api.RolloutModule, Module: "m", To: api.Revision{Version: 2}})
	if len(got) != 1 || got[0].Ended != 3 {
		t.Errorf("got %+v, want 3 placements that end", got)
	}
}

func TestForcedRolloutNamesReplicasThatLeaveFirst(t *testing.T) {
	f := appFleet(t, 3, "a", `"place":{"replicas":2}`)
	f.node("n1").Labels = nil
	f.want(appModule(2, "a", `"place":{"replicas":2,"where":{"role":"app"}}`))
	f.breakEverywhere("n3")
	got := planner.ForcedRolloutImpacts(f.input(), *f.appRollout())
	if len(got) != 1 || got[0].Effect.Interrupted != 1 {
		t.Errorf("got %+v, want 1 replica that is interrupted", got)
	}
}

func TestReviewRefusesASurgeThatFitsNoNode(t *testing.T) {
	const surge = `"place":{"replicas":1},"moves":"surge","asks":{"memory_mib":%d}`
	for memory, want := range map[int]int{40000: 0, 100000: 1} {
		f := appFleet(t, 2, "a", fmt.Sprintf(surge, 1))
		f.node("n1").Reservoir.MemoryMiB = 40000 // only the other node has room for the smaller request
		before := f.input()
		f.want(appModule(2, "a", fmt.Sprintf(surge, memory)))
		if got := planner.ReviewChange(before, f.input()).Obstacles; len(got) != want {
			t.Errorf("with %d MiB, got the obstacles %+v, want %d", memory, got, want)
		}
	}
}

func TestReviewFindsABlockingMinimum(t *testing.T) {
	const tight = "place: {each_node: true, where: {role: dns}, minimum: 2}"
	for _, c := range []struct {
		name, next string
		want       int
	}{
		{"restart", fileModule("m", 2, tight, "/etc/m"), 2},
		{"lower minimum", fileModule("m", 2, "place: {each_node: true, where: {role: dns}, minimum: 1}", "/etc/m"), 0},
		{"another node", fileModule("m", 2, "place: {each_node: true, minimum: 2}", "/etc/m"), 0},
		{"no restart", strings.Replace(fileModule("m", 1, tight+", rollout: {deadline: 1h}", "/etc/m"), "version: 1", "version: 2", 1), 0},
		{"first version", fileModule("other", 1, tight, "/etc/other"), 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFleet(t)
			for _, id := range []string{"a", "b", "c"} {
				f.add(id, 0, "")
			}
			f.node("a").Labels, f.node("b").Labels = map[string]string{"role": "dns"}, map[string]string{"role": "dns"}
			f.want(fileModule("m", 1, tight, "/etc/m"))
			f.converge()
			before, got := f.input(), 0
			f.want(c.next)
			for _, impact := range planner.ReviewChange(before, f.input()).Impacts {
				got += impact.BlockingMinimum
			}
			if got != c.want {
				t.Errorf("got the blocking minimum %d, want %d", got, c.want)
			}
		})
	}
}
