package cli_test

import (
	"bytes"
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/cmdutil"
)

// Ctrl-C must end a prompt that is blocked reading the terminal, without approving
// anything.
func TestInterruptCancelsPrompt(t *testing.T) {
	in, stdinWriter := io.Pipe()
	defer stdinWriter.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	m := newFakeFleet()
	stderr := &triggerWriter{on: "anything else to cancel", fire: interrupt}
	var stdout bytes.Buffer
	code := cli.Run(ctx, cmdutil.Env{Stdin: in, Stdout: &stdout, Stderr: stderr, Getenv: func(k string) string {
		return map[string]string{"MUSTER_URL": testURL, "MUSTER_KEY": goodKey}[k]
	}, Now: func() time.Time { return noon }, Dial: m.dial, Abs: func(p string) string { return p }},
		[]string{"registration", "approve-setup", "8DZ6J93"})
	if code != cmdutil.ExitFailed || !strings.Contains(stderr.String(), "nothing was changed") || !strings.Contains(stderr.String(), "interrupted") {
		t.Errorf("exit code %d: %s", code, stderr)
	}
	if r, err := m.Registration(t.Context(), "4c4c4544-0044-5a10-8036-c7c04f4a5933"); err != nil || r.State != api.AwaitingSetup {
		t.Errorf("%v, %v", r.State, err)
	}
}

// If stdin has no answer, the error starts on a new line.
func TestUnansweredPromptEndsLine(t *testing.T) {
	for _, args := range []string{"registration approve-setup 8DZ6J93", "node graceful-remove 8CX2P53"} {
		code, output := runCommand(t, io.Discard, strings.Fields(args)...)
		if code != cmdutil.ExitFailed || !strings.Contains(output, "to cancel: \nmuster: error: nothing was changed") {
			t.Errorf("%s: exit code %d: %s", args, code, output)
		}
	}
}

// triggerWriter calls fire when a write contains the given text.
type triggerWriter struct {
	bytes.Buffer
	on   string
	fire func()
}

func (b *triggerWriter) Write(p []byte) (int, error) {
	if strings.Contains(string(p), b.on) {
		b.fire()
	}
	return b.Buffer.Write(p)
}
