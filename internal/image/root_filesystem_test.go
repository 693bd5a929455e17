package image

import (
	"archive/tar"
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/testbed/expect"

	"github.com/klauspost/compress/zstd"

	"muster.internal/internal/testbed"
)

// fakeBootstrapOutput returns a tar archive like mmdebstrap's output at the given time.
func fakeBootstrapOutput(t *testing.T, at time.Time) *bytes.Buffer {
	t.Helper()
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, h := range []tar.Header{
		{Typeflag: tar.TypeDir, Name: "./", Mode: 0o755},
		{Typeflag: tar.TypeDir, Name: "./dev/", Mode: 0o755},
		{Typeflag: tar.TypeChar, Name: "./dev/null", Mode: 0o666, Devmajor: 1, Devminor: 3},
		{Typeflag: tar.TypeDir, Name: "./run/lock/subsys", Mode: 0o755},
		{Typeflag: tar.TypeReg, Name: "./etc/hostname", Mode: 0o755},
		{Typeflag: tar.TypeReg, Name: "./etc/ssh/ssh_host_rsa_key", Mode: 0o600},
		{Typeflag: tar.TypeReg, Name: "./etc/ssh/ssh_config", Mode: 0o644},
		{Typeflag: tar.TypeReg, Name: "./etc/shadow", Mode: 0o640, Gid: 42, Gname: "shadow"},
		{Typeflag: tar.TypeReg, Name: "./etc/shadow-", Mode: 0o640, Gid: 42},
		{Typeflag: tar.TypeReg, Name: "./var/log/dpkg.log", Mode: 0o644},
		{Typeflag: tar.TypeDir, Name: "./var/cache/apt/archives", Mode: 0o755},
		{Typeflag: tar.TypeReg, Name: "./var/cache/apt/archives/lock", Mode: 0o640},
		{Typeflag: tar.TypeReg, Name: "./usr/bin/ping", Mode: 0o755, PAXRecords: map[string]string{"SCHILY.xattr.security.capability": "raw", "comment": "x"}},
		{Typeflag: tar.TypeLink, Name: "./usr/bin/ping4", Linkname: "./usr/bin/ping", Mode: 0o755},
		{Typeflag: tar.TypeSymlink, Name: "./bin", Linkname: "usr/bin", Mode: 0o777},
	} {
		h.Format, h.ModTime, h.AccessTime = tar.FormatPAX, time.Unix(1700000000, at.UnixNano()%1e9), at
		expect.NoError(t, "WriteHeader", w.WriteHeader(&h))
	}
	expect.NoError(t, "Close", w.Close())
	return &b
}

// buildSampleRoot returns the compressed root file system of a build whose bootstrap ran at the given time.
func buildSampleRoot(t *testing.T, at time.Time) []byte {
	t.Helper()
	dir := t.TempDir()
	host, base, out := filepath.Join(dir, "host"), filepath.Join(dir, "base"), filepath.Join(dir, "out")
	expect.NoError(t, "os.WriteFile", os.WriteFile(host, []byte("the host"), 0o600))
	bootstrapped := fakeBootstrapOutput(t, at)
	expect.NoError(t, "writeTar", writeTar(base, false, func(w *tar.Writer) error { return normalizeTar(w, bootstrapped) }))
	expect.NoError(t, "assembleRoot", assembleRoot(out, base, host, nil, nil, sampleBuildTime))
	root, err := os.ReadFile(out)
	expect.NoError(t, "os.ReadFile", err)
	return root
}

var sampleBuildTime = time.Unix(1700000000, 0)

func TestRootIsReproducible(t *testing.T) {
	first := buildSampleRoot(t, sampleBuildTime)
	second := buildSampleRoot(t, sampleBuildTime.Add(12345678*time.Nanosecond))
	if !bytes.Equal(first, second) {
		t.Errorf("builds at two times produced the roots %s and %s, want the same", DigestOf(first), DigestOf(second))
	}
}

// Owners, modes and capabilities are preserved. Files that belong to one machine or one build are omitted.
func TestRootHasTheBootstrapFilesAndThenItsOwn(t *testing.T) {
	z, err := zstd.NewReader(bytes.NewReader(buildSampleRoot(t, sampleBuildTime)))
	expect.NoError(t, "zstd.NewReader", err)
	defer z.Close()
	var entries []string // each has the type, mode, owner, name, link target and capabilities
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if err == io.EOF {
			break
		}
		expect.NoError(t, "Next", err)
		capabilities := h.PAXRecords["SCHILY.xattr.security.capability"]
		entry := fmt.Sprintf("%c %04o %d/%d %s %s %s", h.Typeflag, h.Mode, h.Uid, h.Gid, h.Name, h.Linkname, capabilities)
		entries = append(entries, strings.TrimSpace(entry))
		expect.Equal(t, "the time of "+h.Name, h.ModTime, sampleBuildTime)
		expect.Equal(t, "the group name of "+h.Name, h.Gname, "")
		expect.Equal(t, "the comment of "+h.Name, h.PAXRecords["comment"], "")
	}

	wantFirst := []string{
		"5 0755 0/0 .",
		"5 0755 0/0 dev",
		"0 0644 0/0 etc/ssh/ssh_config",
		"0 0640 0/42 etc/shadow",
		"5 0755 0/0 var/cache/apt/archives",
		"0 0640 0/0 var/cache/apt/archives/lock",
		"0 0755 0/0 usr/bin/ping  raw",
		"1 0755 0/0 usr/bin/ping4 usr/bin/ping",
		"2 0777 0/0 bin usr/bin",
	}
	if len(entries) < len(wantFirst) {
		t.Fatalf("the root has the entries %q, want at least %d", entries, len(wantFirst))
	}
	first, own := entries[:len(wantFirst)], entries[len(wantFirst):]
	expect.Equal(t, "the entries from the bootstrap", first, wantFirst)
	for _, want := range []string{
		"0 0755 0/0 usr/bin/muster-host",
		"0 0644 0/0 usr/lib/systemd/system/muster-host.service",
		"2 0777 0/0 etc/ssh/ssh_host_ed25519_key keys/ssh_host_ed25519_key",
		"2 0777 0/0 etc/systemd/system/multi-user.target.wants/muster-host.service /lib/systemd/system/muster-host.service",
	} {
		if !slices.Contains(own, want) {
			t.Errorf("the root's own entries are %q, want %q among them", own, want)
		}
	}
}

