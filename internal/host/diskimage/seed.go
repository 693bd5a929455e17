package diskimage

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"path"

	"github.com/kdomanski/iso9660"
)

// SeedLabel is the file system label by which cloud-init finds a NoCloud seed.
const SeedLabel = "cidata"

// maxNameLength is the length beyond which the ISO 9660 writer would silently cut a file name.
const maxNameLength = 28

// A Seed is the file system that cloud-init reads. It may keep its files in a private temporary directory,
// which Close removes.
type Seed struct {
	write   func(io.Writer) error
	cleanup func() error
	size    int64
}

// NewSeed returns a seed with these files, for a disk with this sector size. The seed is an ISO 9660 file
// system if possible. Linux cannot mount that from sectors above 2048 bytes, so such disks get FAT.
func NewSeed(files map[string]io.Reader, sectorSize int64) (s *Seed, err error) {
	if sectorSize > 2048 {
		s, err = newFATSeed(files)
	} else {
		s, err = newISOSeed(files)
	}
	if err != nil {
		return nil, fmt.Errorf("creating the cloud-init seed: %w", err)
	}
	// Write the file system once without keeping it, to learn its size.
	if err := s.write((*byteCounter)(&s.size)); err != nil {
		s.Close()
		return nil, fmt.Errorf("creating the cloud-init seed: %w", err)
	}
	return s, nil
}

func newISOSeed(files map[string]io.Reader) (*Seed, error) {
	image, err := iso9660.NewWriter()
	if err != nil {
		return nil, err
	}
	for name, content := range files {
		if len(path.Base(name)) > maxNameLength {
			err = errors.Join(err, fmt.Errorf("the file name %s is too long", name))
		}
		err = errors.Join(err, image.AddFile(content, name))
	}
	if err != nil {
		image.Cleanup()
		return nil, err
	}
	return &Seed{write: func(w io.Writer) error { return image.WriteTo(w, SeedLabel) }, cleanup: image.Cleanup}, nil
}

// Size returns the size of the file system in bytes.
func (s *Seed) Size() int64 { return s.size }

// Close removes the temporary files.
func (s *Seed) Close() error { return s.cleanup() }

// writeAt writes the seed to disk at offset. It pads the seed with zeros to the end of its partition, a
// whole number of MiB, so that no old signature remains there.
func (s *Seed) writeAt(disk io.WriterAt, offset int64) error {
	w := bufio.NewWriterSize(io.NewOffsetWriter(disk, offset), mib)
	if err := s.write(w); err != nil {
		return err
	}
	w.Write(make([]byte, roundUp(s.size, mib)-s.size)) // Flush reports a failure
	return w.Flush()
}

type byteCounter int64

func (c *byteCounter) Write(p []byte) (int, error) {
	*c += byteCounter(len(p))
	return len(p), nil
}
