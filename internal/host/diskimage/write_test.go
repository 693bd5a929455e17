package diskimage

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kdomanski/iso9660"
	"github.com/klauspost/compress/zstd"

	"muster.internal/internal/testbed"
)

const (
	sectorSize = 512
	imageSize  = 6*mib + sectorSize
	// The root is partition 1, and last on the disk, as in most vendors' images.
	gptScript = "label: gpt\nx15: start=2048, size=2048, type=uefi, uuid=01020304-0506-0708-090a-0b0c0d0e0f10\nx1: start=4096, size=6144, type=linux\n"
	mbrScript = "label: dos\nlabel-id: 0x04030201\nstart=2048, size=2048, type=uefi\nstart=4096, size=6144, type=linux, bootable\n"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// rawImage returns an image that sfdisk partitioned. Its partitions hold zeros and two marks.
func rawImage(t *testing.T, script string) []byte {
	file := filepath.Join(t.TempDir(), "x")
	raw := make([]byte, imageSize)
	copy(raw, "boot code")
	copy(raw[3*mib-2:], "data")
	if err := os.WriteFile(file, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	c := exec.Command(testbed.Program(t, "sfdisk"), "--no-tell-kernel", "--no-reread", file)
	c.Stdin = strings.NewReader(script)
	if out, err := c.CombinedOutput(); err != nil {
		t.Fatalf("sfdisk: %v: %s", err, out)
	}
	return must(os.ReadFile(file))
}

var encoder = must(zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1)))

func compress(raw []byte) Image {
	b := encoder.EncodeAll(raw, nil)
	return Image{Open: opener(b), SHA256: fmt.Sprintf("%x", sha256.Sum256(b)), RawSize: int64(len(raw)),
		SectorSize: sectorSize}
}

func opener(b []byte) func() (io.ReadCloser, error) {
	return func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(b)), nil }
}

// usedDisk returns a disk with old data after its first MiB.
func usedDisk(t *testing.T, size int64) *os.File {
	f := must(os.Create(filepath.Join(t.TempDir(), "disk")))
	t.Cleanup(func() { f.Close() })
	must(f.WriteAt(bytes.Repeat([]byte{0xaa}, imageSize-mib), mib))
	if err := f.Truncate(size); err != nil {
		t.Fatal(err)
	}
	return f
}

func testSeed(t *testing.T) *Seed {
	s := must(NewSeed(map[string]io.Reader{"user-data": strings.NewReader("#cloud-config\n")}, sectorSize))
	t.Cleanup(func() { s.Close() })
	return s
}

func read(f *os.File, offset, size int64) []byte {
	return must(io.ReadAll(io.NewSectionReader(f, offset, size)))
}

