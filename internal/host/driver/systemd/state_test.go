package systemd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestParseUnitStates(t *testing.T) {
	cases := []struct{ properties, want string }{
		{"ActiveState=active SubState=running Result=success InvocationID=ab NRestarts=2", ""},
		{"ActiveState=active SubState=exited Type=oneshot Result=success", ""},
		{"ActiveState=inactive SubState=dead Type=oneshot Result=success", ""},
		{"ActiveState=inactive SubState=dead Type=simple Result=success", "app.service is inactive (dead)"},
		{"ActiveState=failed Type=oneshot Result=exit-code ExecMainCode=1 ExecMainStatus=3", "app.service failed (exit 3)"},
		{"ActiveState=activating SubState=auto-restart Result=signal ExecMainCode=2 ExecMainStatus=9", "app.service failed (signal 9)"},
		{"ActiveState=failed Result=start-limit-hit", "app.service failed (start-limit-hit)"},
		{"ActiveState=inactive LoadState=not-found", "app.service does not exist"},
		{"ActiveState=inactive SubState=dead Type=oneshot RemainAfterExit=yes Result=success", "app.service is inactive (dead)"},
	}
	var names, paragraphs []string
	for _, c := range cases {
		names, paragraphs = append(names, "app.service"), append(paragraphs, strings.ReplaceAll(c.properties, " ", "\n")+"\n")
	}
	got, err := parseUnitStates(names, strings.Join(paragraphs, "\n"))
	if err != nil {
		t.Fatal(err)
	}
	for i, c := range cases {
		if got[i].Problem != c.want {
			t.Errorf("%s: got %q, want %q", c.properties, got[i].Problem, c.want)
		}
	}
	if got[1].Finished || !got[2].Finished {
		t.Errorf("only the inactive oneshot has finished: got %+v and %+v", got[1], got[2])
	}
	if got[0].Instance != "ab/2" {
		t.Errorf("instance = %q, want ab/2", got[0].Instance)
	}
	if _, err := parseUnitStates(names, paragraphs[0]); err == nil {
		t.Error("incomplete output was accepted")
	}
}

func TestQueuedUnitIsChanging(t *testing.T) {
	for properties, want := range map[string]bool{
		"ActiveState=inactive\nJob=42": true,
		"ActiveState=inactive\nJob=":   false,
		"ActiveState=failed\nJob=42":   false,
	} {
		states, err := parseUnitStates([]string{"app.service"}, properties)
		if err != nil {
			t.Fatal(err)
		}
		if got := states[0].Changing; got != want {
			t.Errorf("%q: got Changing %v, want %v", properties, got, want)
		}
	}
}

func TestDaemonOfInitScript(t *testing.T) {
	script := filepath.Join(t.TempDir(), "init.d", "old")
	if err := os.Mkdir(filepath.Dir(script), 0o755); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		text, subState, changedAt string // the unit became active at 1
		lost                      bool
	}{
		"the daemon runs":               {"exit 1", "running", "1", false},
		"it never had a daemon":         {"exit 1", "exited", "1", false},
		"died, and cannot be asked":     {"exit 0", "exited", "2", true},
		"died, and the script knows it": {`[ "$1" != status ]`, "exited", "2", true},
		"only a helper has ended":       {`[ "$1$SYSTEMCTL_SKIP_REDIRECT" = status1 ]`, "exited", "2", false},
	} {
		if err := os.WriteFile(script, []byte("#!/bin/sh\n"+c.text), 0o755); err != nil {
			t.Fatal(err)
		}
		problem := unitProblem("old.service", map[string]string{
			"ActiveState": "active", "SubState": c.subState, "SourcePath": script,
			"ActiveEnterTimestampMonotonic": "1", "StateChangeTimestampMonotonic": c.changedAt,
		})
		if (problem != "") != c.lost {
			t.Errorf("%s: the problem is %q", name, problem)
		}
	}
}
