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
	minUnpackedLimit   = 64 << 20 // this many unpacked bytes are allowed even if they exceed maxUnpackRatio
	maxUnpackRatio     = 200      // unpacked size divided by the archive's size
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

// An extractor unpacks an archive into a directory. No file name or link in the archive can make it write
// outside that directory.
type extractor struct {
	root     *os.Root
	strip    int    // how many leading directories to drop from each name
	limit    int64  // the most bytes that may be unpacked
	written  int64  // the bytes unpacked so far
	entries  int    // the entries read so far, and the directories that they imply
	unpacked int    // the entries that still had a name after their leading directories were dropped
	lastDir  string // the most recent parent directory, which is known to exist
}

// extractArchive unpacks a tar or zip file, which it recognizes by its content.
func extractArchive(root *os.Root, file io.ReaderAt, size int64, strip int) error {
	x := &extractor{root: root, strip: strip, limit: min(maxUnpackedBytes, max(minUnpackedLimit, maxUnpackRatio*size))}
	in := bufio.NewReaderSize(io.NewSectionReader(file, 0, size), 64<<10)
	magic, _ := in.Peek(6) // a shorter file is no archive, which extractTar reports
	beginsWith := func(prefix string) bool { return bytes.HasPrefix(magic, []byte(prefix)) }
	var err error
	switch {
	case beginsWith("PK\x03\x04"):
		err = x.extractZip(file, size)
	case beginsWith("\x1f\x8b"):
		var z *gzip.Reader
		if z, err = gzip.NewReader(in); err == nil {
			err = x.extractTar(z)
		}
	case beginsWith("\x28\xb5\x2f\xfd"):
		var z *zstd.Decoder
		if z, err = zstd.NewReader(in, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxZstdWindowBytes)); err == nil {
			defer z.Close()
			err = x.extractTar(z)
		}
	case beginsWith("BZh"):
		err = x.extractTar(bzip2.NewReader(in))
	default:
		err = x.extractTar(in)
	}
	if err != nil {
		return err
	}
	if x.unpacked == 0 {
		return fmt.Errorf("it has no files below the %d directories that strip_components drops", strip)
	}
	return nil
}

func (x *extractor) tooLarge() error {
	return fmt.Errorf("it unpacks to more than %d MiB, the limit for a download of its size", x.limit>>20)
}

func (x *extractor) extractTar(stream io.Reader) error {
	// Limit the whole stream, so that headers and skipped entries count too.
	limited := &io.LimitedReader{R: stream, N: x.limit}
	in := tar.NewReader(limited)
	for {
		h, err := in.Next()
		if err != nil && x.entries == 0 {
			return errors.New("it is not a zip file or a tar file (plain, gzip, bzip2 or zstd)")
		}
		if err == nil && h.Typeflag != tar.TypeXGlobalHeader {
			err = x.add(archiveEntry{
				name:     h.Name,
				mode:     h.FileInfo().Mode(),
				modified: h.ModTime,
				link:     h.Linkname,
				hardLink: h.Typeflag == tar.TypeLink,
				content:  in,
			})
		}
		// Check the limit before the error, because reaching the limit looks like the end of the stream.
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

// A meteredReaderAt limits the total number of bytes that may be read. The field left is what remains of
// that limit, and a read that exceeds it fails.
type meteredReaderAt struct {
	io.ReaderAt
	left int64
}

func (m *meteredReaderAt) ReadAt(b []byte, offset int64) (int, error) {
	m.left -= int64(len(b))
	if m.left < 0 {
		return 0, errors.New("it has too many entries")
	}
	return m.ReaderAt.ReadAt(b, offset)
}

func (x *extractor) extractZip(file io.ReaderAt, size int64) error {
	// NewReader keeps the whole index of the zip file in memory, so limit how much it may read.
	metered := &meteredReaderAt{file, maxZipIndexBytes}
	in, err := zip.NewReader(metered, size)
	if err != nil {
		return err
	}
	// Entries can overlap, so that unpacking reads the same bytes many times. Limit that too.
	metered.left = size + x.limit
	for _, f := range in.File {
		content, err := f.Open()
		if err != nil {
			return fmt.Errorf("%q: %w", f.Name, err)
		}
		addErr := x.addZipEntry(f, content)
		closeErr := content.Close()
		if err := cmp.Or(addErr, closeErr); err != nil {
			return err
		}
	}
	return nil
}

// addZipEntry unpacks one member of a zip file. The content of a symbolic link is its target.
func (x *extractor) addZipEntry(f *zip.File, content io.Reader) error {
	e := archiveEntry{name: f.Name, mode: f.Mode(), modified: f.Modified, content: content}
	if e.mode&fs.ModeSymlink != 0 {
		target, err := io.ReadAll(io.LimitReader(content, unix.PathMax))
		if err != nil {
			return err
		}
		e.link = string(target)
	}
	return x.add(e)
}

// localName returns a name from the archive without its first x.strip directories, or "" if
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
	stripped := min(x.strip, len(parts))
	name = path.Join(parts[stripped:]...)
	if name == "." {
		return "", nil
	}
	return name, nil
}

// add counts an entry against maxArchiveEntries, and unpacks it.
func (x *extractor) add(e archiveEntry) error {
	x.entries++
	if x.entries > maxArchiveEntries {
		return fmt.Errorf("it has more than %d entries", maxArchiveEntries)
	}
	if err := x.unpack(e); err != nil {
		return fmt.Errorf("%.200q: %w", e.name, err)
	}
	return nil
}

func (x *extractor) unpack(e archiveEntry) error {
	name, err := x.localName(e.name)
	if err != nil {
		return err
	}
	if name == "" {
		return nil // the entry is the top directory, or strip_components drops it
	}
	x.unpacked++
	if err := x.makeParents(name); err != nil {
		return err
	}
	return x.create(name, e)
}

// makeParents creates the directories that the archive implies but does not list.
func (x *extractor) makeParents(name string) error {
	dir := path.Dir(name)
	if dir == "." || dir == x.lastDir {
		return nil
	}
	_, err := x.root.Stat(dir)
	if errors.Is(err, fs.ErrNotExist) {
		if err := x.makeParents(dir); err != nil {
			return err
		}
		x.entries++
		err = x.makeDirectory(dir, 0o755)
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

// create creates the directory, link or file e under the given name, whose parent must exist.
func (x *extractor) create(name string, e archiveEntry) error {
	mode := e.mode & 0o755 // no setuid, and writable only by the owner
	if e.mode.IsDir() {
		return x.makeDirectory(name, mode)
	}
	_ = x.root.Remove(name) // an archive may repeat a name, and the last entry wins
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
	defer f.Close()
	// Copy up to one byte more than the limit allows, so that exceeding the limit can be detected.
	n, err := io.Copy(f, io.LimitReader(e.content, x.limit-x.written+1))
	x.written += n
	if x.written > x.limit {
		return x.tooLarge()
	}
	if err != nil {
		return err
	}
	if err := f.Chmod(mode | 0o400); err != nil {
		return err
	}
	if err := f.Close(); err != nil {
		return err
	}
	return x.root.Chtimes(name, e.modified, e.modified)
}
