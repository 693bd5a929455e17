package host

import (
	"archive/zip"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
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
		must(t, exec.Command("install", "-D", "-m", "0777", os.DevNull, file))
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
		must(t, exec.Command("install", "-D", os.DevNull, file))
	}
	must(t, exec.Command("../../scripts/package", "1", "muster-host", "darwin-arm64", "windows-amd64"), "BIN="+bin, "DIST="+dist, "ARCH=amd64", "PACKAGERS= ")
	for file, want := range map[string]string{
		"muster-host-1-linux-amd64.tar.gz": "muster-host\nmuster-host.LICENSE\n",
		"muster-cli-1-darwin-arm64.tar.gz": "muster-cli-1/\nmuster-cli-1/LICENSE\nmuster-cli-1/muster\n",
	} {
		if got := must(t, exec.Command("tar", "-tzf", filepath.Join(dist, file))); got != want {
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
	if out := must(t, check, "LC_ALL=C"); strings.Count(out, ": OK\n") != 4 {
		t.Errorf("want 4 files:\n%s", out)
	}
}

// This test runs the how-to's commands for the tarball in a Debian booted with systemd.
// testdata/tarball.sh has the other steps and the checks.
func TestTarballForReal(t *testing.T) {
	testbed.Part(t, "packaging")
	shared := t.TempDir()
	must(t, exec.Command("go", "build", "-trimpath", "-o", shared+"/bin/", "../../cmd/musterd", "../../cmd/muster", "../../cmd/muster-host"), "CGO_ENABLED=0")
	must(t, exec.Command("../../scripts/package", "0.0.1", "muster-host"), "BIN="+shared+"/bin", "DIST="+shared, "PACKAGERS= ")
	page, err := os.ReadFile("../../docs/how-to/install-agent.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "## Install from the tarball")
	for i, name := range []string{"install.sh", "remove.sh"} {
		commands, _, _ := strings.Cut(strings.Split(section, "```sh\n")[i+1], "```")
		commands = strings.Replace(commands, "URL", "file:///shared/muster-host-0.0.1-linux-"+runtime.GOARCH+".tar.gz", 1)
		if err := os.WriteFile(filepath.Join(shared, name), []byte(commands), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	must(t, exec.Command("cp", "testdata/tarball.sh", shared+"/inside.sh"))
	bootDebian(t, cachedDebian(t, "debian-curl", "systemd-sysv,dbus,curl"), shared, "ALL PASSED", "--volatile=overlay")
}
