package control_test

import (
	"testing"

	"muster.internal/api"
)

func TestDrainKeepsTheOnlyDatabaseServer(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	f := newDatabaseFleet(p, 0)
	drain := func(i int) error {
		return errorOf(f.At(p.clock(), ada).DrainNode(p.Context(), f.nodes[i].node, api.Override{}))
	}
	replicated := f.CachedTarget.Load()
	single := *replicated
	single.Nodes, single.Modules = single.Nodes[:1], append(single.Modules[:0:0], single.Modules...)
	single.Modules[0].Place.Replicas = 1
	f.CachedTarget.Store(&single)
	p.wantErrorText(drain(0), "it runs the control plane's database")
	p.ok(drain(1))
	f.CachedTarget.Store(replicated)
	p.ok(drain(0))
}
