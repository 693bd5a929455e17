package image

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

func TestCPIOIsReadableByGNUCpio(t *testing.T) {
	if _, err := exec.LookPath("cpio"); err != nil {
		t.Skip("needs GNU cpio (Debian package cpio)")
	}
	src := filepath.Join(t.TempDir(), "src")
	if err := os.WriteFile(src, []byte("from a file"), 0o600); err != nil {
		t.Fatal(err)
	}
	in := tree{}
	in.addText("etc/deep/er/file", "hello\n")
	in.addFile("bin/tool", src, 0o755)
	in.addSymlink("bin/sh", "tool")
	in.addCharDev("dev/null", 0o666, 1, 3)
	var first, second bytes.Buffer
	for _, b := range []*bytes.Buffer{&first, &second} {
		if err := in.writeCPIO(b); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(first.Bytes(), second.Bytes()) {
		t.Error("the same tree produced different bytes")
	}
	c := exec.Command("cpio", "-itv", "--quiet", "--numeric-uid-gid")
	c.Env = append(os.Environ(), "LC_ALL=C", "TZ=UTC")
	c.Stdin = &first
	out, err := c.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	var got []string
	for line := range strings.Lines(string(out)) {
		got = append(got, strings.Join(strings.Fields(line), " "))
	}
	want := []string{
		"drwxr-xr-x 2 0 0 0 Jan 1 1970 bin",
		"lrwxrwxrwx 1 0 0 4 Jan 1 1970 bin/sh -> tool",
		"-rwxr-xr-x 1 0 0 11 Jan 1 1970 bin/tool",
		"drwxr-xr-x 2 0 0 0 Jan 1 1970 dev",
		"crw-rw-rw- 1 0 0 1, 3 Jan 1 1970 dev/null",
		"drwxr-xr-x 2 0 0 0 Jan 1 1970 etc",
		"drwxr-xr-x 2 0 0 0 Jan 1 1970 etc/deep",
		"drwxr-xr-x 2 0 0 0 Jan 1 1970 etc/deep/er",
		"-rw-r--r-- 1 0 0 6 Jan 1 1970 etc/deep/er/file",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got\n%s", strings.Join(got, "\n"))
	}
}

func TestCPIORejectsUncleanPaths(t *testing.T) {
	for _, n := range []string{"../x", "/x", "a//b", "a/../b"} {
		in := tree{}
		in.addText(n, "")
		if err := in.writeCPIO(&bytes.Buffer{}); err == nil {
			t.Errorf("%q: accepted", n)
		}
	}
}

// writeModule writes a minimal ELF object with a .modinfo section.
func writeModule(t *testing.T, file string, info ...string) {
	t.Helper()
	names := "\x00.modinfo\x00.shstrtab\x00"
	body := strings.Join(info, "\x00") + "\x00"
	var b bytes.Buffer
	put := func(v any) {
		if err := binary.Write(&b, binary.LittleEndian, v); err != nil {
			t.Fatal(err)
		}
	}
	h := elf.Header64{Type: uint16(elf.ET_REL), Machine: uint16(elf.EM_X86_64), Version: 1, Shoff: 64, Ehsize: 64, Shentsize: 64, Shnum: 3, Shstrndx: 2}
	copy(h.Ident[:], "\x7fELF\x02\x01\x01")
	put(h)
	data := uint64(64 + 3*64)
	put(elf.Section64{})
	put(elf.Section64{Name: 1, Type: uint32(elf.SHT_PROGBITS), Off: data, Size: uint64(len(body))})
	put(elf.Section64{Name: 10, Type: uint32(elf.SHT_STRTAB), Off: data + uint64(len(body)), Size: uint64(len(names))})
	b.WriteString(body + names)
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, b.Bytes(), 0o644); err != nil {
		t.Fatal(err)
	}
}

func TestAddProgramIncludesLibraries(t *testing.T) {
	const prog = "bin/bash"
	if f, err := elf.Open("/" + prog); err != nil || runtime.GOARCH != "amd64" {
		t.Skip("needs a dynamic /bin/bash for amd64")
	} else {
		f.Close()
	}
	in := tree{}
	if err := in.addProgram("/", prog, prog, "amd64"); err != nil {
		t.Fatal(err)
	}
	for _, n := range []string{prog, "lib/x86_64-linux-gnu/libc.so.6", "lib64/ld-linux-x86-64.so.2"} {
		if _, ok := in[n]; !ok {
			t.Errorf("%s is missing: %v", n, in)
		}
	}
	if err := (tree{}).addProgram("/", prog, prog, "arm64"); err == nil {
		t.Error("accepted a program for another architecture")
	}
	if err := checkStatic("/"+prog, "amd64"); err == nil || !strings.Contains(err.Error(), "not a static program") {
		t.Error(err)
	}
}

