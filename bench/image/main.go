//go:build linux

// Image compares the agent's writer of cloud images with `curl | zstd -d | dd`. Both fetch the same
// file over HTTP, compute the SHA-256 of the download, and flush the result to a temporary file.
// It fails if the writer misses a goal.
package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/klauspost/compress/zstd"

	"muster.internal/api"
	"muster.internal/bench/measure"
	"muster.internal/internal/host/diskimage"
)

const (
	maxRatio  = 1.2
	maxMemory = 128e6
	// pipeline is a bash script whose arguments are the URL, the checksum, the disk and dd's output
	// flags. It hashes with OpenSSL, which uses the processor's SHA instructions as Go does. Some
	// builds of sha256sum are several times slower.
	pipeline = `set -eo pipefail
		sum=$({ curl -sSf --noproxy '*' "$1" | tee >(openssl dgst -sha256 -r >&3) | zstd -dc |
			dd of="$3" bs=4M iflag=fullblock $4 conv=fsync,notrunc status=none; } 3>&1)
		test "${sum%% *}" = "$2"`
)

func main() {
	rounds := flag.Int("rounds", 5, "number of rounds")
	raw := flag.String("image", "", "a raw cloud image `file` (default: a generated one)")
	size := flag.Int64("size", 2048, "size of the generated image in `MiB`")
	write := flag.Int64("write", 0, "run as the writer of an image of this many `bytes`")
	flag.Parse()
	var err error
	if *write > 0 {
		err = runWriter(flag.Arg(0), flag.Arg(1), flag.Arg(2), *write)
	} else {
		err = run(*rounds, *raw, *size<<20)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "image:", err)
		os.Exit(1)
	}
}

// runWriter downloads an image and writes it to the file at path, as the agent does. Where the
// agent copies muster-host into the image's cloud-init volume, runWriter copies the benchmark's own
// executable. At the end it prints /proc/self/status, from which the parent process reads the peak
// memory. The figure that wait4 reports would include the parent's memory.
func runWriter(url, sum, path string, size int64) error {
	program, err := os.Open("/proc/self/exe")
	if err != nil {
		return err
	}
	seed, err := diskimage.NewSeed(map[string]io.Reader{"muster-host": program}, 512)
	if err != nil {
		return err
	}
	defer seed.Close()
	disk, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	open := func() (io.ReadCloser, error) { return diskimage.Download(context.Background(), url, time.Minute), nil }
	image := diskimage.Image{Open: open, SHA256: sum, RawSize: size, SectorSize: 512}
	if _, err = diskimage.Write(disk, size+api.InstallOverhead, image, seed, func(int64) {}); err != nil {
		return err
	}
	status, err := os.ReadFile("/proc/self/status")
	os.Stdout.Write(status)
	return err
}

// generate writes an image with one partition. Half of it is zeros, and the rest compresses to
// about a third, as a root file system does.
func generate(w io.Writer, size int64) error {
	random := rand.NewChaCha8([32]byte{})
	words, chunk := make([]byte, 1<<16), make([]byte, 1<<20)
	random.Read(words)
	// The first chunk is a master boot record with one Linux partition, and the boot signature.
	copy(chunk[446:], "\x80\x00\x00\x00\x83\x00\x00\x00\x00\x08\x00\x00\x00\x08\x00\x00")
	copy(chunk[510:], "\x55\xaa")
	for n := range size >> 20 {
		if _, err := w.Write(chunk); err != nil {
			return err
		}
		clear(chunk)
		if n%128 >= 64 {
			continue // 64 MiB of data alternate with 64 MiB of zeros
		}
		// Fill the next chunk from a dictionary of 4096 random words, each cut to between 4 and 15 bytes.
		for at := 0; at < len(chunk); {
			r := random.Uint64()
			start := (r % 4096) * 15
			length := 4 + (r>>32)%12
			at += copy(chunk[at:], words[start:start+length])
		}
	}
	return nil
}

// compress compresses the image at rawPath with zstd, and writes the result to outPath. If rawPath
// is "", it generates an image of the given size in bytes instead. It returns the uncompressed size
// and the checksum of the compressed file.
func compress(outPath, rawPath string, size int64) (int64, string, error) {
	f, err := os.Create(outPath)
	if err != nil {
		return 0, "", err
	}
	defer f.Close()
	hash := sha256.New()
	w, err := zstd.NewWriter(io.MultiWriter(f, hash))
	if err != nil {
		return 0, "", err
	}
	var from *os.File
	if rawPath == "" {
		err = generate(w, size)
	} else if from, err = os.Open(rawPath); err == nil {
		defer from.Close()
		size, err = io.Copy(w, from)
	}
	err = errors.Join(err, w.Close(), f.Sync())
	return size, fmt.Sprintf("%x", hash.Sum(nil)), err
}

var peakMemory = regexp.MustCompile(`VmHWM:\s*(\d+) kB`)

func run(rounds int, raw string, size int64) error {
	dir, err := os.MkdirTemp("", "muster-bench-image")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	size, sum, err := compress(filepath.Join(dir, "image"), raw, size)
	if err != nil {
		return err
	}
	server := httptest.NewServer(http.FileServer(http.Dir(dir)))
	defer server.Close()
	url, disk := server.URL+"/image", filepath.Join(dir, "disk")
	tools := []struct {
		name                string
		command             []string
		seconds, cpuSeconds []float64
	}{
		{name: "muster", command: []string{"/proc/self/exe", "-write", fmt.Sprint(size), url, sum, disk}},
		{name: "curl | zstd -d | dd", command: []string{"bash", "-c", pipeline, "-", url, sum, disk, ""}},
		{name: "the same, oflag=direct", command: []string{"bash", "-c", pipeline, "-", url, sum, disk, "oflag=direct"}},
	}
	if err := os.WriteFile(disk, nil, 0o600); err != nil {
		return err
	}
	var memory float64
	for round := -1; round < rounds; round++ { // the first round allocates the file, and does not count
		for n := range tools {
			t := &tools[n]
			c := exec.Command(t.command[0], t.command[1:]...)
			start := time.Now()
			out, err := c.CombinedOutput()
			if err != nil {
				return fmt.Errorf("%s: %w: %s", t.name, err, out)
			}
			if round >= 0 {
				t.seconds = append(t.seconds, time.Since(start).Seconds())
				t.cpuSeconds = append(t.cpuSeconds, (c.ProcessState.UserTime() + c.ProcessState.SystemTime()).Seconds())
			}
			if m := peakMemory.FindSubmatch(out); m != nil {
				kib, _ := strconv.ParseFloat(string(m[1]), 64) // the pattern matches only digits
				memory = max(memory, kib*1024)
			}
		}
	}
	load, _ := os.ReadFile("/proc/loadavg")
	fmt.Printf("%d MiB, medians of %d rounds; load at the end %s\n", size>>20, rounds, strings.TrimSpace(string(load)))
	for _, t := range tools {
		fmt.Printf("%-24s %6.2f s (%.2f to %.2f), %.2f s of CPU\n",
			t.name, measure.Median(t.seconds), slices.Min(t.seconds), slices.Max(t.seconds), measure.Median(t.cpuSeconds))
	}
	ratio := measure.Median(tools[0].seconds) / min(measure.Median(tools[1].seconds), measure.Median(tools[2].seconds))
	if memory == 0 {
		return errors.New("the writer has not reported its memory")
	}
	var goals measure.Goals
	goals.Add(ratio, maxRatio, "Writing a cloud image: time / that of curl, zstd and dd")
	goals.Add(memory/1e6, maxMemory/1e6, "Its memory, MB")
	return goals.Judge(os.Stdout)
}
