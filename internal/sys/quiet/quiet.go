// Package quiet keeps the Go runtime from waking the CPU needlessly in a process that mostly waits.
//
// Whenever any goroutine runs, the runtime's monitor thread wakes every 20 microseconds, and slows down
// only after fifty rounds. Further threads wake to look for work, and each garbage collection starts a
// worker for every CPU. A millisecond of work thus costs over a hundred wake-ups. In quiet mode, one
// thread at a time runs Go code, and Linux may extend each sleep by timerSlack, which slows the monitor.
//
// The price is that a blocking system call may delay the other goroutines by twice timerSlack, and that
// child processes inherit the slack. Long or parallel work therefore calls Suspend.
package quiet

import (
	"os"
	"runtime"
	"sync"
)

// timerSlack is 10 ms, in nanoseconds. That is the slowest pace that the monitor thread chooses by itself.
const timerSlack = "10000000"

var (
	mu          sync.Mutex
	requests    int    // calls of Begin that have not ended
	suspensions int    // calls of Suspend that have not been resumed
	restore     func() // leaves quiet mode; nil unless the process is in it
)

// Begin puts the whole process in quiet mode, until end is called.
func Begin() (end func()) {
	update(func() { requests++ })
	return func() { update(func() { requests-- }) }
}

// Suspend leaves quiet mode until resume is called. Suspensions may overlap. Without Begin, they have
// no effect.
func Suspend() (resume func()) {
	update(func() { suspensions++ })
	return func() { update(func() { suspensions-- }) }
}

// update calls change with mu held, and then enters or leaves quiet mode accordingly.
func update(change func()) {
	mu.Lock()
	defer mu.Unlock()
	change()
	shouldBeQuiet := requests > 0 && suspensions == 0
	switch {
	case shouldBeQuiet && restore == nil:
		restore = enter()
	case !shouldBeQuiet && restore != nil:
		restore()
		restore = nil
	}
}

func enter() (leave func()) {
	usualSlack, _ := os.ReadFile("/proc/self/timerslack_ns") // only Linux has this file
	usualThreads := runtime.GOMAXPROCS(1)
	setTimerSlack([]byte(timerSlack))
	return func() {
		setTimerSlack(usualSlack)
		runtime.GOMAXPROCS(usualThreads)
	}
}

// setTimerSlack sets the timer slack of every thread. A new thread inherits that of its creator. Errors are
// ignored, because a process that lacks the file or the privilege only wakes more often.
//
// A prctl through syscall.AllThreadsSyscall would need no privilege. But it would stop the whole process
// for as long as one thread waits for a dying disk.
func setTimerSlack(nanoseconds []byte) {
	threads, _ := os.ReadDir("/proc/self/task")
	for _, thread := range threads {
		_ = os.WriteFile("/proc/"+thread.Name()+"/timerslack_ns", nanoseconds, 0)
	}
}
