package tool

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"muster.internal/internal/sys/stall"
)

// ErrInterrupt is a cause with which to cancel a command's context. The command then gets SIGINT and a
// few seconds to clean up before it is killed.
var ErrInterrupt = errors.New("interrupted")

// exitWait is how long a killed process has to exit. Tests shorten it.
var exitWait = 2 * time.Second

// A Cmd is an exec.Cmd whose Run returns even if the process cannot be killed.
type Cmd struct {
	*exec.Cmd
	ctx context.Context
}

// Command returns a command with a fixed environment, whose whole process group is killed when ctx ends.
func Command(ctx context.Context, command, environment []string) *Cmd {
	cmd := CommandContext(ctx, command[0], command[1:]...)
	cmd.Env = append([]string{"PATH=/usr/local/sbin:/usr/local/bin:" + Path, "LC_ALL=C.UTF-8", "HOME=/root"}, environment...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // a mere process group could still open /dev/tty
	cmd.Cancel = func() error {
		if errors.Is(context.Cause(ctx), ErrInterrupt) {
			return syscall.Kill(-cmd.Process.Pid, syscall.SIGINT)
		}
		return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
	}
	return cmd
}

// CommandContext is like exec.CommandContext, and also limits how long the command's children may keep its output open.
func CommandContext(ctx context.Context, name string, args ...string) *Cmd {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.WaitDelay = outputWait
	return &Cmd{cmd, ctx}
}

// Run is like exec.Cmd.Run. But a process that waits for a hanging disk does not exit when it is killed, so Run
// abandons it soon after the command's context has ended, and returns stall.ErrNoAnswer. The caller must then not
// use c again. Until that process has exited, Run does not start the same command again, and fails at once.
func (c *Cmd) Run() error {
	patience, giveUp := context.WithCancel(context.Background())
	defer giveUp()
	grace := c.WaitDelay + exitWait
	stop := context.AfterFunc(c.ctx, func() { time.AfterFunc(grace, giveUp) })
	defer stop()

	// An abandoned command must not write to the caller's buffers.
	output := new(outputGate)
	defer output.close()
	c.Stdout, c.Stderr = output.guard(c.Stdout), output.guard(c.Stderr)

	subject := stall.Subject{Name: "the program " + c.Args[0], Key: fmt.Sprintf("%q %q", c.Args, c.Env)}
	_, err := stall.Until(patience, subject, func() (struct{}, error) { return struct{}{}, c.Cmd.Run() })
	if errors.Is(err, stall.ErrNoAnswer) {
		return fmt.Errorf("%w and cannot be killed; check the kernel's log for a disk or mount that hangs", err)
	}
	return err
}

// An outputGate passes on a command's output until it is closed.
type outputGate struct {
	mu       sync.Mutex
	isClosed bool
}

// guard returns a writer that writes to w through the gate. Equal arguments give equal results, so that package
// exec still uses one pipe for both streams. A file is returned as it is, because the process writes to it directly.
func (g *outputGate) guard(w io.Writer) io.Writer {
	if _, isFile := w.(*os.File); isFile || w == nil {
		return w
	}
	return gatedWriter{g, w}
}

func (g *outputGate) close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isClosed = true
}

type gatedWriter struct {
	gate *outputGate
	to   io.Writer
}

func (w gatedWriter) Write(b []byte) (int, error) {
	w.gate.mu.Lock()
	defer w.gate.mu.Unlock()
	if w.gate.isClosed {
		return len(b), nil
	}
	return w.to.Write(b)
}
