package fleet

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// buildTwoVersions builds the packages of two agent versions in one directory.
func buildTwoVersions(t *testing.T) string {
	t.Helper()
	dist := t.TempDir()
	for _, version := range []string{"0.0.1", "0.0.2"} {
		buildPackages(t, dist, version, "../../../cmd/muster-host", "muster.internal/api.Build="+version)
	}
	return dist
}

// buildPackages packages a program as one version of muster-host.
func buildPackages(t *testing.T, dist, version, program, value string) {
	t.Helper()
	bin := t.TempDir()
	hosttest.Run(t, exec.Command("go", "build", "-trimpath", "-ldflags", "-s -w -X "+value, "-o", bin+"/muster-host", program), "CGO_ENABLED=0")
	hosttest.Run(t, exec.Command("../../../scripts/package", version, "muster-host"), "BIN="+bin, "DIST="+dist)
}

// This test installs the deb in a Debian booted with systemd. testdata/installed.sh has
// the steps and checks.
func TestInstalledForReal(t *testing.T) {
	testbed.Part(t, "packaging")
	inDebian(t, buildTwoVersions(t), "testdata/installed.sh")
}

// This test installs good and bad agent versions through declarations.
func TestUpdatedByPackage(t *testing.T) {
	testbed.Part(t, "packaging")
	shared := t.TempDir()
	for _, version := range []string{"0.0.1", "0.0.2", "0.0.5"} {
		buildPackages(t, shared, version, "../../../cmd/muster-host", "muster.internal/api.Build="+version)
	}
	for version, how := range map[string]string{"0.0.3": "dies", "0.0.4": "hangs", "0.0.6": "exits"} {
		buildPackages(t, shared, version, "./testdata/broken", "main.how="+how)
	}
	hosttest.Run(t, exec.Command("go", "build", "-o", shared+"/bin/", "../../../cmd/musterd", "../../../cmd/muster"), "CGO_ENABLED=0")
	indexPackages(t, shared)
	inDebian(t, shared, "testdata/updated.sh")
}

// indexPackages turns a directory of packages into an apt repository.
func indexPackages(t *testing.T, dir string) {
	t.Helper()
	scan := exec.Command("dpkg-scanpackages", "--multiversion", ".")
	scan.Dir = dir
	list, err := scan.Output()
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "Packages"), list, 0o644); err != nil {
		t.Fatal(err)
	}
}

// inDebian runs a script in a Debian booted with systemd, with a directory mounted at
// /shared.
func inDebian(t *testing.T, shared, file string) {
	t.Helper()
	script, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(shared, "inside.sh"), script, 0o644); err != nil {
		t.Fatal(err)
	}
	bootDebian(t, debianRoot(t), shared, "ALL PASSED", "--volatile=overlay")
}

// debianRoot returns a cached Debian root with systemd. The tests of the drivers
// share it.
func debianRoot(t *testing.T) string { return cachedDebian(t, "systemd-sysv,dbus") }

// cachedDebian returns a cached Debian 12 root with additional packages.
func cachedDebian(t *testing.T, packages string, more ...string) string {
	t.Helper()
	return hosttest.Debian(t, "bookworm", packages, more...)
}

// The rpm, the Arch package and the tarball are each unpacked with their own tools into
// an empty root, and run without a network.
func TestUnpackedForReal(t *testing.T) {
	testbed.Part(t, "packaging")
	dist := buildTwoVersions(t)
	for name, unpack := range map[string]func(root string) []string{
		"rpm": func(root string) []string {
			return []string{"rpm", "--root", root, "--install", "--nodeps", "--noscripts", "--ignoreos", dist + "/muster-host-0.0.1-1.x86_64.rpm"}
		},
		"arch": func(root string) []string {
			return []string{"pacman", "--root", root, "--cachedir", t.TempDir(), "--noconfirm", "--noscriptlet", "--upgrade", dist + "/muster-host-0.0.1-1-x86_64.pkg.tar.zst"}
		},
		"tarball": func(root string) []string {
			return []string{"tar", "-C", root, "-xzf", dist + "/muster-host-0.0.1-linux-amd64.tar.gz"}
		},
	} {
		root, program := t.TempDir(), "/usr/bin/muster-host"
		if err := os.MkdirAll(filepath.Join(root, "var/lib/pacman"), 0o755); err != nil {
			t.Fatal(err)
		}
		command := unpack(root)
		hosttest.Run(t, exec.Command(command[0], command[1:]...))
		if name == "tarball" {
			program = "/muster-host"
		}
		inside := func(in string, args ...string) string {
			c := exec.Command("unshare", append([]string{"--net", "chroot", root, program}, args...)...)
			c.Stdin = strings.NewReader(in)
			return hosttest.Run(t, c)
		}
		if out := inside("", "version"); !strings.HasPrefix(out, "muster-host 0.0.1 ") {
			t.Errorf("%s: %s", name, out)
		}
		if out := inside("", "profile"); !strings.Contains(out, "architecture") {
			t.Errorf("%s: %s", name, out)
		}
		inside(`{"resources":[{"file":{"path":"/hello","content":"hello\n"}}]}`, "apply", "-")
		if b, err := os.ReadFile(filepath.Join(root, "hello")); string(b) != "hello\n" {
			t.Errorf("%s: %q, %v", name, b, err)
		}
	}
}

