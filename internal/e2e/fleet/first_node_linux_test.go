package fleet

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// tutorialCommands returns the tutorial's commands that start the control plane and
// enroll its machine.
func tutorialCommands(t *testing.T) string {
	t.Helper()
	const page, section = "../../../docs/tutorials/first-node.md", "Start the control plane and enroll"
	b, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	_, text, _ := strings.Cut(string(b), "\n## "+section+"\n\n```sh\n")
	commands, _, found := strings.Cut(text, "```")
	if !found {
		t.Fatalf("%s has no section %q that begins with commands", page, section)
	}
	return commands
}

// testdata/first.sh runs the tutorial's first line separately, and relies on it being
// the bootstrap.
func TestFirstNodeTutorial(t *testing.T) {
	if commands := tutorialCommands(t); !strings.HasPrefix(commands, "muster init\n") {
		t.Errorf("the tutorial does not begin with muster init:\n%s", commands)
	}
}

// The tutorial's three commands turn an empty machine into a control plane and its first
// node. testdata/first.sh has the steps and checks. There is no network; the PostgreSQL
// packages are in apt's cache.
func TestFirstNodeForReal(t *testing.T) {
	testbed.Part(t, "first-node")
	dist := buildBundlePackages(t)
	for _, bundle := range bundles {
		t.Run(bundle, func(t *testing.T) {
			root := hosttest.Overlay(t, debianRoot(t))
			prepareFirstNode(t, root, dist, bundle)
			for _, start := range []string{"FIRST", "SECOND"} {
				bootDebian(t, root, dist, start+" BOOT PASSED", "--suppress-sync=yes")
			}
		})
	}
}

// This repeats TestFirstNodeForReal in a virtual machine with its own kernel and disk.
func TestFirstNodeInVM(t *testing.T) {
	testbed.Part(t, "vm-first-node")
	dist := buildBundlePackages(t)
	for _, bundle := range bundles {
		t.Run(bundle, func(t *testing.T) {
			if bundle == "postgresql" { // installing it takes half an hour under emulation
				testbed.RunsElsewhere(t, "make test-full PART=first-node")
			}
			root := hosttest.Overlay(t, debianVM(t))
			shared := filepath.Join(root, "shared")
			if err := os.CopyFS(shared, os.DirFS(dist)); err != nil {
				t.Fatal(err)
			}
			prepareFirstNode(t, root, shared, bundle)
			for _, name := range []string{"inside.service", "multi-user.target.wants/inside.service"} {
				if err := os.Symlink("/shared/inside.service", filepath.Join(root, "etc/systemd/system", name)); err != nil {
					t.Fatal(err)
				}
			}
			disk := filepath.Join(t.TempDir(), "disk")
			hosttest.Run(t, exec.Command("mkfs.ext4", "-q", "-d", root, disk, "3G"))
			for _, start := range []string{"FIRST", "SECOND"} {
				bootVM(t, root, disk, start+" BOOT PASSED")
			}
		})
	}
}

var update = flag.Bool("update", false, "record the transcripts in docs")

var bundles = []string{"embedded", "postgresql"}

// buildBundlePackages builds the packages that an empty machine needs.
func buildBundlePackages(t *testing.T) string {
	t.Helper()
	dist, bin := t.TempDir(), t.TempDir()
	hosttest.Run(t, exec.Command("go", "build", "-trimpath", "-ldflags", "-s -w -X muster.internal/api.Build=0.0.1", "-o", bin, "../../../cmd/muster-host", "../../../cmd/musterd", "../../../cmd/muster", "../../../cmd/muster-booter"), "CGO_ENABLED=0")
	hosttest.Run(t, exec.Command("../../../scripts/package", "0.0.1", "muster-host", "muster"), "BIN="+bin, "DIST="+dist, "PACKAGERS=deb")
	return dist
}

