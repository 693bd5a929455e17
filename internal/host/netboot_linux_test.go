package host

import (
	"bytes"
	"context"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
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
