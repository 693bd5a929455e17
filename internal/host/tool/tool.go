// Package tool runs external programs with a fixed environment, a time limit and bounded output.
package tool

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"time"

	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/sys/stall"
)

// Run runs a command in its own session, with no terminal or input, and
// returns the end of its output. Its whole process group is killed on timeout.
func Run(command []string, timeout time.Duration, environment []string) (string, error) {
	return RunContext(context.Background(), command, timeout, environment)
}

// RunContext is like Run, but also kills the command when ctx ends.
func RunContext(ctx context.Context, command []string, timeout time.Duration, environment []string) (string, error) {
	out := &Tail{Limit: 4096}
	if err := run(ctx, out, command, timeout, environment); err != nil {
		return out.WithFirstError(), err
	}
	return out.String(), nil
}

// RunTo is like Run but writes the output to out.
func RunTo(out *Tail, command []string, timeout time.Duration, environment []string) error {
	return run(context.Background(), out, command, timeout, environment)
}

// RunDetached is like RunTo, for a command that must finish even if this process exits, or that may start a
// daemon. It is still killed when ctx ends. A process that writes to a closed pipe would be killed by SIGPIPE,
// so the output passes through a relay process, which discards it once this process no longer reads it.
func RunDetached(ctx context.Context, out *Tail, command []string, timeout time.Duration, environment []string) error {
	input, output, err := startRelay()
	if err != nil {
		return err
	}
	defer output.Close()
	copied := make(chan struct{})
	go func() {
		defer close(copied)
		_, _ = io.Copy(out, output) // it fails only at the deadline below
	}()
	err = run(ctx, input, command, timeout, environment)
	input.Close()
	// The output does not end if the command has left a child running, such as a daemon.
	_ = output.SetReadDeadline(time.Now().Add(outputWait))
	<-copied
	return err
}

// startRelay starts a process that copies input to output, and discards it after output has been closed.
// The process ends when the last writer has closed input.
func startRelay() (input, output *os.File, err error) {
	source, input, err := os.Pipe()
	if err != nil {
		return nil, nil, err
	}
	defer source.Close()
	output, sink, err := os.Pipe()
	if err != nil {
		input.Close()
		return nil, nil, err
	}
	defer sink.Close()
	// The first cat fails when output is closed, and the second then drains the pipe.
	relay := Command(context.Background(), []string{"/bin/sh", "-c", "cat; exec cat >/dev/null"}, nil)
	relay.Stdin, relay.Stdout = source, sink
	if err := relay.Start(); err != nil {
		input.Close()
		output.Close()
		return nil, nil, err
	}
	go func() { _ = relay.Wait() }()
	return input, output, nil
}

// outputWait is how long a command's children may keep its output open after it has ended. Tests shorten it.
var outputWait = 5 * time.Second

func run(ctx context.Context, out io.Writer, command []string, timeout time.Duration, environment []string) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	cmd := Command(ctx, command, environment)
	cmd.Stdout, cmd.Stderr = out, out
	err := cmd.Run()
	if errors.Is(err, exec.ErrWaitDelay) { // the command succeeded but left a child running, such as a daemon
		err = nil
	}
	if errors.Is(err, stall.ErrNoAnswer) {
		return err
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("%s did not finish within %v and was killed", command[0], timeout)
	}
	return cmp.Or(ctx.Err(), err)
}

// WithOutput adds to err, the error of a command, the part of the command's output that explains the failure.
// It returns nil if err is nil.
func WithOutput(err error, out string) error {
	if err == nil {
		return nil
	}
	cause := toolout.Cause(out, 600)
	if cause == "" {
		return err
	}
	return fmt.Errorf("%w: %s", err, cause)
}

// A Tail keeps the last bytes written to it.
type Tail struct {
	b     []byte
	Limit int // how many bytes to keep

	hasDropped   bool
	droppedError string // the first error among the lines that were dropped
}

// Write appends b, and drops the oldest bytes beyond Limit. It never fails.
func (t *Tail) Write(b []byte) (int, error) {
	t.b = append(t.b, b...)
	if excess := len(t.b) - t.Limit; excess > 0 {
		if t.droppedError == "" {
			// Search the bytes that are being dropped for an error message. If the cut falls inside a line,
			// extend the search to the end of that line, or else leave the line out. An incomplete line
			// could end in part of a secret, which redaction would not recognize.
			const maxLine = 512
			searched := t.b[:min(excess+maxLine, len(t.b))]
			end := bytes.LastIndexByte(searched, '\n')
			if next := bytes.IndexByte(searched[excess:], '\n'); next >= 0 {
				end = excess + next
			}
			t.droppedError, _ = toolout.FirstError(string(searched[:end+1]))
		}
		t.b, t.hasDropped = append(t.b[:0], t.b[excess:]...), true
	}
	return len(b), nil
}

// Bytes returns the bytes that were kept.
func (t *Tail) Bytes() []byte { return t.b }

// String returns the bytes that were kept, without those that are not UTF-8.
func (t *Tail) String() string { return strings.ToValidUTF8(string(t.b), "") }

// WithFirstError is like String. If an error line was among the dropped output, it puts the first such line
// in front. An ellipsis marks where output was dropped.
func (t *Tail) WithFirstError() string {
	if !t.hasDropped {
		return t.String()
	}
	return strings.TrimPrefix(t.droppedError+"\n…"+t.String(), "\n")
}

// Path is the search path for tools, in an image and on an installed system.
const Path = "/usr/sbin:/usr/bin:/sbin:/bin"

// Output runs a tool for at most ten minutes and returns its output. On failure, the error
// includes the cause in the tool's messages.
func Output(log *slog.Logger, name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	cmd := CommandContext(ctx, name, args...)
	cmd.Env = []string{"PATH=" + Path, "LC_ALL=C"}
	if name == "zpool" {
		// Without this, importing a pool in the initrd waits three seconds per disk for udev.
		cmd.Env = append(cmd.Env, "ZFS_VDEV_DEVID_OPT_OUT=YES")
	}
	var stdout, stderr strings.Builder
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := cmd.Run()
	log.Debug("ran a tool", "tool", name, "args", args, "error", err)
	if err == nil || errors.Is(err, exec.ErrWaitDelay) {
		return stdout.String(), nil
	}
	if errors.Is(err, exec.ErrNotFound) {
		return "", fmt.Errorf("%s is not in this image", name)
	}
	text := toolout.Cause(stderr.String()+"\n"+stdout.String(), 400)
	return stdout.String(), fmt.Errorf("%s %s: %s (%v)", name, args[0], text, err)
}
