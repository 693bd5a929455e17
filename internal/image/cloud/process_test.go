package cloud

import (
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"testing"

	"muster.internal/internal/image"
	"muster.internal/internal/testbed"
)

func TestHungryDecompressorEndsOnlyTheSecondProcess(t *testing.T) {
	withCRC := func(text string) []byte {
		return binary.LittleEndian.AppendUint32([]byte(text), crc32.ChecksumIEEE([]byte(text)))
	}
	// The xz block asks for a dictionary of 3 GiB.
	stream := slices.Concat([]byte("\xfd7zXZ\x00"), withCRC("\x00\x01"), withCRC("\x02\x00\x21\x01\x27\x00\x00\x00"),
		[]byte("\x01\x00\x00a"))
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, _, err := importBytes(t, stream, Source{})
	runtime.ReadMemStats(&after)
	if allocated := after.TotalAlloc - before.TotalAlloc; err == nil || allocated > 1<<30 {
		t.Errorf("got %v, and this process allocated %d bytes", err, allocated)
	}
}

func TestCanceledImportLeavesNothing(t *testing.T) {
	dir := t.TempDir()
	ctx, cancel := context.WithCancel(t.Context())
	s := Source{From: filepath.Join(dir, "noble.img"), Out: filepath.Join(dir, "out"), Progress: func(string, int64, int64) { cancel() }}
	if err := os.WriteFile(s.From, testbed.CloudDisk(true, "BOOTX64"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := Import(ctx, s)
	left, _ := filepath.Glob(filepath.Join(s.Out, "*-*"))
	if !errors.Is(err, context.Canceled) || image.IsDir(s.Out) || len(left) > 0 {
		t.Errorf("got %v and the files %v", err, left)
	}
}

func TestPlatformInSecondProcess(t *testing.T) {
	empty := t.TempDir()
	if is, err := IsPlatform(t.Context(), empty); err != nil || !is {
		t.Errorf("a directory is a platform: %v, %v", is, err)
	}
	if _, err := ImportPlatform(t.Context(), image.Platform{From: empty, Out: t.TempDir()}); !errors.Is(err, image.ErrNotPlatform) {
		t.Errorf("got %v", err)
	}
}
