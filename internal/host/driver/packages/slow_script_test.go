package packages

import (
	"os"
	"path/filepath"
	"testing"
)

func TestRunningScriptIsTheChildOfDpkg(t *testing.T) {
	proc := t.TempDir()
	const environment = "DPKG_MAINTSCRIPT_PACKAGE=db\x00DPKG_MAINTSCRIPT_NAME=postinst\x00"
	for path, text := range map[string]string{
		"1/comm":     "systemd\n",
		"20/status":  "Name:\tdaemon\nPPid:\t1\n",
		"20/environ": environment,
		"30/comm":    "dpkg\n",
		"40/status":  "Name:\tfrontend\nPPid:\t30\n",
		"40/environ": environment,
	} {
		path = filepath.Join(proc, path)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want := packageScript{pid: 40, name: "postinst", owner: "db"}
	if got := findRunningScript(proc); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
