package main

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

// gcPercent returns how far a heap with that many live bytes may grow before the next collection.
// Most of a large heap belongs to agents' connections, so Go's default of 100 would double the
// memory of each. A small heap keeps the default, because it would be collected constantly.
// In between, the heap grows by the headroom, which therefore adds to the peak of a flood.
func gcPercent(live uint64) int {
	const headroom, least, most = 32 << 20, 35, 100
	return int(min(max(100*headroom/max(live, 1), least), most))
}

// tuneGC applies gcPercent now and after every collection. A timer would be too late, because a few
// large requests multiply the live heap within milliseconds. current is the percentage in effect.
func tuneGC(current int) {
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(live)
	percent := gcPercent(live[0].Value.Uint64())
	if percent != current {
		debug.SetGCPercent(percent)
	}
	runtime.AddCleanup(new(*int), tuneGC, percent) // the next collection frees the object
}
