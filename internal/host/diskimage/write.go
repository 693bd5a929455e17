// Package diskimage writes a cloud image to a disk: it streams the image, fits its partition table
// to the disk, and adds a cloud-init seed. The caller chooses, verifies and opens the disk.
package diskimage

import (
	"bufio"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/klauspost/compress/zstd"
)

const (
	mib = 1 << 20
	// headSize is the length of an image's beginning, which holds the partition table and is written last.
	headSize = mib
	// maxWindow, chunkSize and chunkCount bound the memory that Write uses.
	maxWindow  = 32 * mib
	chunkSize  = 2 * mib
	chunkCount = 4
	// blockSize is a multiple of the alignment that direct I/O needs.
	blockSize = 4096
)

// An Image is a raw disk image, compressed with zstd.
type Image struct {
	Open    func() (io.ReadCloser, error) // returns the compressed image
	SHA256  string                        // of the compressed image, in hexadecimal
	RawSize int64
	// SectorSize is the logical sector size of the disks that the image is made for, 512 or 4096.
	SectorSize int64
}

// A stream decompresses an image and hashes what it has read.
type stream struct {
	*zstd.Decoder
	source io.Closer
	sum    func([]byte) []byte
	head   []byte
}

// start opens the image and reads its first headSize bytes into the stream's field head.
func (i Image) start() (*stream, error) {
	if i.RawSize <= headSize {
		return nil, fmt.Errorf("the image has only %d bytes, but must be larger than 1 MiB; import an image of a whole disk", i.RawSize)
	}
	source, err := i.Open()
	if err != nil {
		return nil, err
	}
	hash := sha256.New()
	compressed := bufio.NewReaderSize(io.TeeReader(source, hash), 256<<10)
	decoder, err := zstd.NewReader(compressed, zstd.WithDecoderMaxWindow(maxWindow), zstd.WithDecoderLowmem(false))
	if err != nil {
		source.Close()
		return nil, err
	}
	s := &stream{Decoder: decoder, source: source, sum: hash.Sum, head: make([]byte, headSize)}
	if _, err := io.ReadFull(s, s.head); err != nil {
		s.close()
		return nil, fmt.Errorf("reading the image: %w", err)
	}
	return s, nil
}

func (s *stream) close() {
	s.source.Close() // first, because the decoder waits for its pending read
	s.Decoder.Close()
}

// Check returns the layout that Write would give a disk, or the reason why it cannot. It reads only
// the start of the image.
func Check(i Image, diskSize, seedSize int64) (Layout, error) {
	s, err := i.start()
	if err != nil {
		return Layout{}, err
	}
	defer s.close()
	return fit(s.head, i, diskSize, seedSize)
}

// Write writes the image, including its zeros, and the cloud-init seed to a disk, which must have no
// partition table. The image's partition table is written last, after the checksum has matched and
// everything else is durable, so an interrupted installation never boots. The function progress is
// called with the number of bytes written so far.
func Write(disk *os.File, diskSize int64, i Image, seed *Seed, progress func(written int64)) (Layout, error) {
	s, err := i.start()
	if err != nil {
		return Layout{}, err
	}
	defer s.close()
	l, err := fit(s.head, i, diskSize, seed.Size())
	if err != nil {
		return l, err
	}
	if err := copyBody(disk, s, i.RawSize, progress); err != nil {
		return l, err
	}
	// The stream must end exactly at the size in the manifest.
	_, err = io.ReadFull(s, make([]byte, 1))
	switch {
	case err == nil:
		return l, fmt.Errorf("the image is larger than the %d bytes in its manifest; import it again", i.RawSize)
	case err != io.EOF:
		return l, fmt.Errorf("reading the image: %w", err)
	}
	if got := hex.EncodeToString(s.sum(nil)); got != i.SHA256 {
		return l, fmt.Errorf("the download does not match the image: its SHA-256 is %s, want %s", got, i.SHA256)
	}
	if err := seed.writeAt(disk, l.SeedOffset); err != nil {
		return l, fmt.Errorf("writing the cloud-init seed: %w", err)
	}
	// Sync before each piece of the partition table, so that the pieces reach the disk in order. The
	// last piece makes the table valid.
	for _, e := range l.table {
		if err := disk.Sync(); err != nil {
			return l, err
		}
		if _, err := disk.WriteAt(e.data, e.offset); err != nil {
			return l, err
		}
	}
	return l, disk.Sync()
}

// An extent is data and its position on the disk.
type extent struct {
	offset int64
	data   []byte
}

// copyBody copies all of the image but its first headSize bytes, which must have been read already.
// It writes one chunk while it decompresses the next.
func copyBody(disk *os.File, image io.Reader, size int64, progress func(int64)) error {
	memory, restore, err := startDirectIO(disk, chunkCount*chunkSize)
	if err != nil {
		return err
	}
	defer restore()

	// The buffers circulate through two channels. This goroutine takes a buffer from the channel free,
	// fills it and sends it on the channel full. A second goroutine writes it to the disk and returns
	// it. That goroutine closes the channel free when it stops.
	free, full := make(chan []byte, chunkCount), make(chan extent, chunkCount)
	for chunk := range slices.Chunk(memory, chunkSize) {
		free <- chunk
	}
	var readErr, writeErr error
	go func() {
		defer close(free)
		for e := range full {
			if _, writeErr = disk.WriteAt(e.data, e.offset); writeErr != nil {
				return
			}
			progress(min(e.offset+int64(len(e.data)), size))
			free <- e.data
		}
	}()
	for offset := int64(headSize); offset < size; offset += chunkSize {
		chunk, ok := <-free
		if !ok {
			break
		}
		n := min(chunkSize, size-offset)
		if got, err := io.ReadFull(image, chunk[:n]); err != nil {
			readErr = fmt.Errorf("reading the image after %d of %d bytes: %w", offset+int64(got), size, err)
			break
		}
		clear(chunk[n:]) // direct I/O writes whole blocks, so the last chunk is padded with zeros
		full <- extent{offset, chunk[:roundUp(n, blockSize)]}
	}
	close(full)
	for range free { // wait for the writer
	}
	return errors.Join(writeErr, readErr)
}

func roundUp(n, unit int64) int64 { return (n + unit - 1) / unit * unit }
