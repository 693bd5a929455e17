package store

import (
	"net/netip"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
)

func TestRunsPostgreSQL(t *testing.T) {
	for name, want := range map[string]bool{"patroni": true, "postgresql.service": true, "postgresql@15-main": true, "postgres-exporter": false, "etcd": false} {
		if got := runsPostgreSQL(&module.Module{Resources: []resource.Resource{{Service: &resource.Service{Name: name}}}}); got != want {
			t.Errorf("service %s: %v", name, got)
		}
	}
	for image, want := range map[string]bool{"postgres": true, "registry.example.net:5000/library/postgres:17": true, "quay.io/postgres/exporter": false} {
		if got := runsPostgreSQL(&module.Module{Resources: []resource.Resource{{Container: &resource.Container{Image: image}}}}); got != want {
			t.Errorf("image %s: %v", image, got)
		}
	}
}

func TestReplicasFollowOnlyTheirOwnDatabase(t *testing.T) {
	p := controlPlane{database: "postgres", servers: db.Servers{Primary: netip.MustParseAddrPort("192.0.2.1:5432")},
		target: &api.Blueprint{Modules: []module.Module{{Name: "postgres", Place: module.Rule{Replicas: 2}}}}}
	for _, address := range []string{"192.0.2.2", "192.0.2.1"} {
		p.target.Nodes = append(p.target.Nodes, api.BlueprintNode{Address: address, Placements: []api.BlueprintPlacement{{Placement: api.Placement{Module: "postgres", State: api.PlacementPlaced}}}})
	}
	for cluster, want := range map[string][]string{"postgres": {"192.0.2.1", "192.0.2.2"}, "15/main": nil, "": nil} {
		if p.servers.Cluster = cluster; !slices.Equal(p.databaseHosts(), want) {
			t.Errorf("with cluster_name %q: %v, want %v", cluster, p.databaseHosts(), want)
		}
	}
}

func TestDatabaseModules(t *testing.T) {
	p := controlPlane{database: "postgres", target: &api.Blueprint{Modules: []module.Module{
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

func TestPlacementsNeeded(t *testing.T) {
	for _, c := range []struct {
		service                 string
		replicas, minimum, want int
	}{{"etcd", 3, 1, 2}, {"etcd", 2, 1, 2}, {"etcd", 5, 4, 4}, {"patroni", 3, 1, 1}, {"patroni", 1, 0, 1}} {
		m := &module.Module{Place: module.Rule{Replicas: c.replicas, Minimum: &c.minimum}, Resources: []resource.Resource{{Service: &resource.Service{Name: c.service}}}}
		if got := placementsNeeded(m); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}