// checksInsideRoot are the shell commands that must succeed in the booted root. systemd reads $$ as $.
var checksInsideRoot = []string{
	`systemctl is-active muster-host ssh systemd-networkd`,
	`muster-host profile`,
	`n=0`,
	`until journalctl -u muster-host | grep "hosted: waiting for a credential"; do n=$$((n+1)); [ $$n -lt 60 ]; sleep 1; done`,
	`[ -s /etc/ssh/keys/ssh_host_ed25519_key ]`,
	`[ -z "$$(find /etc/ssh -maxdepth 1 -type f -name "*_key")" ]`,
	`sshd -t -f /dev/null`,
	`if dpkg -s perl; then exit 1; fi`, // only perl-base is needed
	`systemctl --failed --no-legend`,
	`[ -z "$$(systemctl --failed --no-legend)" ]`,
	`apt-get check`,
	`for p in nano vi less curl sudo python3 mkfs.xfs e2fsck smartctl nvme lspci ethtool nft; do command -v $$p; done`,
	`python3 -c "import json, ssl"`,
	`[ ! -e /etc/nvme/hostnqn ]`,
	`[ -z "$$(find /etc/systemd/system -type l | grep -E "smart|nvm|scrub|nftables|uuidd")" ]`,
	`ls /lib/modules/*/modules.dep`,
	`echo ALL PASSED`,
}

// TestRootForReal boots the default root file system with systemd. The agent must wait
// for its credential, and SSH must use a host key generated on the machine.
func TestRootForReal(t *testing.T) {
	testbed.Part(t, "images")
	out, shared, root := t.TempDir(), t.TempDir(), t.TempDir()
	if _, err := Build(t.Context(), Options{Name: "test", Cache: os.Getenv("MUSTER_LAB_CACHE"), Out: out, Progress: t.Output()}); err != nil {
		t.Fatalf("Build: %v", err)
	}
	i, blobs, err := ReadDir(out)
	expect.NoError(t, "ReadDir", err)
	run := func(name string, args ...string) {
		t.Helper()
		if out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", name, err, out)
		}
	}
	for _, f := range Files(i) {
		if f.Role == "rootfs" {
			path, err := blobs.Path(f.Digest)
			expect.NoError(t, "Path", err)
			run("tar", "--zstd", "-C", root, "--numeric-owner", "--xattrs-include=*", "-xf", path)
		}
	}
	inside := `[Unit]
After=multi-user.target
[Service]
Type=oneshot
StandardOutput=file:/shared/log
StandardError=inherit
ExecStart=/bin/sh -xec '` + strings.Join(checksInsideRoot, "; ") + `'
ExecStopPost=systemctl --no-block poweroff
`
	expect.NoError(t, "os.WriteFile", os.WriteFile(filepath.Join(root, "etc/systemd/system/inside.service"), []byte(inside), 0o644))
	if err := os.MkdirAll(filepath.Join(root, "etc/ssh/keys"), 0o700); err != nil { // as the initrd does
		t.Fatalf("os.MkdirAll: %v", err)
	}
	// The initrd also writes the machine ID. Without one, systemd would enable every unit.
	expect.NoError(t, "os.WriteFile", os.WriteFile(filepath.Join(root, "etc/machine-id"), []byte(strings.Repeat("ab", 16)+"\n"), 0o444))
	boot := exec.CommandContext(t.Context(), "../../scripts/nspawn", "-b", "-D", root, "--private-network", "--console=read-only",
		fmt.Sprintf("--machine=muster-root-%d", os.Getpid()), "--bind="+shared+":/shared", "systemd.wants=inside.service")
	var output bytes.Buffer
	boot.Stdout, boot.Stderr, boot.WaitDelay = &output, &output, 10*time.Second
	late := time.AfterFunc(3*testbed.Patience, func() { boot.Process.Kill() })
	err = boot.Run()
	late.Stop()
	if log, _ := os.ReadFile(filepath.Join(shared, "log")); !strings.HasSuffix(string(log), "\nALL PASSED\n") {
		t.Fatalf("the checks inside the root did not all pass; nspawn returned %v\nchecks:\n%s\nconsole:\n%s", err, log, output.String())
	}
}

// A firmware file that a package has already installed in the base archive is not added a second time.
func TestRootHasEachFirmwareFileOnce(t *testing.T) {
	base := filepath.Join(t.TempDir(), "base")
	installed, firmware, own := tree{}, tree{}, tree{}
	installed.addText("usr/lib/firmware/bnx2x/e2.fw", "from a root package")
	expect.NoError(t, "writeTar", writeTar(base, false, func(w *tar.Writer) error { return installed.writeTar(w, time.Unix(0, 0)) }))
	firmware.addText("bnx2x/e2.fw", "")
	firmware.addText("qed/init.bin", "")
	expect.NoError(t, "addFirmwareMissingFrom", own.addFirmwareMissingFrom(base, firmware))
	expect.Equal(t, "the added files", own.sortedNames(), []string{"usr/lib/firmware/qed/init.bin"})
}
