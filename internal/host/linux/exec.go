package linux

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// runBounded runs a command in its own process group, with no terminal or input, and
// returns the end of its output. The whole group is killed on timeout.
func runBounded(command []string, timeout time.Duration, environment []string) (string, error) {
	out := &tailBuffer{limit: 4096}
	err := runTo(out, command, timeout, environment)
	return out.String(), err
}

// runTo is like runBounded but writes the output to out.
func runTo(out *tailBuffer, command []string, timeout time.Duration, environment []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	cmd := newCommand(ctx, command, environment)
	cmd.Stdout, cmd.Stderr = out, out
	err := cmd.Run()
	if errors.Is(err, exec.ErrWaitDelay) { // the command succeeded but left a child running, such as a daemon
		err = nil
	}
	if ctx.Err() != nil {
		err = fmt.Errorf("%s did not finish within %v and was killed", command[0], timeout)
	}
	return err
}

// newCommand returns a command whose whole process group is killed when ctx ends.
func newCommand(ctx context.Context, command, environment []string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Env = append([]string{"PATH=/usr/local/sbin:/usr/local/bin:" + Path, "LC_ALL=C.UTF-8", "HOME=/root"}, environment...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = 5 * time.Second // in case a child process keeps the output pipe open
	return cmd
}

// withOutput appends the end of a command's output to its error.
func withOutput(err error, out string) error {
	if err == nil {
		return nil
	}
	if out = strings.Join(strings.Fields(out), " "); out == "" {
		return err
	}
	if len(out) > 600 {
		out = "…" + out[len(out)-600:]
	}
	return fmt.Errorf("%w: %s", err, out)
}

// A tailBuffer keeps the last bytes written to it.
type tailBuffer struct {
	b     []byte
	limit int
}

func (t *tailBuffer) Write(b []byte) (int, error) {
	t.b = append(t.b, b...)
	if over := len(t.b) - t.limit; over > 0 {
		t.b = append(t.b[:0], t.b[over:]...)
	}
	return len(b), nil
}

func (t *tailBuffer) String() string { return strings.ToValidUTF8(string(t.b), "") }
