package testbed

import (
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
)

// Synctest is synctest.Test, made safe under the race detector.
//
// Go 1.26 fires all timers of a bubble in one race detector context, and crashes when two
// threads do so at once (https://go.dev/issue/78156). So under the race detector, Synctest sets
// GOMAXPROCS to 1 while f runs.
func Synctest(t *testing.T, f func(*testing.T)) {
	t.Helper()
	if raceEnabled() {
		defer useOneThread()()
	}
	synctest.Test(t, f)
}

var raceEnabled = sync.OnceValue(func() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
})

// oneThread counts the callers of useOneThread, because tests run in parallel.
var oneThread struct {
	sync.Mutex
	users, previous int
}

// useOneThread sets GOMAXPROCS to 1, until every caller has called the function that it got back.
func useOneThread() (restore func()) {
	oneThread.Lock()
	defer oneThread.Unlock()
	oneThread.users++
	if oneThread.users == 1 {
		oneThread.previous = runtime.GOMAXPROCS(1)
	}
	return func() {
		oneThread.Lock()
		defer oneThread.Unlock()
		oneThread.users--
		if oneThread.users == 0 {
			runtime.GOMAXPROCS(oneThread.previous)
		}
	}
}
