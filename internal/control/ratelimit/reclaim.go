package ratelimit

import (
	"runtime/debug"
	"runtime/metrics"
)

const (
	// hugeDocument is the size in bytes above which a document's garbage is worth a forced collection.
	hugeDocument = 1 << 20
	// The collection is skipped if the live heap is at least reclaimRatio times the document. Its cost
	// grows with the heap and would exceed that of decoding the document, and the garbage matters little then.
	reclaimRatio = 32
)

// Reclaim returns the garbage left by handling a document of size bytes to the system, if the
// document is huge. Otherwise the collector takes the copies that it last saw in use as the
// normal size of the heap, and lets the heap grow to twice that.
//
// The code that admits requests calls it. Add another call only if TestFloods fails without it.
func Reclaim(size int) {
	if size <= hugeDocument {
		return
	}
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(live)
	if live[0].Value.Uint64() < reclaimRatio*uint64(size) {
		debug.FreeOSMemory()
	}
}