func TestWrite(t *testing.T) {
	type partition struct{ Start, Size int64 }
	gptESP := Partition{15, 2048, 2048, true, [16]byte{4, 3, 2, 1, 6, 5, 8, 7, 9, 10, 11, 12, 13, 14, 15, 16}}
	mbrESP := Partition{1, 2048, 2048, false, [16]byte{1, 2, 3, 4}}
	for name, c := range map[string]struct {
		script string
		size   int64
		want   []partition // by number
		esp    Partition
	}{
		"GPT": {gptScript, 64*mib + 3*sectorSize, []partition{{4096, 122880}, {126976, 2048}, {2048, 2048}},
			gptESP},
		"smallest disk":  {gptScript, 9 * mib, []partition{{4096, 10240}, {14336, 2048}, {2048, 2048}}, gptESP},
		"swap is last":   {strings.Replace(gptScript, "linux", "swap", 1), 64 * mib, []partition{{4096, 6144}, {126976, 2048}, {2048, 2048}}, gptESP},
		"GPT over 2 TiB": {gptScript, 3 << 40, []partition{{4096, 3<<31 - 8192}, {3<<31 - 4096, 2048}, {2048, 2048}}, gptESP},
		"MBR":            {mbrScript, 64 * mib, []partition{{2048, 2048}, {4096, 122880}, {126976, 2048}}, mbrESP},
		"MBR over 2 TiB": {mbrScript, 3 << 40, []partition{{2048, 2048}, {4096, 1<<32 - 10240}, {1<<32 - 6144, 2048}}, mbrESP},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			raw, disk, seed := rawImage(t, c.script), usedDisk(t, c.size), testSeed(t)
			l, err := Write(disk, c.size, compress(raw), seed, func(int64) {
				if head := must(os.Open(disk.Name())); len(bytes.Trim(read(head, 0, mib), "\x00")) > 0 || head.Close() != nil {
					t.Error("the partition table was written before the data")
				}
			})
			if err != nil {
				t.Fatal(err)
			}
			if l.ESP != c.esp {
				t.Errorf("ESP = %v, want %v", l.ESP, c.esp)
			}
			if got := read(disk, 0, imageSize); !bytes.Equal(got[64<<10:], raw[64<<10:]) || !bytes.Equal(got[:mbrEntries], raw[:mbrEntries]) {
				t.Error("the disk differs from the image outside the partition table")
			}
			// sfdisk warns of a backup GPT that is damaged or misplaced.
			out := must(exec.Command(testbed.Program(t, "sfdisk"), "--json", disk.Name()).CombinedOutput())
			if bytes.HasPrefix(out, []byte("The size of this disk")) { // too large for an MBR
				_, out, _ = bytes.Cut(out, []byte("\n"))
			}
			var table struct {
				PartitionTable struct{ Partitions []partition }
			}
			if err := json.Unmarshal(out, &table); err != nil || !slices.Equal(table.PartitionTable.Partitions, c.want) {
				t.Errorf("want %v, but sfdisk prints %s", c.want, out)
			}
			iso := must(iso9660.OpenImage(io.NewSectionReader(disk, l.SeedOffset, mib)))
			files := must(must(iso.RootDir()).GetChildren())
			if label := must(iso.Label()); label != "cidata" || len(files) != 1 || files[0].Name() != "user-data" {
				t.Errorf("the seed %q has the files %v", label, files)
			}
		})
	}
}

func TestWrite4Kn(t *testing.T) {
	run := func(input, program string, args ...string) string {
		t.Helper()
		c := exec.Command(testbed.Program(t, program), args...)
		c.Stdin = strings.NewReader(input)
		out, err := c.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", program, err, out)
		}
		return string(out)
	}
	source := usedDisk(t, 6*mib)
	run("g\nn\n1\n256\n511\nt\nuefi\nn\n2\n512\n1279\nw\n", "fdisk", "-b", "4096", source.Name())
	image := compress(read(source, 0, 6*mib))
	if _, err := Check(image, 64*mib, 1); err == nil || !strings.Contains(err.Error(), "made for 4096-byte sectors") {
		t.Errorf("with the wrong sector size: %v", err)
	}
	image.SectorSize = 4096
	files := map[string]string{
		"user-data": "#cloud-config\n", "netboot-entry": "", "muster-host": strings.Repeat("0123456789", 2<<20),
		"units/muster-host-rollback.service": strings.Repeat("x", 4096), "units/muster-host.service": "[Unit]\n",
	}
	readers := map[string]io.Reader{}
	for name, content := range files {
		readers[name] = strings.NewReader(content)
	}
	disk, seed := usedDisk(t, 64*mib), must(NewSeed(readers, 4096))
	l := must(Write(disk, 64*mib, image, seed, func(int64) {}))
	table := strings.Fields(run("", "fdisk", "-b", "4096", "-l", "-o", "Start,Sectors", disk.Name()))
	if got := strings.Join(table, " "); !strings.HasSuffix(got, "256 256 512 10240 10752 5376") ||
		strings.Contains(got, "backup") || l.ESP.Start != 256 {
		t.Errorf("the ESP is %+v, and fdisk prints %s", l.ESP, got)
	}
	partition := filepath.Join(t.TempDir(), "seed")
	if err := os.WriteFile(partition, read(disk, l.SeedOffset, seed.Size()), 0o600); err != nil {
		t.Fatal(err)
	}
	run("", "fsck.vfat", "-n", partition)
	if got := run("", "blkid", "-p", partition); !strings.Contains(got, ` LABEL="cidata"`) ||
		!strings.Contains(got, `BLOCK_SIZE="4096" TYPE="vfat"`) {
		t.Errorf("blkid prints %s", got)
	}
	for name, content := range files {
		if got := run("", "mtype", "-i", partition, "::"+name); got != content {
			t.Errorf("%s has %d bytes that differ", name, len(got))
		}
	}
}

