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

// A Seed is the file system that cloud-init reads. Its files wait in a private temporary directory
// until Close.
type Seed struct {
	files *iso9660.ImageWriter
	size  int64
}

// NewSeed returns a seed with these files.
func NewSeed(files map[string]io.Reader) (_ *Seed, err error) {
	s := &Seed{}
	if s.files, err = iso9660.NewWriter(); err != nil {
		return nil, fmt.Errorf("creating the cloud-init seed: %w", err)
	}
	for name, content := range files {
		if len(path.Base(name)) > maxNameLength {
			err = errors.Join(err, fmt.Errorf("the file name %s is too long", name))
		}
		err = errors.Join(err, s.files.AddFile(content, name))
	}
	if err = errors.Join(err, s.files.WriteTo((*byteCounter)(&s.size), SeedLabel)); err != nil {
		s.Close()
		return nil, fmt.Errorf("creating the cloud-init seed: %w", err)
	}
	return s, nil
}

// Size returns the size of the file system in bytes.
func (s *Seed) Size() int64 { return s.size }

// Close removes the temporary files.
func (s *Seed) Close() error { return s.files.Cleanup() }

// writeAt fills the seed's partition, so that no old signature remains in it.
func (s *Seed) writeAt(disk io.WriterAt, offset int64) error {
	w := bufio.NewWriterSize(io.NewOffsetWriter(disk, offset), mib)
	if err := s.files.WriteTo(w, SeedLabel); err != nil {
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
