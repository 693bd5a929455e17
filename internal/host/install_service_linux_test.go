package host

import (
	"archive/zip"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/host/hosttest"
)

func TestAgentUnitsUseTheProgramsPath(t *testing.T) {
	const program = "/usr/local/bin/muster-host"
	commands := 0
	for name, text := range agentUnits(program) {
		for line := range strings.Lines(text) {
			if strings.HasPrefix(line, "Exec") && (strings.Contains(line, " run ") || strings.Contains(line, " rollback")) {
				commands++
				if !strings.Contains(line, program) {
					t.Errorf("%s: %s", name, line)
				}
			}
		}
	}
	if commands != 4 {
		t.Errorf("the units run the agent %d times, want 4", commands)
	}
}

func TestInstallServiceRefusals(t *testing.T) {
	const systemd = "run/systemd/system/x"
	for _, c := range []struct{ file, program, want string }{
		{"usr/lib/systemd/system/muster-host.service", "/muster-host", "already provides it"},
		{"other", "/muster-host", "systemd is not running"},
		{systemd, "/my tools/muster-host", "special characters"},
		{systemd, "/" + systemd, "users other than root can change"},
	} {
		root := t.TempDir()
		file := filepath.Join(root, c.file)
		hosttest.MustRun(t, "install", "-D", "-m", "0777", os.DevNull, file)
		if err := checkServiceInstall(root, c.program); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %q", err, c.want)
		}
	}
}

// The archives have the layouts that the documentation relies on, and SHA256SUMS lists
// every file, including those that scripts/package did not write.
func TestArchivesAndChecksums(t *testing.T) {
	bin, dist := t.TempDir(), t.TempDir()
	for _, file := range []string{bin + "/muster-host", bin + "/darwin-arm64/muster", bin + "/windows-amd64/muster.exe", dist + "/muster-host-illumos"} {
		hosttest.MustRun(t, "install", "-D", os.DevNull, file)
	}
	hosttest.Run(t, exec.Command("../../scripts/package", "1", "muster-host", "darwin-arm64", "windows-amd64"), "BIN="+bin, "DIST="+dist, "ARCH=amd64", "PACKAGERS=tar")
	for file, want := range map[string]string{
		"muster-host-1-linux-amd64.tar.gz": "muster-host\nmuster-host.LICENSE\n",
		"muster-cli-1-darwin-arm64.tar.gz": "muster-cli-1/\nmuster-cli-1/LICENSE\nmuster-cli-1/SECURITY.md\nmuster-cli-1/muster\n",
	} {
		if got := hosttest.Run(t, exec.Command("tar", "-tzf", filepath.Join(dist, file))); got != want {
			t.Errorf("%s holds %q, want %q", file, got, want)
		}
	}
	z, err := zip.OpenReader(dist + "/muster-cli-1-windows-amd64.zip")
	if err != nil {
		t.Fatal(err)
	}
	defer z.Close()
	if _, err := fs.Stat(z, "muster-cli-1/muster.exe"); err != nil {
		t.Error(err)
	}
	check := exec.Command("sha256sum", "--check", "--strict", "SHA256SUMS")
	check.Dir = dist
	if out := hosttest.Run(t, check, "LC_ALL=C"); strings.Count(out, ": OK\n") != 4 {
		t.Errorf("want 4 files:\n%s", out)
	}
}