func TestBadImageLeavesNoTable(t *testing.T) {
	raw := rawImage(t, gptScript)
	good := compress(raw)
	packed := must(io.ReadAll(must(good.Open())))
	other := slices.Clone(raw)
	other[4*mib]++
	for want, i := range map[string]Image{
		"does not match the image": {compress(other).Open, good.SHA256, imageSize, sectorSize},
		"reading the image after":  {opener(packed[:len(packed)/2]), good.SHA256, imageSize, sectorSize},
		"the image is larger":      {good.Open, good.SHA256, imageSize - sectorSize, sectorSize},
		"after 6291968 of 7340032": {good.Open, good.SHA256, 7 * mib, sectorSize},
	} {
		disk := usedDisk(t, 16*mib)
		if _, err := Write(disk, 16*mib, i, testSeed(t), func(int64) {}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("error = %v, want %q", err, want)
		}
		if len(bytes.Trim(append(read(disk, 0, mib), read(disk, 15*mib, mib)...), "\x00")) > 0 {
			t.Errorf("%s: a partition table was written", want)
		}
	}
	readOnly := must(os.Open(usedDisk(t, 16*mib).Name()))
	defer readOnly.Close()
	if _, err := Write(readOnly, 16*mib, good, testSeed(t), func(int64) { t.Error("a failed write counted as progress") }); err == nil {
		t.Error("a failed write was not reported")
	}
}

func TestCheck(t *testing.T) {
	gpt, mbr := rawImage(t, gptScript), rawImage(t, mbrScript)
	damaged := slices.Clone(gpt)
	damaged[2*sectorSize+32]++ // the start of the first partition
	for _, c := range []struct {
		raw  []byte
		disk int64
		want string
	}{
		{gpt, 9*mib - sectorSize,
			"the disk is too small: it has 8 MiB, but the image and its cloud-init seed need 9 MiB"},
		{gpt[:4*mib], 64 * mib, "truncated: partition 1"},
		{mbr[:4*mib], 64 * mib, "truncated: partition 2"},
		{damaged, 64 * mib, "GPT is damaged"},
		{make([]byte, 2*mib), 64 * mib, "no partition table"},
		{rawImage(t, "label: dos\n"+strings.Repeat("size=2048\n", 4)), 64 * mib, "no free entry"},
	} {
		if _, err := Check(compress(c.raw), c.disk, 1); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("error = %v, want %q", err, c.want)
		}
	}
}

func TestDownloadResumes(t *testing.T) {
	const content = "0123456789"
	var requests atomic.Int32
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch n := requests.Add(1); {
		case n == 1 || r.URL.Path == "/missing":
			http.Error(w, "not staged", http.StatusNotFound)
		case n == 2:
			w.Header().Set("Content-Length", "10")
			io.WriteString(w, content[:4])
		default:
			http.ServeContent(w, r, "", time.Time{}, strings.NewReader(content))
		}
	}))
	defer s.Close()
	if got, err := io.ReadAll(Download(t.Context(), s.URL, 20*time.Second)); string(got) != content || err != nil {
		t.Errorf("read %q, %v", got, err)
	}
	if _, err := io.ReadAll(Download(t.Context(), s.URL+"/missing", 20*time.Millisecond)); err == nil || !strings.Contains(err.Error(), "no data from the booter for 20ms") {
		t.Errorf("error = %v", err)
	}
}

func TestDownloadEndsWithItsContext(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	want := errors.New("the setup was canceled")
	s := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		cancel(want)
		<-r.Context().Done()
	}))
	defer s.Close()
	if _, err := io.ReadAll(Download(ctx, s.URL, time.Hour)); !errors.Is(err, want) {
		t.Errorf("the download ended with %v, want %v", err, want)
	}
}
