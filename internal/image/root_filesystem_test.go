package image

import (
	"archive/tar"
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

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
		if err := w.WriteHeader(&h); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return &b
}

// TestRootIsReproducible checks that owners, modes and capabilities are preserved,
// per-machine and per-build files are omitted, and two builds are identical.
func TestRootIsReproducible(t *testing.T) {
	dir := t.TempDir()
	host := filepath.Join(dir, "host")
	if err := os.WriteFile(host, []byte("the host"), 0o600); err != nil {
		t.Fatal(err)
	}
	var all [2][]byte
	for n := range all {
		base, out := filepath.Join(dir, fmt.Sprint("base", n)), filepath.Join(dir, fmt.Sprint("out", n))
		from := fakeBootstrapOutput(t, time.Unix(1700000000, int64(n)*12345678))
		if err := writeTar(base, false, func(w *tar.Writer) error { return normalizeTar(w, from) }); err != nil {
			t.Fatal(err)
		}
		if err := assembleRoot(out, base, host, nil, nil, time.Unix(1700000000, 0)); err != nil {
			t.Fatal(err)
		}
		all[n], _ = os.ReadFile(out)
	}
	if !bytes.Equal(all[0], all[1]) {
		t.Error("two builds produced different bytes")
	}
	z, err := zstd.NewReader(bytes.NewReader(all[0]))
	if err != nil {
		t.Fatal(err)
	}
	defer z.Close()
	var got strings.Builder
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if err == io.EOF {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&got, "%c %04o %d/%d %s %s %s\n", h.Typeflag, h.Mode, h.Uid, h.Gid, h.Name, h.Linkname, h.PAXRecords["SCHILY.xattr.security.capability"])
		if !h.ModTime.Equal(time.Unix(1700000000, 0)) || h.Gname != "" || h.PAXRecords["comment"] != "" {
			t.Errorf("%+v", h)
		}
	}
	const want = `5 0755 0/0 .  
5 0755 0/0 dev  
0 0644 0/0 etc/ssh/ssh_config  
0 0640 0/42 etc/shadow  
5 0755 0/0 var/cache/apt/archives  
0 0640 0/0 var/cache/apt/archives/lock  
0 0755 0/0 usr/bin/ping  raw
1 0755 0/0 usr/bin/ping4 usr/bin/ping 
2 0777 0/0 bin usr/bin 
`
	own, ok := strings.CutPrefix(got.String(), want)
	if !ok {
		t.Errorf("got\n%s", got.String())
	}
	for _, line := range []string{"0 0755 0/0 usr/bin/muster-host  \n", "0 0644 0/0 usr/lib/systemd/system/muster-host.service  \n",
		"2 0777 0/0 etc/ssh/ssh_host_ed25519_key keys/ssh_host_ed25519_key \n",
		"2 0777 0/0 etc/systemd/system/multi-user.target.wants/muster-host.service /lib/systemd/system/muster-host.service \n"} {
		if !strings.Contains(own, line) {
			t.Errorf("there is no %sin\n%s", line, own)
		}
	}
}

// TestRootForReal boots the default root file system with systemd. The agent must wait
// for its credential, and SSH must use a host key generated on the machine.
func TestRootForReal(t *testing.T) {
	testbed.Part(t, "images")
	out, shared, root := t.TempDir(), t.TempDir(), t.TempDir()
	if _, err := Build(t.Context(), Options{Name: "test", Cache: os.Getenv("MUSTER_LAB_CACHE"), Out: out, Progress: t.Output()}); err != nil {
		t.Fatal(err)
	}
	i, blobs, err := ReadDir(out)
	if err != nil {
		t.Fatal(err)
	}
	run := func(name string, args ...string) {
		t.Helper()
		if out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", name, err, out)
		}
	}
	for _, f := range Files(i) {
		if f.Role == "rootfs" {
			path, err := blobs.Path(f.Digest)
			if err != nil {
				t.Fatal(err)
			}
			run("tar", "--zstd", "-C", root, "--numeric-owner", "--xattrs-include=*", "-xf", path)
		}
	}
	const inside = `[Unit]
After=multi-user.target
[Service]
Type=oneshot
StandardOutput=file:/shared/log
StandardError=inherit
ExecStart=/bin/sh -xec 'systemctl is-active muster-host ssh systemd-networkd; muster-host profile; n=0; until journalctl -u muster-host | grep "hosted: waiting for a credential"; do n=$$((n+1)); [ $$n -lt 60 ]; sleep 1; done; [ -s /etc/ssh/keys/ssh_host_ed25519_key ]; [ -z "$$(find /etc/ssh -maxdepth 1 -type f -name "*_key")" ]; sshd -t -f /dev/null; ! command -v perl5.36; systemctl --failed --no-legend; [ -z "$$(systemctl --failed --no-legend)" ]; apt-get check; for p in nano vi less curl sudo python3 mkfs.xfs e2fsck smartctl nvme lspci ethtool nft; do command -v $$p; done; python3 -c "import json, ssl"; [ ! -e /etc/nvme/hostnqn ]; [ -z "$$(find /etc/systemd/system -type l | grep -E "smart|nvm|scrub|nftables|uuidd")" ]; ls /lib/modules/*/modules.dep; echo ALL PASSED'
ExecStopPost=systemctl --no-block poweroff
`
	if err := os.WriteFile(filepath.Join(root, "etc/systemd/system/inside.service"), []byte(inside), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.MkdirAll(filepath.Join(root, "etc/ssh/keys"), 0o700); err != nil { // as the initrd does
		t.Fatal(err)
	}
	// The initrd also writes the machine ID. Without one, systemd would enable every unit.
	if err := os.WriteFile(filepath.Join(root, "etc/machine-id"), []byte(strings.Repeat("ab", 16)+"\n"), 0o444); err != nil {
		t.Fatal(err)
	}
	boot := exec.CommandContext(t.Context(), "../../scripts/nspawn", "-b", "-D", root, "--private-network", "--console=read-only",
		fmt.Sprintf("--machine=muster-root-%d", os.Getpid()), "--bind="+shared+":/shared", "systemd.wants=inside.service")
	var output bytes.Buffer
	boot.Stdout, boot.Stderr, boot.WaitDelay = &output, &output, 10*time.Second
	late := time.AfterFunc(3*testbed.Patience, func() { boot.Process.Kill() })
	err = boot.Run()
	late.Stop()
	if log, _ := os.ReadFile(filepath.Join(shared, "log")); !strings.HasSuffix(string(log), "\nALL PASSED\n") {
		t.Fatalf("%v\n%s\n%s", err, log, output.String())
	}
}

func TestRootHasEachFirmwareFileOnce(t *testing.T) {
	base := filepath.Join(t.TempDir(), "base")
	installed, firmware, own := tree{}, tree{}, tree{}
	installed.addText("usr/lib/firmware/bnx2x/e2.fw", "from a root package")
	if err := writeTar(base, false, func(w *tar.Writer) error { return installed.writeTar(w, time.Unix(0, 0)) }); err != nil {
		t.Fatal(err)
	}
	firmware.addText("bnx2x/e2.fw", "")
	firmware.addText("qed/init.bin", "")
	if err := own.addFirmwareMissingFrom(base, firmware); err != nil {
		t.Fatal(err)
	}
	if got := strings.Join(own.sortedNames(), " "); got != "usr/lib/firmware/qed/init.bin" {
		t.Errorf("added %s", got)
	}
}
