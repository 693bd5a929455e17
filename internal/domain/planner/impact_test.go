package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/internal/domain/planner"
)

// impactModule returns module m with the given version and fields.
func impactModule(version int, fields string) string {
	return fmt.Sprintf(`{module: m, version: %d, %s, resources: [{directory: {path: "/srv/{{ placement.name }}"}}]}`, version, fields)
}

// impactFleet returns four nodes, three with role=web, on which m has converged.
func impactFleet(t *testing.T, fields string) *fleet {
	f := newFleet(t)
	for _, id := range []string{"a", "b", "c"} {
		f.add(id, 1, "role=web")
		f.disk(id + "d1").Labels = labelsOf("class=fast")
	}
	f.add("d", 0, "role=db")
	if fields != "" {
		f.want(impactModule(1, fields))
	}
	f.converge()
	return f
}

func TestImpacts(t *testing.T) {
	const (
		web  = "place: {each_node: true, where: {role: web}}"
		data = ", health: {port: 80, caught_up: /}"

		stateless = "no longer keep its data and abandon the data of m-1 on a, m-2 on b, m-3 on c, m-4 on d"
	)
	update := func(fields string) func(*fleet) { return func(f *fleet) { f.want(impactModule(2, fields)) } }
	unlabel := func(ids ...string) func(*fleet) {
		return func(f *fleet) {
			for _, id := range ids {
				f.node(id).Labels = nil
			}
		}
	}
	for _, c := range []struct {
		name, module    string
		earlier, change func(*fleet)
		want            string
	}{
		{"ordinary update", web, nil, update(web + data), ""},
		{"selector typo", web, nil, update("place: {each_node: true, where: {role: wbe}}"), "match no node and lose 3 of 3 placements (on a, b, c)"},
		{"other nodes", web, nil, update("place: {each_node: true, where: {role: db}}"), "lose 3 of 3 placements (on a, b, c)"},
		{"first version with a typo", "", nil, update("place: {replicas: 1, spread: rakc}"), "match no node"},
		{"template typo", web, nil, func(f *fleet) {
			f.want(strings.Replace(impactModule(2, web), "placement.name", "node.labels.rloe", 1))
		}, "match no node"},
		{"removal", web, nil, func(f *fleet) { f.unwant("m") }, "lose 3 of 3 placements (on a, b, c)"},
		{"one label", web, nil, unlabel("a"), "lose 1 of 3 placements (on a)"},
		{"one label of a workload", web + ", on_drain: stop", nil, unlabel("a"), ""},
		{"one label with data", web + data, nil, unlabel("a"), "lose 1 of 3 placements (on a) and abandon the data there"},
		{"labels add up", web, unlabel("a"), unlabel("b"), "lose 2 of 3 placements (on a, b)"},
		{"earlier harm", web, unlabel("a", "b", "c"), unlabel("d"), ""},
		{"replicas move", "place: {replicas: 2, where: {role: web}}" + data, nil, unlabel("a", "b"), ""},
		{"replicas cannot move", "place: {replicas: 2, where: {role: web}}", nil, unlabel("a", "b", "c"), "match no node"},
		{"scale to half", "place: {replicas: 4}", nil, update("place: {replicas: 2}"), ""},
		{"scale to one", "place: {replicas: 4}", nil, update("place: {replicas: 1}"), "lose 3 of 4 placements"},
		{"scale down data", "place: {replicas: 4}" + data, nil, update("place: {replicas: 3}" + data), "lose 1 of 4 placements and abandon the data there"},
		{"data no longer declared", "place: {replicas: 4}" + data, nil, update("place: {replicas: 4}"), stateless},
		{"scale down undeclared data", "place: {replicas: 4}" + data, nil, update("place: {replicas: 3}"), "lose 1 of 4 placements and " + stateless},
		{"pin moves data", "place: {pinned: [a]}" + data, nil, update("place: {pinned: [b]}" + data), "lose 1 of 1 placement (on a) and abandon the data there"},
		{"disk label", "place: {each_disk: true, where_disk: {class: fast}}, asks: {durable_mib: 1}", nil, func(f *fleet) {
			f.node("a").Disks = slices.Clone(f.node("a").Disks)
			f.disk("ad1").Labels = nil
		}, "lose 1 of 3 placements (on a) and abandon the data of m-ad1 on a"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := impactFleet(t, c.module)
			if c.earlier != nil {
				c.earlier(f)
			}
			before := f.input()
			c.change(f)
			after, got := f.input(), ""
			for _, i := range planner.ReviewChange(before, after).Impacts {
				got += strings.TrimPrefix(i.String(), "module m would ")
			}
			if got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestObstacles(t *testing.T) {
	for fields, want := range map[string]string{
		"place: {pinned: [a, b]}":                       "",
		"place: {pinned: [a, z]}":                       "place.pinned",
		"place: {replicas: 1}":                          "place",
		"place: {pinned: [a]}, ports: {from: 1, to: 9}": "ports",
	} {
		f := impactFleet(t, "place: {pinned: [a]}")
		before := f.input()
		f.want(impactModule(2, fields))
		after, got := f.input(), ""
		for _, o := range planner.ReviewChange(before, after).Obstacles {
			got += o.Field
		}
		if got != want {
			t.Errorf("%s: obstacle in %q, want %q", fields, got, want)
		}
	}
}
