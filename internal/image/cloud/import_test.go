package cloud

import (
	"bytes"
	"crypto/sha512"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/gpt"
	"muster.internal/internal/testbed"
)

// importBytes imports a file with the given content, and returns the raw disk that was stored.
func importBytes(t *testing.T, content []byte, s Source) (api.Image, []byte, error) {
	t.Helper()
	dir := t.TempDir()
	if s.Out = filepath.Join(dir, "out"); s.From == "" {
		s.From = filepath.Join(dir, "noble.img")
		if err := os.WriteFile(s.From, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	_, importErr := Import(t.Context(), s)
	i, blobs, err := image.ReadDir(s.Out)
	if importErr != nil {
		left, _ := filepath.Glob(filepath.Join(s.Out, image.BlobsName, "*"))
		temporary, _ := filepath.Glob(filepath.Join(s.Out, "*-*"))
		if left = append(left, temporary...); err == nil || len(left) > 0 {
			t.Errorf("a failed import left an image or the files %v", left)
		}
		return i, nil, importErr
	}
	if err != nil {
		t.Fatal(err)
	}
	digest := i.Variants[0].Files[0].Digest
	if err := blobs.Check(digest); err != nil {
		t.Fatal(err)
	}
	f, err := blobs.Open(digest)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	z, err := zstd.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	defer z.Close()
	raw, err := io.ReadAll(z)
	return i, raw, err
}

func TestImportDescribesDisk(t *testing.T) {
	for _, c := range []struct {
		bios                 bool
		loader, arch, volume string
		firmware             []string
	}{
		{true, "BOOTX64", "amd64", "1A2B-3C4D", []string{"bios", "uefi"}},
		{true, "", "amd64", "", []string{"bios"}},
		{false, "BOOTAA64", "arm64", "1A2B-3C4D", []string{"uefi"}},
	} {
		disk := testbed.CloudDisk(c.bios, c.loader)
		i, raw, err := importBytes(t, disk, Source{})
		if err != nil {
			t.Fatal(err)
		}
		want := &api.DiskImage{Size: 1 << 20, Digest: image.DigestOf(disk), Firmware: c.firmware, EFIVolume: c.volume,
			Contents: []api.Content{{Kind: "partitions", Name: "gpt", GUID: "00000000-0000-0000-0000-000000000000"}}}
		if s := i.Variants[0].System; len(s.Obstacles) > 0 ||
			!strings.Contains(fmt.Sprint(s.Unchecked), "no root file system") {
			t.Errorf("a disk without a file system is described as %+v", s)
		}
		if v := i.Variants[0]; i.Name != "noble" || i.Kind != api.CloudImage || v.Arch != c.arch || !reflect.DeepEqual(v.Disk, want) || !bytes.Equal(raw, disk) {
			t.Errorf("%+v: got %+v with disk %+v", c, i, v.Disk)
		}
	}
}

func TestImportRefusals(t *testing.T) {
	good := testbed.CloudDisk(true, "BOOTX64")
	with := func(at int, text string) []byte {
		disk := bytes.Clone(good)
		copy(disk[at:], text)
		return disk
	}
	for _, c := range []struct {
		content []byte
		source  Source
		want    string
	}{
		{nil, Source{}, "has only 0 bytes"},
		{good[:1<<19+4096], Source{},
			"it is truncated: its partition table describes 1048576 bytes, but the disk has 528384"},
		{good[:len(good)-1], Source{}, "it is truncated"},
		{good[:1024], Source{}, "partition table is truncated or damaged"},
		{with(1100, "x"), Source{}, "partition table is truncated or damaged"},
		{with(0, "\xfd7zXZ\x00"), Source{}, "cannot be unpacked"},
		{bytes.Repeat([]byte("<html>"), 512), Source{}, "no partition table"},
		{testbed.CloudDisk(false, ""), Source{}, "no boot loader"},
		{testbed.CloudDisk(false, "BOOTRI~1"), Source{}, "is for riscv64"},
		{testbed.CloudDisk(false, "SHIMX64"), Source{}, "no boot loader"},
		{good, Source{Arch: "arm64"}, "is for amd64, not arm64"},
		{good, Source{Checksum: image.DigestOf(nil)}, "its checksum is " + image.DigestOf(good)[7:]},
		{good, Source{Checksum: "d41d8cd98f00b204e9800998ecf8427e"}, "neither SHA-256"},
		{good, Source{Name: "a b"}, "not an image name"},
		{nil, Source{From: "https://images.example.net/a.img"}, "needs --checksum"},
	} {
		if _, _, err := importBytes(t, c.content, c.source); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %q", err, c.want)
		}
	}
}

func TestImportQcow2(t *testing.T) {
	testbed.Program(t, "qemu-img")
	disk, dir := testbed.CloudDisk(true, "BOOTX64"), t.TempDir()
	raw := filepath.Join(dir, "disk.raw")
	if err := os.WriteFile(raw, disk, 0o600); err != nil {
		t.Fatal(err)
	}
	convert := func(options string) []byte {
		command := exec.Command("qemu-img", strings.Fields("convert -O qcow2 "+options+" disk.raw disk.qcow2")...)
		command.Dir = dir
		if out, err := command.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		content, err := os.ReadFile(filepath.Join(dir, "disk.qcow2"))
		if err != nil {
			t.Fatal(err)
		}
		return content
	}
	for _, options := range []string{"", "-o compat=0.10", "-c", "-c -o cluster_size=4096", "-c -o compression_type=zstd", "-o extended_l2=on", "-c -o extended_l2=on"} {
		content := convert(options)
		if _, got, err := importBytes(t, content, Source{}); err != nil || !bytes.Equal(got, disk) {
			t.Errorf("%q: the disk differs (%v)", options, err)
		}
		for _, size := range []int{600, len(content) / 2, len(content) - 1024} {
			if _, _, err := importBytes(t, content[:size], Source{}); err == nil ||
				!strings.Contains(err.Error(), "truncated") {
				t.Errorf("%q, cut to %d of %d bytes: %v", options, size, len(content), err)
			}
		}
	}
	for options, want := range map[string]string{"-F raw -B " + raw: "has a backing file", "-o data_file=data": "has an external data file"} {
		if _, _, err := importBytes(t, convert(options), Source{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", options, err)
		}
	}
}

func TestImportCompressed(t *testing.T) {
	disk, dir := testbed.CloudDisk(true, "BOOTX64"), t.TempDir()
	clear(disk[len(disk)-256<<10:]) // it ends with a hole
	if err := os.WriteFile(filepath.Join(dir, "noble.raw"), disk, 0o600); err != nil {
		t.Fatal(err)
	}
	for name, line := range map[string]string{
		"noble.raw.xz": "xz -0k noble.raw", "noble.raw.gz": "gzip -1k noble.raw", "noble.raw.zst": "zstd -q noble.raw",
		"noble.raw.bz2": "bzip2 -1k noble.raw", "noble.tar.gz": "tar -Sczf noble.tar.gz noble.raw",
	} {
		words, file := strings.Fields(line), filepath.Join(dir, name)
		command := exec.Command(testbed.Program(t, words[0]), words[1:]...)
		command.Dir = dir
		if out, err := command.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		content, err := os.ReadFile(file)
		if err != nil || image.IsPlatform(file) {
			t.Fatalf("%s is unreadable, or passes for SmartOS: %v", name, err)
		}
		if i, raw, err := importBytes(t, nil, Source{From: file, Checksum: image.DigestOf(content)}); err != nil ||
			i.Name != "noble" || !bytes.Equal(raw, disk) {
			t.Errorf("%s: the image %q differs (%v)", name, i.Name, err)
		}
		if _, _, err := importBytes(t, content[:len(content)-3], Source{}); err == nil ||
			!strings.Contains(err.Error(), "cannot be unpacked") {
			t.Errorf("%s, truncated: %v", name, err)
		}
	}
}

func TestImport4Kn(t *testing.T) {
	table := gpt.New(4096, gpt.GUID{1})
	table.Add(gpt.Partition{Type: gpt.EFISystem, First: 8, Last: 127})
	header, entries, _ := table.Encode(256)
	disk := testbed.CloudDisk(true, "BOOTX64") // its EFI system partition is at the same offset
	copy(disk[512:], slices.Concat(make([]byte, 4096-512), header, entries))
	i, _, err := importBytes(t, disk, Source{})
	if err != nil {
		t.Fatal(err)
	}
	if d := i.Variants[0].Disk; d.SectorSize != 4096 || !slices.Equal(d.Firmware, []string{"uefi"}) ||
		d.EFIVolume != "1A2B-3C4D" {
		t.Errorf("got %+v", d)
	}
}

func TestImportFromURL(t *testing.T) {
	disk := testbed.CloudDisk(true, "BOOTX64")
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Length", fmt.Sprint(len(disk)))
		switch r.URL.Path {
		case "/rocky-9.qcow2":
			w.Write(disk)
		case "/cut":
			w.Write(disk[:1000])
		default:
			w.WriteHeader(http.StatusNotFound)
		}
	}))
	defer server.Close()
	done := map[string]int64{}
	s := Source{From: server.URL + "/rocky-9.qcow2?token=hunter2", Checksum: fmt.Sprintf("%X", sha512.Sum512(disk)),
		Progress: func(step string, n, _ int64) { done[step] = n }}
	i, raw, err := importBytes(t, nil, s)
	if err != nil || i.Name != "rocky-9" || !bytes.Equal(raw, disk) || done["downloading"] != 1<<20 || done["converting"] != 1<<20 {
		t.Errorf("image %q, progress %v: %v", i.Name, done, err)
	}
	for path, want := range map[string]string{"/cut": "stopped after 1000 bytes", "/missing": "404 Not Found"} {
		s.From = server.URL + path + "?token=hunter2"
		if _, _, err := importBytes(t, nil, s); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: %v", path, err)
		}
	}
}
