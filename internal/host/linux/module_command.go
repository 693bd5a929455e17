package linux

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"time"

	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/stall"
)

// maxCommandOutput is how much of the end of a module command's output is kept.
const maxCommandOutput = 16 << 10

// RunModuleCommand runs a command of a module, and kills its process group when ctx ends or after the
// timeout. The outcome's Output is the last line that the command printed, and may contain secrets.
func RunModuleCommand(ctx context.Context, command, environment []string, timeout time.Duration) agent.TaskOutcome {
	out := &tool.Tail{Limit: maxCommandOutput}
	return runModuleCommand(ctx, command, environment, timeout, out, out)
}

// ReadModuleCommand is like RunModuleCommand, but also returns the lines of the standard output. The
// outcome's Output comes from the standard error, unless that is empty. The command counts as failed if its
// standard output reaches 64 KiB, because the first lines may then have been dropped.
func ReadModuleCommand(ctx context.Context, command, environment []string, timeout time.Duration) (agent.TaskOutcome, []string) {
	stdout := &tool.Tail{Limit: 4 * maxCommandOutput}
	stderr := &tool.Tail{Limit: maxCommandOutput}
	o := runModuleCommand(ctx, command, environment, timeout, stdout, stderr)
	if len(stdout.Bytes()) == stdout.Limit {
		return agent.TaskOutcome{Output: fmt.Sprintf("it printed %d KiB or more", stdout.Limit>>10)}, nil
	}
	return o, strings.Split(stdout.String(), "\n")
}

func runModuleCommand(ctx context.Context, command, environment []string, timeout time.Duration, stdout, stderr *tool.Tail) agent.TaskOutcome {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	cmd := tool.Command(ctx, command, environment)
	cmd.Stdout, cmd.Stderr = stdout, stderr
	cmd.Dir = "/"
	cmd.WaitDelay = time.Second
	err := cmd.Run()
	line := cmp.Or(lastLine(stderr), lastLine(stdout))
	var exit *exec.ExitError
	switch {
	case errors.Is(err, stall.ErrNoAnswer):
		return agent.TaskOutcome{Broken: true, Output: err.Error()}
	case ctx.Err() != nil:
		output := fmt.Sprintf("the command did not finish within %v: %s", timeout, line)
		return agent.TaskOutcome{Broken: true, Output: strings.TrimSuffix(output, ": ")}
	case err == nil, errors.Is(err, exec.ErrWaitDelay):
		// ErrWaitDelay means that the command succeeded, but left a child process running.
		return agent.TaskOutcome{OK: true, Output: line}
	case !errors.As(err, &exit):
		return agent.TaskOutcome{Broken: true, Output: "cannot run the command: " + err.Error()}
	case line == "":
		line = exit.Error()
	}
	// The last line of a module's script is often a summary that does not name the cause of the failure.
	if first := firstError(stderr); first != "" && !strings.Contains(first, line) {
		line += " (first error: " + first + ")"
	}
	return agent.TaskOutcome{Output: line}
}

// firstError returns the first line of the output that looks like an error, or "". It skips a first line
// whose beginning was dropped, because that may start with the end of a secret, which could not be masked.
func firstError(out *tool.Tail) string {
	text := out.String()
	if len(out.Bytes()) == out.Limit {
		_, text, _ = strings.Cut(text, "\n")
	}
	line, _ := toolout.FirstError(text)
	return line
}

// lastLine returns the last line of the output that is not blank. A line whose beginning was lost
// is not returned, because it may start with the end of a secret, which could not be masked.
func lastLine(out *tool.Tail) string {
	text := strings.TrimSpace(out.String())
	start := strings.LastIndexAny(text, "\r\n") + 1
	if start == 0 && len(out.Bytes()) == out.Limit {
		return "(the last line of the output is too long)"
	}
	return strings.TrimSpace(text[start:])
}
