// Package limited runs the parsers of images in a child process of the calling program. An image is
// untrusted, and can make a parser panic, loop, recurse or allocate without bounds. Such a failure ends
// only the child process.
//
// A package that has such a parser starts the child with Command. In the child, its init function calls Enter.
package limited

import (
	"context"
	"io"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

// Memory is the most heap that a child process may use, in bytes.
const Memory = 512 << 20

// Command returns a command that runs this program again, with variable=value as its only environment.
// The process is killed when ctx ends.
func Command(ctx context.Context, variable, value string) (*exec.Cmd, error) {
	program := "/proc/self/exe" // unlike the program's path, this link still leads to the running version after an upgrade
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

// Start starts c, and returns pipes to its standard input and from its standard output.
func Start(c *exec.Cmd) (stdin io.Writer, stdout io.Reader, err error) {
	if stdin, err = c.StdinPipe(); err != nil {
		return nil, nil, err
	}
	if stdout, err = c.StdoutPipe(); err != nil {
		return nil, nil, err
	}
	return stdin, stdout, c.Start()
}

// Enter makes this process exit once its heap exceeds Memory, it has run for longer than timeLimit, or its
// parent process has ended.
func Enter(timeLimit time.Duration) {
	debug.SetMaxStack(32 << 20)
	debug.SetMemoryLimit(Memory / 2) // collect garbage early, so that garbage alone does not reach Memory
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
