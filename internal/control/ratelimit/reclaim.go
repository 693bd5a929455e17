package ratelimit

import (
	"runtime/debug"
	"runtime/metrics"
)

const (
	// hugeDocument is the size in bytes above which a document's garbage is worth a forced collection.
	hugeDocument = 1 << 20
	// reclaimRatio makes Reclaim skip the garbage collection if the live heap is at least this many times
	// the size of the document. Collecting such a heap would cost more than decoding the document did, and
	// the document's garbage is only a small part of the heap.
	reclaimRatio = 32
)

// Reclaim is called after handling a document of the given size in bytes. If the document was huge, it
// forces a garbage collection and returns the freed memory to the operating system. Without that, Go's
// collector would count the document's temporary copies, which were in use during its last cycle, as part
// of the normal heap size, and let the heap grow to twice that size.
//
// The code that admits requests calls Reclaim. Add another call only if TestFloods fails without it.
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
