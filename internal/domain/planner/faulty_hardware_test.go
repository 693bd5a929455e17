package planner_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/planner"
)

func simpleModule(name string, version int, rest string) string {
	return fmt.Sprintf("module: %s\nversion: %d\n%s\nresources:\n- file: {path: /etc/%[1]s, content: v%[2]d}\n", name,
		version, rest)
}

func wantOn(f *fleet, module string, nodes ...string) {
	f.t.Helper()
	if got := f.where(module); !slices.Equal(got, nodes) {
		f.t.Errorf("%s is on %v, want %v\n%s", module, got, nodes, f.lastReport())
	}
}

func TestFaultyNodeGetsNothingNew(t *testing.T) {
	f := newFleet(t)
	f.add("a", 1, "")
	f.add("b", 1, "")
	f.want(simpleModule("old", 1, "place: {each_node: true}"))
	f.want(simpleModule("web", 1, "place: {replicas: 2}"))
	f.converge()

	f.node("a").FaultySince = f.now
	f.want(simpleModule("old", 2, "place: {each_node: true}"))
	f.want(simpleModule("firewall", 1, "base: true\nplace: {each_node: true}"))
	f.want(simpleModule("daemon", 1, "place: {each_node: true}"))
	f.want(simpleModule("volume", 1, "place: {each_disk: true}"))
	f.want(simpleModule("db", 1, "place: {replicas: 2}"))
	f.converge()
	wantOn(f, "web", "a", "b")
	wantOn(f, "firewall", "a", "b")
	for _, module := range []string{"daemon", "volume", "db"} {
		wantOn(f, module, "b")
	}
	if v := f.on("old", "a").Version; v != 2 {
		t.Errorf("an existing placement has version %d", v)
	}
	for _, want := range []string{"daemon is pending on a", "its node is in critical condition",
		"1 in critical condition"} {
		if !strings.Contains(f.lastReport(), want) {
			t.Errorf("the report lacks %q:\n%s", want, f.lastReport())
		}
	}

	f.node("a").FaultySince = time.Time{}
	f.converge()
	for _, module := range []string{"daemon", "volume", "db"} {
		wantOn(f, module, "a", "b")
	}
}

func TestFaultyNodesBeyondTheLimitStayOpen(t *testing.T) {
	f := newFleet(t)
	for _, id := range []string{"a", "b", "c", "d", "e"} {
		f.add(id, 0, "")
	}
	f.converge()
	f.budget.MaxFaulty = "2"
	for i, id := range []string{"d", "c", "b", "a"} {
		f.node(id).FaultySince = f.now.Add(time.Duration(i) * time.Second)
	}
	f.node("d").Policy = api.PolicyNoProvision // so it does not count
	f.want(simpleModule("db", 1, "place: {replicas: 1}"))
	f.converge()
	wantOn(f, "db", "e")
	f.want(simpleModule("daemon", 1, "place: {each_node: true}"))
	f.converge()
	wantOn(f, "daemon", "a", "e")

	var got []string
	b := planner.DescribeBudget(f.input())
	for _, n := range b.Faulty {
		got = append(got, fmt.Sprint(n.ID, " ", n.Avoided))
	}
	if b.FaultyLimit != 2 || !slices.Equal(got, []string{"c true", "b true", "a false"}) {
		t.Errorf("limit %d, faulty nodes %v", b.FaultyLimit, got)
	}
}
