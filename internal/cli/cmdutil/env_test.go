package cmdutil

import (
	"context"
	"io"
	"strings"
	"testing"
)

func TestInterruptRestoresEcho(t *testing.T) {
	in, stdinWriter := io.Pipe()
	defer stdinWriter.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	interrupt()
	shown := false
	a := &App{Env: Env{Stderr: io.Discard, restoreEcho: func() { shown = true }, ReadSecret: func(string) (string, error) { return ReadLine(in) }}}
	if _, err := a.PromptSecret(ctx, "password: "); err != errInterrupted || !shown {
		t.Errorf("%v, echo restored: %v", err, shown)
	}
}

func TestSecretValue(t *testing.T) {
	var a App
	for in, want := range map[string]string{"a": "a", " a \n": " a ", "a\r\n": "a", "a\nb\n": "a\nb\n"} {
		a.Stdin = strings.NewReader(in)
		if got, err := a.ReadSecretValue(t.Context(), "key", ""); got != want || err != nil {
			t.Errorf("%q was read as %q, %v", in, got, err)
		}
	}
	a.Interactive, a.ReadSecret = true, func(string) (string, error) { return "unseen", nil }
	if got, err := a.ReadSecretValue(t.Context(), "key", ""); got != "unseen" || err != nil {
		t.Errorf("on a terminal: %q, %v", got, err)
	}
}
