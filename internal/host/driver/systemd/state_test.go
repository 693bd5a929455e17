package systemd

import (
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
	if got[0].Instance != "ab/2" {
		t.Errorf("instance = %q, want ab/2", got[0].Instance)
	}
	if _, err := parseUnitStates(names, paragraphs[0]); err == nil {
		t.Error("incomplete output was accepted")
	}
}
