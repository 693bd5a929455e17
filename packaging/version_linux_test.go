package packaging

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

// apt sorts 0.1.0-rc.1 after 0.1.0, and 0.1.0~rc.1 before it.
func TestCandidateSortsBeforeItsRelease(t *testing.T) {
	script, err := os.ReadFile("../scripts/version")
	if err != nil {
		t.Fatal(err)
	}
	const fakeGit = "git() { case $1 in describe) echo v0.1.0-rc.8 ;; rev-list) echo 0 ;; esac; }\n"
	out, err := exec.Command("sh", "-c", fakeGit+string(script)).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if string(out) != "0.1.0~rc.8\n" {
		t.Errorf("the tag v0.1.0-rc.8 gives the version %q", out)
	}

	refusal := exec.Command("../scripts/package", "0.1.0-rc.8", "no-such-name")
	refusal.Env = append(os.Environ(), "DIST="+t.TempDir())
	out, _ = refusal.CombinedOutput()
	if !strings.Contains(string(out), "0.1.0~rc.8") {
		t.Errorf("packaging 0.1.0-rc.8 prints %q, want a refusal that names 0.1.0~rc.8", out)
	}
}
