package host

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/logstream"
)

func TestModuleCommandOutcomes(t *testing.T) {
	l := &linuxNode{subsystems: subsystems{logs: logstream.NewServer(t.Context(), nil)}}
	defer l.logs.Close()
	l.logs.SetDeclaration(&resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/key", Secret: true, Content: "hunter2hunter2"}}}})
	for script, want := range map[string]agent.TaskOutcome{
		`echo one; echo "$NAME" >&2; echo`:                {OK: true, Output: "value"},
		`echo 'cannot connect'; echo 'see above'; exit 1`: {Output: "see above (first error: cannot connect)"},
		`exit 3`: {Output: "exit status 3"},
		`printf '\033[31mkey\thunter2hunter2'; exit 1`:  {Output: "key [secret]"},
		`printf '%0195dhunter2hunter2' 0`:               {OK: true, Output: strings.Repeat("0", 195) + "[secr…"},
		`head -c 1000000 /dev/zero | tr '\0' x; exit 1`: {Output: "(the last line of the output is too long)"},
	} {
		if got := l.runModuleCommand(t.Context(), []string{"sh", "-c", script}, []string{"NAME=value"}, time.Minute); got != want {
			t.Errorf("%s: got %+v, want %+v", script, got, want)
		}
	}
	for want, command := range map[string][]string{"did not finish within": {"sleep", "600"}, "cannot run the command": {"/absent"}} {
		timeout := map[bool]time.Duration{true: 10 * time.Millisecond, false: time.Minute}[command[0] == "sleep"]
		if got := l.runModuleCommand(t.Context(), command, nil, timeout); got.OK || !got.Broken || !strings.Contains(got.Output, want) {
			t.Errorf("%v: got %+v", command, got)
		}
	}
}

func TestSecretOfRevertedPartIsMaskedAfterRestart(t *testing.T) {
	l := &linuxNode{dir: t.TempDir(), subsystems: subsystems{logs: logstream.NewServer(t.Context(), nil)}}
	defer l.logs.Close()
	secret := resource.Resource{File: &resource.File{Path: "/key", Secret: true, Content: "hunter2hunter2"}}
	saved := agent.PersistedState{
		Newest:      2,
		Declaration: &resource.Declaration{Generation: 2, Resources: []resource.Resource{}},
		Delivered:   &resource.Declaration{Generation: 2, Resources: []resource.Resource{secret}},
	}
	if err := l.Save(saved); err != nil {
		t.Fatal(err)
	}
	if _, err := l.Load(); err != nil {
		t.Fatal(err)
	}
	if got, want := l.logs.SanitizeLine("key hunter2hunter2"), "key [secret]"; got != want {
		t.Errorf("got the line %q, want %q", got, want)
	}
}
