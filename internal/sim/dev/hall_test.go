package dev

import (
	"net/netip"
	"testing"

	"muster.internal/api/resource"
)

func TestNodeInHallAcceptsDeclaration(t *testing.T) {
	hall := NewHall(HallConfig{Machines: 1, Net: netip.MustParsePrefix("127.77.0.0/16")})
	guests := hall.machines[0].startGuests(t.Context(), func() string { return "node" })
	defer guests.stop()
	guests.Declare(&resource.Declaration{})
	if guests.host.Load() == nil {
		t.Error("the node has no hypervisor after its first declaration")
	}
}
