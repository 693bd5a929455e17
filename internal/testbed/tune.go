package testbed

import (
	"flag"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"

	"golang.org/x/sys/unix"
)

// ballast is a 32 MiB allocation that makes garbage collections rarer. It counts as live heap, so with
// a GC percent of 400, garbage can reach 128 MiB before a collection. It is never touched, and so takes
// no physical memory.
//
//lint:ignore U1000 Only the garbage collector reads it.
var ballast []byte

// Tune configures a test binary for speed. Call it from TestMain, before m.Run. The
// -parallel flag and the GOGC variable override its choices. Benchmarks keep the default
// garbage collector settings.
func Tune() {
	// Many tests wait for a server or a timer, so one test per CPU leaves CPUs idle. With many more,
	// each test lasts longer, and its servers spend the time on polling.
	if err := flag.Set("test.parallel", strconv.Itoa(max(4, runtime.GOMAXPROCS(0)))); err != nil {
		panic(err)
	}
	flag.Parse()
	// Test heaps are small, so with its default settings the garbage collector runs many times a second.
	if !benchmarking() && os.Getenv("GOGC") == "" {
		debug.SetGCPercent(400)
		ballast = make([]byte, 32<<20)
	}
}

// UseMemoryTempDir puts temporary files in memory if there is room, so that tests do not
// wait for fsync, which matters only after a power cut. Call it from TestMain, after Tune.
// It does nothing in benchmarks or if TMPDIR is set.
func UseMemoryTempDir() {
	if !benchmarking() && os.Getenv("TMPDIR") == "" && usableTempDir(sharedMemory) {
		os.Setenv("TMPDIR", sharedMemory)
	}
}

func benchmarking() bool { return flag.Lookup("test.bench").Value.String() != "" }

const sharedMemory = "/dev/shm"

// usableTempDir reports whether dir can hold the tests' databases and programs. In
// containers, /dev/shm is often small or mounted noexec.
func usableTempDir(dir string) bool {
	if err := unix.Access(dir, unix.W_OK); err != nil {
		return false
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return false
	}
	freeBytes := fs.Bavail * uint64(fs.Bsize)
	return fs.Flags&unix.ST_NOEXEC == 0 && freeBytes >= 4<<30
}