// prepareFirstNode installs the test's scripts and packages in a Debian root and its
// shared directory.
func prepareFirstNode(t *testing.T, root, shared, bundle string) {
	t.Helper()
	commands := tutorialCommands(t)
	if bundle == "postgresql" {
		commands = strings.Replace(commands, "muster init\n", "muster init --database postgresql\n", 1)
		prefetchPackage(t, root, "postgresql")
	}
	script, err := os.ReadFile("testdata/first.sh")
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{"inside.sh": string(script), "inside.service": insideUnit, "commands": commands, "bundle": bundle} {
		if err := os.WriteFile(filepath.Join(shared, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

// insideUnit runs /shared/inside.sh after boot, then powers the machine off.
const insideUnit = "[Unit]\nAfter=multi-user.target\n[Service]\nType=oneshot\nStandardOutput=append:/shared/log\nStandardError=inherit\n" +
	"ExecStart=/bin/sh /shared/inside.sh\nExecStopPost=systemctl --no-block poweroff\n"

// debianVM returns a cached Debian root with a kernel.
func debianVM(t *testing.T) string {
	return cachedDebian(t, "systemd-sysv,dbus,udev,initramfs-tools,linux-image-cloud-amd64")
}

// bootVM boots a virtual machine from a disk, and requires its script to end with the
// line want.
func bootVM(t *testing.T, root, disk, want string) {
	t.Helper()
	console := filepath.Join(t.TempDir(), "console")
	vm := exec.Command("qemu-system-x86_64", "-machine", "q35", "-accel", "tcg", "-cpu", "qemu64,+rdrand", "-m", "1024", "-nographic", "-nic", "none", "-no-reboot",
		"-serial", "file:"+console, "-monitor", "none", "-kernel", root+"/vmlinuz", "-initrd", root+"/initrd.img",
		"-append", "root=/dev/vda rw console=ttyS0 panic=-1 systemd.hostname=vm", "-drive", "file="+disk+",format=raw,if=virtio,cache=unsafe")
	late := time.AfterFunc(30*time.Minute, func() { vm.Process.Kill() })
	out, err := vm.CombinedOutput()
	late.Stop()
	log := readFromDisk(t, disk, "/shared/log")
	t.Logf("%s", log)
	if !strings.HasSuffix(log, "\n"+want+"\n") {
		output, _ := os.ReadFile(console)
		t.Fatalf("%v %s\n%s", err, out, output[max(0, len(output)-4000):])
	}
}

// readFromDisk reads a file from a disk image that is not in use.
func readFromDisk(t *testing.T, disk, name string) string {
	t.Helper()
	hosttest.Run(t, exec.Command("sh", "-c", `e2fsck -fp "$0" >/dev/null || [ $? = 1 ]`, disk)) // replay the journal
	out, err := exec.Command("debugfs", "-R", "cat "+name, disk).Output()
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

// prefetchPackage downloads a package and its dependencies into the apt cache of a
// Debian root.
func prefetchPackage(t *testing.T, root, name string) {
	t.Helper()
	hosttest.Run(t, exec.Command("../../../scripts/nspawn", "-D", root, "--bind-ro=/etc/resolv.conf",
		"sh", "-euc", "apt-get -qq update; apt-get -qq -y install --download-only "+name))
}

// bootDebian boots a Debian root with systemd, runs /shared/inside.sh, and requires its
// last line to be want.
func bootDebian(t *testing.T, root, shared, want string, more ...string) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(shared, "inside.service"), []byte(insideUnit), 0o644); err != nil {
		t.Fatal(err)
	}
	os.Remove(filepath.Join(shared, "log"))
	boot := exec.Command("../../../scripts/nspawn", append([]string{"-b", "-D", root, "--private-network", "--console=read-only",
		fmt.Sprintf("--machine=muster-%d", os.Getpid()), "--bind=" + shared + ":/shared", "--bind-ro=" + shared + "/inside.service:/etc/systemd/system/inside.service"},
		append(more, "systemd.wants=inside.service")...)...)
	output := &bytes.Buffer{}
	boot.Stdout, boot.Stderr = output, output
	boot.WaitDelay = 10 * time.Second
	late := time.AfterFunc(15*time.Minute, func() { boot.Process.Kill() })
	err := boot.Run()
	late.Stop()
	log, _ := os.ReadFile(filepath.Join(shared, "log"))
	t.Logf("%s", log)
	if !strings.HasSuffix(string(log), "\n"+want+"\n") {
		t.Fatalf("%v\n%.2000s", err, output)
	}
}
