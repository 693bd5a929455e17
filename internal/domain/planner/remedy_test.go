package planner_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
)

func TestRefusalNamesTheNodesThatAModuleNeeds(t *testing.T) {
	for _, c := range []struct {
		name, place string
		cordoned    []string
		want        string
	}{
		{"one replica is missing", "{replicas: 3, where: {role: cache}}", nil, "cache needs a third node with role=cache"},
		{"several are missing", "{replicas: 4, where: {role: cache}}", nil, "cache needs 2 more nodes with role=cache"},
		{"the rule has no labels", "{replicas: 4}", nil, "cache needs a fourth node"},
		{"no node matches", "{each_node: true, where: {role: db}}", nil, "cache needs a node with role=db"},
		{"a matching node is unfit", "{replicas: 2, where: {role: cache}}", []string{"b"},
			"cache needs a second node with role=cache, but b is cordoned"},
		{"several are unfit", "{replicas: 2, where: {role: cache}}", []string{"a", "b", "c"},
			"cache needs 2 nodes with role=cache, but a is cordoned, and 1 other node cannot take it either"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFleet(t)
			f.add("a", 0, "role=cache")
			f.add("b", 0, "role=cache")
			f.add("c", 0, "role=web")
			f.converge()
			for _, id := range c.cordoned {
				f.setPolicy(id, api.PolicyNoProvision)
			}
			f.want(fileModule("cache", 1, "place: "+c.place, "/etc/cache"))
			f.converge()
			if len(f.report.Refused) != 1 {
				t.Fatalf("the report has %d refusals, want 1:\n%s", len(f.report.Refused), f.lastReport())
			}
			if got := f.report.Refused[0].Need; got != c.want {
				t.Errorf("the refusal's need is %q, want %q", got, c.want)
			}
		})
	}
}

func TestFailureByANodesValueDoesNotAdviseAVersion(t *testing.T) {
	f := appFleet(t, 3, "mode={{ values.mode }}", withValue+`,"rollout":{"auto_rollback":false}`)
	f.node("n2").Values = map[string]string{"mode": "bad"}
	f.runFor(30*time.Minute, f.crashesOn("app", "/etc/app", "bad"))
	report := f.lastReport()
	if want := "to correct the node's value mode, run muster machine config set n2 FILE"; !strings.Contains(report, want) {
		t.Errorf("the report lacks %q:\n%s", want, report)
	}
	for _, unwanted := range []string{"module add", "corrected version", "module explain"} {
		if strings.Contains(report, unwanted) {
			t.Errorf("the report contains %q:\n%s", unwanted, report)
		}
	}
}
