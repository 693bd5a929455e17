// Package limited runs the parsers of images in a second process of the calling program. An image is
// untrusted, and can make a parser panic, loop, recurse or allocate without bounds. That then ends
// only the second process.
//
// A package that has such a parser calls Enter from its init function, and Command to start it.
package limited

import (
	"context"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

// Memory is the most heap that a second process may use, in bytes.
const Memory = 512 << 20

// Command returns a second process that has one environment variable, and is killed when ctx ends.
func Command(ctx context.Context, variable, value string) (*exec.Cmd, error) {
	program := "/proc/self/exe" // unlike the program's path, it survives an upgrade
	if runtime.GOOS != "linux" {
		var err error
		if program, err = os.Executable(); err != nil {
			return nil, err
		}
	}
	c := exec.CommandContext(ctx, program)
	c.Env = []string{variable + "=" + value}
	return c, nil
}

// Enter makes this process exit once it exceeds Memory or timeLimit, or its parent has ended.
func Enter(timeLimit time.Duration) {
	debug.SetMaxStack(32 << 20)
	debug.SetMemoryLimit(Memory / 2)
	parent, began := os.Getppid(), time.Now()
	go func() {
		heap := []metrics.Sample{{Name: "/memory/classes/heap/objects:bytes"}}
		for range time.Tick(10 * time.Millisecond) {
			metrics.Read(heap)
			if heap[0].Value.Uint64() > Memory || time.Since(began) > timeLimit || os.Getppid() != parent {
				os.Exit(1)
			}
		}
	}()
}