// Building the same version from the same commit gives identical bytes.
func TestReproducibleForReal(t *testing.T) {
	testbed.Part(t, "packaging")
	one, two := buildTwoVersions(t), buildTwoVersions(t)
	files, err := filepath.Glob(one + "/muster-host*")
	if err != nil || len(files) != 8 {
		t.Fatal(files, err)
	}
	for _, f := range files {
		a, _ := os.ReadFile(f)
		b, err := os.ReadFile(filepath.Join(two, filepath.Base(f)))
		if err != nil || !bytes.Equal(a, b) {
			t.Errorf("%s: %v, or not the same bytes", f, err)
		}
	}
}

// This test runs the how-to's commands for the tarball in a Debian booted with systemd.
// testdata/tarball.sh has the other steps and the checks.
func TestTarballForReal(t *testing.T) {
	testbed.Part(t, "packaging")
	shared := t.TempDir()
	hosttest.Run(t, exec.Command("go", "build", "-trimpath", "-o", shared+"/bin/", "../../../cmd/musterd", "../../../cmd/muster", "../../../cmd/muster-host"), "CGO_ENABLED=0")
	hosttest.Run(t, exec.Command("../../../scripts/package", "0.0.1", "muster-host"), "BIN="+shared+"/bin", "DIST="+shared, "PACKAGERS=tar")
	page, err := os.ReadFile("../../../docs/how-to/install-agent.md")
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
	hosttest.Run(t, exec.Command("cp", "testdata/tarball.sh", shared+"/inside.sh"))
	bootDebian(t, cachedDebian(t, "systemd-sysv,dbus,curl"), shared, "ALL PASSED", "--volatile=overlay")
}

// This test upgrades an agent from its control plane, in a Debian without a network.
// testdata/fleet-upgrade.sh has the steps and checks.
func TestUpgradedFromFleetForReal(t *testing.T) {
	testbed.Part(t, "packaging")
	shared := t.TempDir()
	for _, version := range []string{"0.0.1", "0.0.2"} {
		buildPackages(t, filepath.Join(shared, version), version, "../../../cmd/muster-host", "muster.internal/api.Build="+version)
	}
	for version, how := range map[string]string{"0.0.3": "dies", "0.0.4": "hangs"} {
		buildPackages(t, filepath.Join(shared, version), version, "./testdata/broken", "main.how="+how)
	}
	hosttest.Run(t, exec.Command("go", "build", "-o", shared+"/bin/", "../../../cmd/musterd", "../../../cmd/muster"), "CGO_ENABLED=0")
	page, err := os.ReadFile("../../../docs/how-to/upgrade-muster.md")
	if err != nil {
		t.Fatal(err)
	}
	_, module, _ := strings.Cut(string(page), "```yaml\n")
	module, _, _ = strings.Cut(module, "```")
	if err := os.WriteFile(filepath.Join(shared, "agent.yaml"), []byte(module), 0o644); err != nil {
		t.Fatal(err)
	}
	inDebian(t, shared, "testdata/fleet-upgrade.sh")
}

// The illumos binary builds like the Linux one, and is as small.
func TestBuildsForIllumos(t *testing.T) {
	testbed.Part(t, "packaging")
	file := filepath.Join(t.TempDir(), "muster-host")
	cmd := exec.Command("go", "build", "-trimpath", "-ldflags", "-s -w", "-o", file, "../../../cmd/muster-host")
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS=illumos", "GOARCH=amd64")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	st, err := os.Stat(file)
	if err != nil || st.Size() > 20<<20 {
		t.Errorf("%v, %d bytes", err, st.Size())
	}
	t.Logf("%.2f MB", float64(st.Size())/1e6)
}
