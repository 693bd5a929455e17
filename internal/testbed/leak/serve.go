package leak

import (
	"encoding/json"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"runtime/pprof"
	"strings"
)

// socketSuffix is added to a program's path to name the Unix socket on which the program reports how
// many goroutines, file descriptors and other resources it uses. A socket in the file system can also
// be reached from another network namespace.
const socketSuffix = ".sock"

type sample struct {
	PID    int
	Usage  Usage
	Stacks string
}

// Serve listens on a Unix socket beside the executable, and answers each connection with this
// process's counts of goroutines, file descriptors, child processes and heap bytes. It returns at
// once if another process of the same program is already listening.
func Serve() {
	runtime.MemProfileRate = 0 // turns off heap profiling, which importing pprof has turned on
	program, err := os.Executable()
	if err != nil {
		panic(err)
	}
	if conn, err := net.Dial("unix", program+socketSuffix); err == nil {
		conn.Close()
		return
	}
	os.Remove(program + socketSuffix)
	l, err := net.Listen("unix", program+socketSuffix)
	if err != nil {
		panic(err)
	}
	for {
		conn, err := l.Accept()
		if err != nil {
			panic(err)
		}
		json.NewEncoder(conn).Encode(takeSample()) // if this fails, the test cannot decode the sample and says so
		conn.Close()
	}
}

func takeSample() sample {
	u := Usage{"goroutines": int64(runtime.NumGoroutine()), "children": 0}
	// Count the descriptors before the garbage collection below, whose finalizers close leaked files.
	descriptors, _ := filepath.Glob("/proc/self/fd/*")
	for _, fd := range descriptors {
		u["descriptors"]++
		if target, _ := os.Readlink(fd); strings.HasPrefix(target, "socket:") {
			u["sockets"]++
		}
	}
	threads, _ := filepath.Glob("/proc/self/task/*/children")
	for _, file := range threads {
		pids, _ := os.ReadFile(file)
		u["children"] += int64(len(strings.Fields(string(pids))))
	}
	runtime.GC()
	runtime.GC() // the contents of a sync.Pool survive the first collection
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	u["heap bytes"] = int64(memory.HeapAlloc)
	var stacks strings.Builder
	pprof.Lookup("goroutine").WriteTo(&stacks, 1) // cannot fail
	return sample{os.Getpid(), u, stacks.String()}
}
