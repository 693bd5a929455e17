package main

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

// gcPercent returns the GOGC value for a heap with the given number of live bytes.
//
// Most of a large heap belongs to agents' connections, so Go's default of 100 would double the
// memory that each connection costs. A small heap keeps the default, because a lower value would
// make the collector run constantly. A heap of medium size may grow by a fixed headroom between
// collections, so garbage from a flood of requests adds only that headroom to the heap's peak size.
func gcPercent(live uint64) int {
	const (
		headroom   = 32 << 20
		minPercent = 35
		maxPercent = 100
	)
	percent := 100 * headroom / max(live, 1)
	return int(min(max(percent, minPercent), maxPercent))
}

// tuneGC sets GOGC to the result of gcPercent, now and after every collection. A timer would be too
// late, because a few large requests multiply the live heap within milliseconds. The argument current
// is the GOGC value in effect.
func tuneGC(current int) {
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(live)
	percent := gcPercent(live[0].Value.Uint64())
	if percent != current {
		debug.SetGCPercent(percent)
	}
	// Nothing refers to this object, so the next collection frees it and thereby calls tuneGC again.
	runtime.AddCleanup(new(*int), tuneGC, percent)
}
