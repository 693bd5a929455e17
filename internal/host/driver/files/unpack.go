package files

import (
	"archive/tar"
	"archive/zip"
	"bufio"
	"bytes"
	"cmp"
	"compress/bzip2"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/sys/unix"
)

// Limits on an archive. A small download can otherwise fill a disk or the agent's memory.
const (
	maxUnpackedBytes   = 8 << 30
	minUnpackedLimit   = 64 << 20 // allowed whatever the compression ratio
	maxUnpackRatio     = 200
	maxArchiveEntries  = 200_000
	maxArchiveDepth    = 64
	maxZipIndexBytes   = 8 << 20
	maxZstdWindowBytes = 32 << 20
)

// An archiveEntry is one member of a tar or zip file.
type archiveEntry struct {
	name     string
	mode     fs.FileMode
	modified time.Time
	link     string // target of a symbolic or hard link
	hardLink bool
	content  io.Reader
}

// An extractor unpacks an archive into a root that no name or link can leave.
type extractor struct {
	root     *os.Root
	strip    int
	limit    int64 // on the unpacked size
	written  int64
	entries  int
	unpacked int
	lastDir  string // known to exist
}

// extractArchive unpacks a tar or zip file, which it recognizes by its content.
func extractArchive(root *os.Root, file io.ReaderAt, size int64, strip int) error {
	x := &extractor{root: root, strip: strip, limit: min(maxUnpackedBytes, max(minUnpackedLimit, maxUnpackRatio*size))}
	in := bufio.NewReaderSize(io.NewSectionReader(file, 0, size), 64<<10)
	magic, _ := in.Peek(6) // a shorter file is no archive, which extractTar reports
	is := func(prefix string) bool { return bytes.HasPrefix(magic, []byte(prefix)) }
	var err error
	switch {
	case is("PK\x03\x04"):
		err = x.extractZip(file, size)
	case is("\x1f\x8b"):
		var z *gzip.Reader
		if z, err = gzip.NewReader(in); err == nil {
			err = x.extractTar(z)
		}
	case is("\x28\xb5\x2f\xfd"):
		var z *zstd.Decoder
		if z, err = zstd.NewReader(in, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxZstdWindowBytes)); err == nil {
			defer z.Close()
			err = x.extractTar(z)
		}
	case is("BZh"):
		err = x.extractTar(bzip2.NewReader(in))
	default:
		err = x.extractTar(in)
	}
	if err == nil && x.unpacked == 0 {
		err = fmt.Errorf("it has no files below the %d directories that strip_components drops", strip)
	}
	return err
}

func (x *extractor) tooLarge() error {
	return fmt.Errorf("it unpacks to more than %d MiB, the limit for a download of its size", x.limit>>20)
}

func (x *extractor) extractTar(stream io.Reader) error {
	limited := &io.LimitedReader{R: stream, N: x.limit} // also covers headers and skipped entries
	for in := tar.NewReader(limited); ; {
		h, err := in.Next()
		if err == nil && h.Typeflag != tar.TypeXGlobalHeader {
			err = x.add(archiveEntry{h.Name, h.FileInfo().Mode(), h.ModTime, h.Linkname, h.Typeflag == tar.TypeLink, in})
		} else if err != nil && x.entries == 0 {
			return errors.New("it is not a zip file or a tar file (plain, gzip, bzip2 or zstd)")
		}
		switch {
		case limited.N <= 0:
			return x.tooLarge()
		case err == io.EOF:
			return nil
		case err != nil:
			return err
		}
	}
}

// A meteredReaderAt fails once more than a number of bytes have been read.
type meteredReaderAt struct {
	io.ReaderAt
	left int64
}

func (m *meteredReaderAt) ReadAt(b []byte, offset int64) (int, error) {
	if m.left -= int64(len(b)); m.left < 0 {
		return 0, errors.New("it has too many entries")
	}
	return m.ReaderAt.ReadAt(b, offset)
}

