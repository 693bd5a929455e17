package ratelimit

import (
	"runtime/debug"
	"runtime/metrics"
)

const (
	// hugeDocument is the size in bytes above which a document's copies are worth a collection.
	hugeDocument = 1 << 20
	// reclaimRatio bounds the cost of that collection, which grows with the heap, to about that of
	// decoding the document. A larger heap has room for the copies anyway.
	reclaimRatio = 32
)

// Reclaim returns the garbage left by handling a document of size bytes to the system, if the
// document is huge. Otherwise the collector takes the copies that it last saw in use as the
// normal size of the heap, and lets the heap grow to twice that.
//
// It belongs to the admission of requests. Call it elsewhere only if TestFloods fails otherwise.
func Reclaim(size int) {
	if size <= hugeDocument {
		return
	}
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	if metrics.Read(live); live[0].Value.Uint64() < reclaimRatio*uint64(size) {
		debug.FreeOSMemory()
	}
}
