package cloud

import (
	"archive/tar"
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"muster.internal/internal/image"
	"muster.internal/internal/proto/compressed"
	"muster.internal/internal/sys/diskspace"
)

var errNoDiskInTar = errors.New("it is a tar archive that does not begin with a .raw, .img or .qcow2 file")

func isTar(head []byte) bool { return len(head) >= 262 && string(head[257:262]) == "ustar" }

// unpack extracts a disk image from the given file, which holds it in compressed form or as the first entry
// of a tar archive. It returns a temporary file with the disk image, which the caller must close. It returns
// nil if the given file is neither compressed nor a tar archive.
func (s conversion) unpack(ctx context.Context, file io.ReaderAt, size int64) (_ *sparseFile, err error) {
	source := io.NewSectionReader(file, 0, size)
	r := bufio.NewReaderSize(source, 1<<20)
	head, _ := r.Peek(sectorSize) // if the file is too short, openVirtualDisk reports that
	format := compressed.Format(head)
	if format == "" && !isTar(head) {
		return nil, nil
	}
	defer func() {
		// Blame the image, unless a local file operation has failed or the import was canceled.
		if _, isLocal := errors.AsType[*os.PathError](err); err != nil && !isLocal && ctx.Err() == nil {
			err = fmt.Errorf("it cannot be unpacked: %w; download it again, or unpack it yourself", err)
		}
	}()
	if format != "" {
		expanded, err := compressed.NewReader(r)
		if err != nil {
			return nil, err
		}
		defer expanded.Close()
		r = bufio.NewReader(expanded)
	}
	var content io.Reader = r
	if head, _ := r.Peek(sectorSize); isTar(head) {
		archive := tar.NewReader(r)
		h, err := archive.Next()
		if err != nil {
			return nil, errNoDiskInTar
		}
		if !image.IsDiskEntry(h) {
			return nil, errNoDiskInTar
		}
		content = archive
	}
	f, err := os.CreateTemp(s.Scratch, "unpacked-")
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			f.Close()
		}
	}()
	out := &sparseFile{File: f}
	step := s
	if s.Progress != nil { // the unpacked size is unknown, so report the position in the source instead
		step.Progress = func(name string, _, _ int64) {
			done, _ := source.Seek(0, io.SeekCurrent)
			s.Progress(name, done, size)
		}
	}
	var w io.Writer = out
	if s.KeepReserve {
		w = diskspace.Writer(s.Out, out)
	}
	if _, err := step.copyStep(ctx, "unpacking", w, content, size); err != nil {
		return nil, err
	}
	// Read past the end of a tar archive, so that the decompressor reaches and verifies its checksum.
	if _, err := io.CopyN(io.Discard, r, 1<<20); err != nil && err != io.EOF {
		return nil, err
	}
	if err := f.Truncate(out.size); err != nil { // the file may end with a hole
		return nil, err
	}
	return out, nil
}

// A sparseFile is a file whose Write leaves a hole for each block of zeros. That saves space, because a raw
// disk image is mostly zeros.
type sparseFile struct {
	*os.File
	size int64
}

func (f *sparseFile) Write(p []byte) (int, error) {
	if f.size+int64(len(p)) > image.MaxDiskSize {
		return 0, errors.New("it expands to over 16 TiB")
	}
	for block := range slices.Chunk(p, 64<<10) {
		if bytes.Count(block, []byte{0}) < len(block) {
			if _, err := f.WriteAt(block, f.size); err != nil {
				return 0, err
			}
		}
		f.size += int64(len(block))
	}
	return len(p), nil
}
