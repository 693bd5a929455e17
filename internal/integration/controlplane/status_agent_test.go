package controlplane_test

import (
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestStatusCountsCapacity(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		f := newWorkers(p)
		w := f.add(nil)
		f.add(nil)
		f.addModules(`{"module": "app", "version": 1, "place": {"each_node": true}, "asks": {"memory_mib": 1024}, "resources": [{"file": {"path": "/app/conf", "content": "x"}}]}`)
		f.waitFor("two healthy placements", func() bool { return p.FleetStatus().PlacementHealth["healthy"] == 2 })
		_, err := p.Admin.ChangeMachines(p.Context(), api.MachineChange{IDs: []string{w.node}, Reservoir: api.ReservoirChange{CPUMillis: new(int64(2000))}})
		p.OK(err)
		s := p.FleetStatus()
		if c := s.Capacity; c.Total.CPUMillis != 32_000 || c.Total.MemoryMiB != 128<<10 || c.Allocated.MemoryMiB != 2048 || c.Reserved.CPUMillis != 2000 || s.Modules["app"].Healthy != 2 {
			p.Errorf("%+v", s)
		}
	})
}
