package image

import (
	"bytes"
	"encoding/binary"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// fakeKernel writes a small module tree and returns its directory.
func fakeKernel(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "6.1.0-1-amd64")
	for place, info := range map[string][]string{
		"drivers/scsi/mpi3mr/mpi3mr":                {"depends=scsi_mod", "alias=pci:v00001000d000000A5sv*sd*bc*sc*i*"},
		"drivers/scsi/lpfc/lpfc":                    {"depends=nvmet-fc"},
		"drivers/nvme/target/nvmet-fc":              nil,
		"drivers/nvme/target/nvmet-tcp":             nil,
		"drivers/scsi/scsi_mod":                     {"depends="},
		"drivers/scsi/not_invented_yet":             {"firmware=future/*.bin"},
		"drivers/scsi/aic94xx":                      {"firmware=aic94xx-seq.fw"},
		"drivers/pci/controller/vmd":                nil,
		"drivers/net/ethernet/broadcom/bnx2x":       {"depends=mdio,virtio", "firmware=bnx2x/e2.fw", "firmware=bnx2x/older.fw"},
		"drivers/net/mdio":                          nil,
		"drivers/net/wireless/iwlwifi":              {"depends=cfg80211", "firmware=iwlwifi.ucode"},
		"drivers/net/ethernet/mellanox/mlxsw/mlxsw": {"firmware=mellanox/spectrum.mfa2"},
		"drivers/netlike/other":                     nil,
		"drivers/hid/hid-generic":                   nil,
		"drivers/hid/hid-piano":                     {"depends=snd"},
		"net/wireless/cfg80211":                     nil,
		"sound/snd":                                 nil,
		"fs/btrfs/btrfs":                            {"depends=raid6_pq", "softdep=pre: crc32c absent"},
		"lib/raid6/raid6_pq":                        nil,
		"crypto/crc32c_generic":                     {"alias=crc32c"},
		"arch/x86/crypto/crc32c-intel":              {"alias=crc32c"},
		"crypto/unused":                             nil,
		"bad/orphan":                                {"depends=gone"},
	} {
		writeModule(t, filepath.Join(dir, "kernel", place+".ko"), append(info, "license=GPL")...)
	}
	for name, text := range map[string]string{"modules.builtin": "kernel/drivers/virtio/virtio.ko\n", "modules.order": "", "modules.builtin.modinfo": ""} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func noError[T any](t *testing.T) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

const standardModules = "aic94xx bnx2x btrfs crc32c_generic crc32c_intel hid_generic lpfc mdio mpi3mr not_invented_yet nvmet_fc raid6_pq scsi_mod vmd"

func TestModulesAreSelectedByDirectoryAndDependency(t *testing.T) {
	m := noError[*modules](t)(readModules(fakeKernel(t)))
	standard := noError[[]string](t)(m.selectForInitrd(nil))
	if got := strings.Join(standard, " "); got != standardModules {
		t.Errorf("selected %s", got)
	}
	more := noError[[]string](t)(m.selectForInitrd([]string{"iwlwifi", "hid-piano", "virtio"}))
	more = slices.DeleteFunc(more, func(n string) bool { return slices.Contains(standard, n) })
	if got := strings.Join(more, " "); got != "cfg80211 hid_piano iwlwifi snd" {
		t.Errorf("also selected %s", got)
	}
	for name, want := range map[string]string{
		"orphan": "orphan needs gone",
		"mpi3":   "cannot add module mpi3: kernel 6.1.0-1-amd64 has no such module; similar names: mpi3mr",
	} {
		if _, err := m.selectForInitrd([]string{name}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestCompressedModulesAreReadAndIndexed(t *testing.T) {
	for _, tool := range []string{"kmod", "xz"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skip("needs ", tool)
		}
	}
	dir := fakeKernel(t)
	plain := noError[*modules](t)(readModules(dir))
	noError[[]byte](t)(exec.Command("xz", append([]string{"-0"}, slices.Collect(maps.Values(plain.path))...)...).Output())
	m := noError[*modules](t)(readModules(dir))
	if got := strings.Join(noError[[]string](t)(m.selectForInitrd(nil)), " "); got != standardModules {
		t.Errorf("selected %s", got)
	}
	indexes := noError[map[string][]byte](t)(m.index(map[string]string{m.installPath("mpi3mr"): m.path["mpi3mr"]}, t.TempDir()))
	if got := string(indexes["modules.dep"]); got != "kernel/drivers/scsi/mpi3mr/mpi3mr.ko.xz:\n" {
		t.Errorf("modules.dep: %q", got)
	}
	if !bytes.Contains(indexes["modules.alias.bin"], []byte("v00001000d000000A5")) {
		t.Error("the PCI alias is not indexed")
	}
}

func TestNamedFirmware(t *testing.T) {
	root, local := t.TempDir(), filepath.Join(t.TempDir(), "aic94xx-seq.fw")
	for _, name := range []string{"bnx2x/e2-7.13.fw", "future/a.bin", "iwlwifi.ucode", "mellanox/spectrum.mfa2"} {
		writeModule(t, filepath.Join(root, "lib/firmware", name)) // any content will do
	}
	writeModule(t, local)
	for link, to := range map[string]string{"bnx2x/e2.fw": "/lib/firmware/bnx2x/e2-7.13.fw", "bnx2x/older.fw": "in-another-package"} {
		if err := os.Symlink(to, filepath.Join(root, "lib/firmware", link)); err != nil {
			t.Fatal(err)
		}
	}
	offered := tree{}
	if err := offered.addFilesBelow("", root, filepath.Join(root, "lib/firmware")); err != nil {
		t.Fatal(err)
	}
	d := drivers{modules: noError[*modules](t)(readModules(fakeKernel(t))), selected: strings.Fields(standardModules)}
	files := tree{}
	lacking := noError[[]string](t)(files.addNamedFirmware(d, offered))
	if got := files.sortedNames(); !slices.Equal(got, []string{"bnx2x/e2.fw", "future/a.bin"}) || !slices.Equal(lacking, []string{"aic94xx"}) {
		t.Errorf("added %q, lacking for %q", got, lacking)
	}
	if got := files["bnx2x/e2.fw"].source; got != filepath.Join(root, "lib/firmware/bnx2x/e2-7.13.fw") {
		t.Errorf("the link resolves to %s", got)
	}

	if err := files.addExtraFirmware(t.Context(), nil, []string{local}); err != nil {
		t.Fatal(err)
	}
	if lacking := noError[[]string](t)(files.addNamedFirmware(d, offered)); len(lacking) > 0 || files["updates/aic94xx-seq.fw"].source != local {
		t.Errorf("with a local file: added %q, lacking for %q", files.sortedNames(), lacking)
	}
	if err := files.addExtraFirmware(t.Context(), nil, []string{t.TempDir()}); err == nil || !strings.Contains(err.Error(), "no firmware files") {
		t.Errorf("an empty directory: %v", err)
	}
}

func TestMicrocodeStartsTheInitrd(t *testing.T) {
	update := func(fill byte) []byte {
		b := bytes.Repeat([]byte{fill}, 1024)
		binary.LittleEndian.PutUint32(b[28:], 1024-48)
		binary.LittleEndian.PutUint32(b[32:], 1024)
		return b
	}
	firmware, dir := tree{}, t.TempDir()
	add := func(name string, content []byte) {
		file := filepath.Join(dir, filepath.Base(name))
		if err := os.WriteFile(file, content, 0o644); err != nil {
			t.Fatal(err)
		}
		firmware.addFile(name, file, 0o644)
	}
	add("intel-ucode/06-8f-04", slices.Concat(update(1), update(2)))
	add("intel-ucode/06-8f-05.initramfs", slices.Concat(update(2), update(3)))
	add("amd-ucode/README", []byte("not microcode"))
	for size := 4; size <= 16; size += 4 { // each shifts Intel's file differently
		amd := bytes.Repeat([]byte("Z"), size)
		add("amd-ucode/microcode_amd_fam19h.bin", amd)
		file := filepath.Join(dir, "initrd")
		early := noError[[]byte](t)(microcodeArchive(firmware))
		if err := (tree{}).writeCompressed(file, early, "zstd"); err != nil {
			t.Fatal(err)
		}
		initrd := noError[[]byte](t)(os.ReadFile(file))
		if at := bytes.Index(initrd, slices.Concat(update(1), update(2), update(3), []byte("070701"))); at < 0 || at%16 != 0 {
			t.Errorf("Intel's three updates are at offset %d", at)
		}
		if !bytes.Contains(initrd, amd) || bytes.Contains(initrd, []byte("not microcode")) {
			t.Error("AMD's microcode is wrong")
		}
		if !bytes.HasPrefix(initrd, []byte("070701")) || len(early)%4 != 0 || !bytes.HasPrefix(initrd[len(early):], []byte("\x28\xb5\x2f\xfd")) {
			t.Error("the initrd is not a cpio archive followed by an aligned zstd frame")
		}
	}
	add("intel-ucode/06-8f-04", update(1)[:500])
	if _, err := microcodeArchive(firmware); err == nil || !strings.Contains(err.Error(), "06-8f-04") {
		t.Errorf("a truncated update: %v", err)
	}
}
