package selfhost

import (
	"net/netip"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
)

func TestReplicasFollowOnlyTheirOwnDatabase(t *testing.T) {
	p := layout{database: "postgres", servers: db.Servers{Primary: netip.MustParseAddrPort("192.0.2.1:5432")},
		target: &api.Blueprint{Modules: []module.Module{{Name: "postgres", Place: module.Rule{Replicas: 2}}}}}
	for _, address := range []string{"192.0.2.2", "192.0.2.1"} {
		p.target.Nodes = append(p.target.Nodes, api.BlueprintNode{Address: address, Placements: []api.BlueprintPlacement{{Placement: api.Placement{Module: "postgres", State: api.PlacementPlaced}}}})
	}
	for cluster, want := range map[string][]string{"postgres": {"192.0.2.1", "192.0.2.2"}, "15/main": nil, "": nil} {
		if p.servers.Cluster = cluster; !slices.Equal(p.databaseHosts(), want) {
			t.Errorf("with cluster_name %q: %v, want %v", cluster, p.databaseHosts(), want)
		}
	}
	p.servers.Cluster, p.servers.Primary = "postgres", netip.MustParseAddrPort("192.0.2.1:5433")
	if hosts := p.databaseHosts(); hosts != nil {
		t.Errorf("follows %v, where it would connect to another port", hosts)
	}
}

func TestDatabaseModules(t *testing.T) {
	p := layout{database: "postgres", target: &api.Blueprint{Modules: []module.Module{
		{Name: "postgres", Version: 1, After: []string{"etcd", "chrony"}, Place: module.Rule{Replicas: 3}},
		{Name: "postgres", Version: 2, After: []string{"storage"}, Place: module.Rule{Replicas: 3}},
		{Name: "etcd", Place: module.Rule{Replicas: 3}},
		{Name: "storage", Place: module.Rule{Pinned: []string{"a"}}},
		{Name: "chrony", Place: module.Rule{EachNode: true}},
	}}}
	var got []string
	for _, m := range p.databaseModules() {
		got = append(got, m.Name)
	}
	if want := []string{"postgres", "etcd", "storage"}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestOnlyTheDeclaredDatabaseIsProtected(t *testing.T) {
	on := func(port int) *module.Database { return &module.Database{Port: port} }
	for _, c := range []struct {
		name, primary string
		versions      []*module.Database // the first is placed
		want          Protection
	}{
		{"declared", "192.0.2.1:5432", []*module.Database{on(5432)}, Protection{Module: "postgres", Port: 5432}},
		{"on its own port", "192.0.2.1:6000", []*module.Database{on(6000)}, Protection{Module: "postgres", Port: 6000}},
		{"during the rollout", "192.0.2.1:5432", []*module.Database{nil, on(5432)}, Protection{Module: "postgres", Port: 5432}},
		{"undeclared", "192.0.2.1:5432", []*module.Database{nil}, Protection{Node: "db1", Port: 5432}},
		{"beside the database", "192.0.2.1:6000", []*module.Database{on(5432)}, Protection{Node: "db1", Port: 6000}},
		{"database elsewhere", "192.0.2.9:5432", []*module.Database{on(5432)}, Protection{Port: 5432}},
	} {
		placed := api.BlueprintPlacement{Placement: api.Placement{Module: "postgres", State: api.PlacementPlaced}, Version: 1}
		p := layout{servers: db.Servers{Primary: netip.MustParseAddrPort(c.primary)}, target: &api.Blueprint{
			Nodes: []api.BlueprintNode{{Hostname: "db1", Address: "192.0.2.1", Placements: []api.BlueprintPlacement{placed}}}}}
		for i, d := range c.versions {
			p.target.Modules = append(p.target.Modules, module.Module{Name: "postgres", Version: int64(i + 1), Database: d})
		}
		if p.database = p.findDatabaseModule(); p.protection() != c.want {
			t.Errorf("%s: got %+v, want %+v", c.name, p.protection(), c.want)
		}
	}
}

func TestPlacementsNeeded(t *testing.T) {
	p := layout{database: "postgres"}
	for _, c := range []struct {
		module                  string
		replicas, minimum, want int
	}{{"etcd", 3, 1, 2}, {"etcd", 2, 1, 2}, {"etcd", 5, 4, 4}, {"consul", 3, 1, 2}, {"postgres", 3, 1, 1}, {"postgres", 1, 0, 1}} {
		m := &module.Module{Name: c.module, Place: module.Rule{Replicas: c.replicas, Minimum: &c.minimum}}
		if got := p.placementsNeeded(m); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}