func TestParseDepends(t *testing.T) {
	got := parseDepends("Package: zfs-fuse\nDepends: fuse | fuse3, lsb-base (>= 3.0-6), libc6:any (>= 2.34)\nPre-Depends: dpkg\nRecommends: x\n")
	if want := []string{"fuse", "lsb-base", "libc6", "dpkg"}; !slices.Equal(got, want) {
		t.Error(got)
	}
}

func TestParseURIs(t *testing.T) {
	sum := strings.Repeat("ab", 32)
	got, err := parseURIs("Reading…\n'http://x/b_1%3a1%2bb1_amd64.deb' b_1%3a1+b1_amd64.deb 928188 SHA256:"+sum+"\n", "/c")
	if want := []deb{{"b", "1:1+b1", "/c/b_1%3a1+b1_amd64.deb", sum}}; err != nil || !reflect.DeepEqual(got, want) {
		t.Error(got, err)
	}
	if _, err := parseURIs("'http://x/' ../../etc_x_y 1 SHA256:"+sum, "/c"); err == nil {
		t.Error("accepted a file name that escapes the directory")
	}
}

// TestBuildReportsAptErrors checks that a failed download returns apt's error and
// leaves no output directory.
func TestBuildReportsAptErrors(t *testing.T) {
	bin := t.TempDir()
	script := "#!/bin/sh\necho 'W: noise' >&2\necho 'E: Temporary failure resolving deb.example.org' >&2\nexit 100\n"
	for _, n := range []string{"apt-get", "apt-cache", "dpkg-deb"} {
		if err := os.WriteFile(filepath.Join(bin, n), []byte(script), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	host := staticHost(t)
	t.Setenv("PATH", bin)
	out := filepath.Join(t.TempDir(), "out")
	_, err := Build(t.Context(), Options{Host: host, InitrdOnly: true, Cache: t.TempDir(), Out: out})
	if err == nil || !strings.Contains(err.Error(), "resolving deb.example.org") {
		t.Error(err)
	}
	if _, err := os.Stat(out); !os.IsNotExist(err) {
		t.Error("the output directory was created:", err)
	}
	if _, err := Build(t.Context(), Options{Host: host, Cache: t.TempDir(), Out: out}); err == nil || !strings.Contains(err.Error(), "install the package mmdebstrap") {
		t.Error(err)
	}
	t.Setenv("PATH", t.TempDir())
	if _, err := Build(t.Context(), Options{Host: host, InitrdOnly: true, Cache: t.TempDir(), Out: out}); err == nil || !strings.Contains(err.Error(), "Debian") {
		t.Error(err)
	}
}

func TestBuildRefusesAnUnsafeDirectoryAtOnce(t *testing.T) {
	if runtime.GOOS != "linux" || os.Geteuid() != 0 {
		t.Skip("needs root on Linux")
	}
	host, shared := staticHost(t), t.TempDir()
	if err := os.Chmod(shared, 0o777); err != nil {
		t.Fatal(err)
	}
	t.Chdir(shared)
	bin := t.TempDir()
	for _, name := range []string{"apt-get", "apt-cache", "dpkg-deb"} { // a build that goes on fails in another way
		if err := os.WriteFile(filepath.Join(bin, name), []byte("#!/bin/sh\nexit 100\n"), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	t.Setenv("PATH", bin)
	for _, out := range []string{filepath.Join(shared, "out"), ""} {
		_, err := Build(t.Context(), Options{Host: host, InitrdOnly: true, Cache: t.TempDir(), Out: out})
		if err == nil || !strings.Contains(err.Error(), "other accounts can write") {
			t.Errorf("directory %q: %v", out, err)
		}
	}
}

func TestBuildValidatesOptions(t *testing.T) {
	for want, o := range map[string]Options{
		"architecture":           {Arches: []string{"sparc"}},
		"release":                {Release: "sid"},
		"kernel module":          {Modules: []string{"../x.ko"}},
		"write ./A.bin":          {Firmware: []string{"A.bin"}},
		"no such file":           {Firmware: []string{"/no/such.bin"}},
		"kernel":                 {Kernel: "hurd"},
		"at most once":           {Arches: []string{"arm64", "arm64"}},
		"--zfs none":             {Arches: []string{"amd64", "arm64"}, ZFS: "openzfs"},
		"zfs":                    {ZFS: "maybe"},
		"compression":            {Compress: "rar"},
		"name":                   {Name: "a b"},
		"argument":               {Args: []string{"a b"}},
		"initrd-only":            {InitrdOnly: true, RootPackages: []string{"vim"}},
		"of a package":           {RootPackages: []string{"vim; rm"}},
		"mirror":                 {Mirrors: Mirrors{Mirror: "/srv/debian"}},
		"security mirror":        {Mirrors: Mirrors{SecurityMirror: "no"}},
		"--security-mirror none": {InitrdOnly: true, Mirrors: Mirrors{Mirror: "http://m.example/"}},
	} {
		o.Cache = t.TempDir()
		if _, err := Build(t.Context(), o); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", want, err)
		}
	}
}

// staticHost builds an empty static binary as a stand-in for muster-host.
func staticHost(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	src, out := filepath.Join(dir, "main.go"), filepath.Join(dir, "host")
	if err := os.WriteFile(src, []byte("package main\n\nfunc main() {}\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	c := exec.Command("go", "build", "-o", out, src)
	c.Env = append(os.Environ(), "CGO_ENABLED=0")
	if msg, err := c.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, msg)
	}
	return out
}

// TestBuildForReal builds an image from real packages twice and checks that the digests
// match.
func TestBuildForReal(t *testing.T) {
	testbed.Part(t, "images")
	host, cache := staticHost(t), os.Getenv("MUSTER_IMAGE_CACHE")
	if cache == "" {
		cache = t.TempDir()
	}
	var digests []string
	for range 2 {
		out := t.TempDir()
		if _, err := Build(t.Context(), Options{Name: "test", Host: host, InitrdOnly: true, Cache: cache, Out: out, Progress: t.Output()}); err != nil {
			t.Fatal(err)
		}
		i, blobs, err := ReadDir(out)
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range Files(i) {
			if err := blobs.Check(f.Digest); err != nil {
				t.Error(err)
			}
		}
		digests = append(digests, i.Digest)
	}
	if digests[0] != digests[1] {
		t.Error("the same inputs produced different images:", digests)
	}
}

// TestGenericInitrdForReal checks each release's initrd for what common servers need.
func TestGenericInitrdForReal(t *testing.T) {
	testbed.Part(t, "images")
	host := staticHost(t)
	for _, release := range Releases {
		o := Options{Release: release, Kernel: "generic", Host: host, InitrdOnly: true, Cache: os.Getenv("MUSTER_LAB_CACHE"),
			Modules: []string{"ib_ipoib"}, Firmware: []string{"firmware-ast"}}
		if err := o.validateAndDefault(); err != nil {
			t.Fatal(err)
		}
		unlock := noError[func()](t)(lockCache(t.Context(), o.Cache, t.Logf))
		v, err := o.fetchInputs(t.Context(), "amd64", t.Logf)
		unlock()
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range strings.Fields(`mpi3mr vmd isci megaraid_sas mpt3sas mptsas smartpqi lpfc qla2xxx nvme uas mmc_block sdhci_acpi
			be2net enic ena bnx2 bnx2x qede ice mlx4_en mlx5_core r8152 realtek bonding 8021q xfs dm_mod ipmi_si ipmi_devintf
			usbhid hid_generic hid_microsoft hyperv_keyboard xhci_pci ib_ipoib`) {
			if !slices.Contains(v.drivers.selected, name) && !v.drivers.modules.builtin[name] {
				t.Errorf("%s lacks the module %s", release, name)
			}
		}
		for _, name := range []string{"cfg80211", "snd", "drm", "floppy"} {
			if slices.Contains(v.drivers.selected, name) {
				t.Errorf("%s has the module %s", release, name)
			}
		}
		for _, prefix := range strings.Fields(`bnx2/ bnx2x/ qed/ intel/ice/ddp/ice.pkg tigon/ rtl_nic/ cxgb4/ isci/ ql2500_fw.bin ast_dp501_fw.bin`) {
			if !slices.ContainsFunc(v.drivers.firmware.sortedNames(), func(n string) bool { return strings.HasPrefix(n, prefix) }) {
				t.Errorf("%s lacks the firmware %s", release, prefix)
			}
		}
		if len(v.drivers.microcode) < 1<<20 {
			t.Errorf("%s has %d bytes of microcode", release, len(v.drivers.microcode))
		}
	}
}
