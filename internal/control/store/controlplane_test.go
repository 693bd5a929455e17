package store

import (
	"testing"

	"muster.internal/api/module"
	"muster.internal/api/resource"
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