func (x *extractor) extractZip(file io.ReaderAt, size int64) error {
	metered := &meteredReaderAt{file, maxZipIndexBytes} // the whole index is held in memory
	in, err := zip.NewReader(metered, size)
	if err != nil {
		return err
	}
	metered.left = size + x.limit // entries can overlap
	for _, f := range in.File {
		content, err := f.Open()
		if err != nil {
			return fmt.Errorf("%q: %w", f.Name, err)
		}
		e := archiveEntry{name: f.Name, mode: f.Mode(), modified: f.Modified, content: content}
		if e.mode&fs.ModeSymlink != 0 {
			var target []byte
			target, err = io.ReadAll(io.LimitReader(content, unix.PathMax))
			e.link = string(target)
		}
		if err == nil {
			err = x.add(e)
		}
		if err = cmp.Or(err, content.Close()); err != nil {
			return err
		}
	}
	return nil
}

// localName returns a name from the archive without its stripped directories, or "" if
// nothing is left. As in tar(1), a leading "./" counts as a directory.
func (x *extractor) localName(name string) (string, error) {
	parts := strings.FieldsFunc(name, func(r rune) bool { return r == '/' })
	switch {
	case path.IsAbs(name) || slices.Contains(parts, ".."):
		return "", errors.New("the name leads out of the directory")
	case !utf8.ValidString(name):
		return "", errors.New("the name is not UTF-8")
	case len(parts) > maxArchiveDepth:
		return "", fmt.Errorf("the name has more than %d directories", maxArchiveDepth)
	}
	if name = path.Join(parts[min(x.strip, len(parts)):]...); name == "." {
		name = ""
	}
	return name, nil
}

func (x *extractor) add(e archiveEntry) error {
	if x.entries++; x.entries > maxArchiveEntries {
		return fmt.Errorf("it has more than %d entries", maxArchiveEntries)
	}
	name, err := x.localName(e.name)
	if err == nil && name != "" {
		x.unpacked++
		if err = x.makeParents(name); err == nil {
			err = x.create(name, e)
		}
	}
	if err != nil {
		return fmt.Errorf("%.200q: %w", e.name, err)
	}
	return nil
}

// makeParents creates the directories that the archive implies but does not list.
func (x *extractor) makeParents(name string) error {
	dir := path.Dir(name)
	if dir == "." || dir == x.lastDir {
		return nil
	}
	_, err := x.root.Stat(dir)
	if errors.Is(err, fs.ErrNotExist) {
		if err = x.makeParents(dir); err == nil {
			x.entries++
			err = x.makeDirectory(dir, 0o755)
		}
	}
	x.lastDir = dir
	return err
}

func (x *extractor) makeDirectory(name string, mode fs.FileMode) error {
	if err := x.root.Mkdir(name, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return x.root.Chmod(name, mode|0o700)
}

func (x *extractor) create(name string, e archiveEntry) error {
	mode := e.mode & 0o755 // no setuid, and writable only by the owner
	if e.mode.IsDir() {
		return x.makeDirectory(name, mode)
	}
	_ = x.root.Remove(name) // a later entry replaces an earlier one
	switch {
	case e.hardLink:
		target, err := x.localName(e.link)
		if err != nil {
			return err
		}
		return x.root.Link(target, name)
	case e.mode&fs.ModeSymlink != 0:
		if target := path.Join(path.Dir(name), e.link); path.IsAbs(e.link) || !fs.ValidPath(target) {
			return fmt.Errorf("the link to %.200q leads out of the directory", e.link)
		}
		return x.root.Symlink(e.link, name)
	case !e.mode.IsRegular():
		return errors.New("devices, sockets and FIFOs are not unpacked")
	}
	f, err := x.root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	n, err := io.Copy(f, io.LimitReader(e.content, x.limit-x.written+1))
	if x.written += n; x.written > x.limit {
		err = x.tooLarge()
	}
	return cmp.Or(err, f.Chmod(mode|0o400), f.Close(), x.root.Chtimes(name, e.modified, e.modified))
}
