package storage

import (
	"sync"
	"syscall"
	"testing"

	"muster.internal/internal/host/hosttest"
)

// ownMounts runs a test in its own mount namespace. A mount in the machine's namespace
// would be copied into every namespace that other tests create meanwhile, keeping its
// disk busy.
func ownMounts(t *testing.T) bool {
	defer parallelExcept(t, &loopDevices)()
	return hosttest.InNamespaces(t, syscall.CLONE_NEWNS, func() { hosttest.MakeMountsPrivate(t) }, func() {})
}

// Namespaces do not isolate loop devices, or the directory that zfs-fuse creates.
var loopDevices, zfsFuse sync.Mutex

// parallelExcept runs t in parallel with all tests except those that use the same
// resource. The caller must call release when it has finished with the resource.
func parallelExcept(t *testing.T, resource *sync.Mutex) (release func()) {
	t.Parallel()
	resource.Lock()
	return resource.Unlock
}
