package host

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// A second setup is rejected while the first runs, and accepted once the first has
// ended in any way.
func TestOneSetupAtATime(t *testing.T) {
	name := filepath.Join(t.TempDir(), "run", lockFile)
	first, err := lockSetup(name)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := lockSetup(name); err == nil || !strings.Contains(err.Error(), "another setup is running") {
		t.Errorf("during the first: %v", err)
	}
	first.Close()
	second, err := lockSetup(name)
	if err != nil {
		t.Fatalf("after the first: %v", err)
	}
	second.Close()
}

func TestRunScript(t *testing.T) {
	t.Setenv("LEAKED", "planted")
	var console bytes.Buffer
	for _, c := range []struct {
		name, script string
		want         busclient.Reply
	}{
		{"output and status", "#!/bin/sh\necho out $A; echo bad >&2; exit 3\n", busclient.Reply{ExitStatus: 3, Stdout: "out 1\n", Stderr: "bad\n"}},
		{"only the message's environment", "#!/bin/sh\necho $LEAKED\n", busclient.Reply{Stdout: "\n"}},
		{"restart", "#!/bin/sh\nexit 113\n", busclient.Reply{ExitStatus: setup.ExitReboot}},
	} {
		got := runScript(context.Background(), &console, busclient.Message{Type: "script", Script: c.script, Env: map[string]string{"A": "1"}}, nil)
		if got != c.want {
			t.Errorf("%s: got %+v", c.name, got)
		}
	}
	if got := runScript(context.Background(), &console, busclient.Message{Script: "#!/no/such\n"}, nil); got.ExitStatus != 1 || got.Stderr == "" {
		t.Errorf("without an interpreter: %+v", got)
	}
	if got := runScript(context.Background(), &console, busclient.Message{Script: "#!/bin/sh\nkill -9 $$\n"}, nil); got.ExitStatus != 1 || !strings.Contains(got.Stderr, "killed") {
		t.Errorf("killed: %+v", got)
	}
	if console.Len() > 0 {
		t.Errorf("only setups may write to the console, got %q", console.String())
	}
}

func TestConsoleHidesProof(t *testing.T) {
	var b bytes.Buffer
	s := &consoleWriter{to: &b}
	text := "muster-host: setup 1/2 a\n" + setup.Sentinel(1, setup.Proof([]byte("k"), "u", 1)) + "\nend\nhalf"
	for i := range len(text) { // one byte at a time
		s.Write([]byte(text[i : i+1]))
	}
	if b.String() != "muster-host: setup 1/2 a\nend\n" {
		t.Errorf("the console shows %q", b.String())
	}
}

func TestLatePoolEndsTheWaitForApprovalButNoSetup(t *testing.T) {
	for isSettingUp, want := range map[bool]error{false: errPoolAppeared, true: busclient.ErrReboot} {
		name := filepath.Join(t.TempDir(), lockFile)
		if isSettingUp {
			lock, err := lockSetup(name)
			if err != nil {
				t.Fatal(err)
			}
			defer lock.Close()
		}
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			hasAppeared := func() bool { return time.Since(start) > 10*time.Minute }
			serve := func(ctx context.Context) error { return cmp.Or(ctxtime.Sleep(ctx, time.Hour), busclient.ErrReboot) }
			if got := serveUntilPoolAppears(t.Context(), serve, hasAppeared, name); !errors.Is(got, want) {
				t.Errorf("with a setup (%t): got %v, want %v", isSettingUp, got, want)
			}
		})
	}
}
