package main

import (
	"context"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

// gcPercent returns how far a heap with that many live bytes may grow before the next collection.
// Most of a large heap belongs to agents' connections, so Go's default of 100 would double the
// memory of each. A small heap keeps the default, because it would be collected constantly.
// In between, the heap grows by the headroom, which therefore adds to the peak of a flood.
func gcPercent(live uint64) int {
	const headroom, least, most = 32 << 20, 35, 100
	return int(min(max(100*headroom/max(live, 1), least), most))
}

// tuneGC applies gcPercent until ctx ends.
func tuneGC(ctx context.Context) {
	live, current := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}, 100
	for tick := time.Tick(time.Second); ; {
		select {
		case <-ctx.Done():
			return
		case <-tick:
		}
		metrics.Read(live)
		if p := gcPercent(live[0].Value.Uint64()); p != current {
			current = p
			debug.SetGCPercent(p)
		}
	}
}
