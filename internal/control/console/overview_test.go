package console

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func TestTilesAgreeWithAttention(t *testing.T) {
	item := func(kind api.AttentionKind, about api.RefKind) api.AttentionItem {
		return api.AttentionItem{Kind: kind, Severity: kind.Severity(), Object: api.ObjectRef{Kind: about}}
	}
	got := healthTiles(api.FleetStatus{
		Nodes: map[string]int{"connected": 20}, Disks: map[string]int{"in_service": 40}, Booters: map[string]int{"running": 1},
		Attention: []api.AttentionItem{item(api.AttentionDiskFailing, api.RefDisk), item(api.AttentionUnusedDiskFailing, api.RefNode),
			item(api.AttentionBooterError, api.RefBooter), item(api.AttentionDrainWaiting, api.RefNode)},
		AttentionTotals: map[string]int{"disk_failing": 12, "unused_disk_failing": 1, "booter_error": 1, "drain_waiting": 1},
	})
	for i, want := range []tile{{Detail: "All connected", Tone: display.Good}, {Detail: "None yet", Tone: display.Neutral},
		{Detail: "13 problems", Tone: display.Danger}, {Detail: "1 problem", Tone: display.Warning}} {
		if got[i].Detail != want.Detail || got[i].Tone != want.Tone {
			t.Errorf("got %+v, want %+v", got[i], want)
		}
	}
}

func TestDisksOfDisconnectedNodeAreUnknown(t *testing.T) {
	s := api.FleetStatus{Nodes: map[string]int{"connected": 19, "disconnected": 1}, Disks: map[string]int{"in_service": 40}}
	if got := healthTiles(s)[2]; got.Detail != "Unknown on 1 node" || got.Tone != display.Neutral {
		t.Errorf("got %+v", got)
	}
}
