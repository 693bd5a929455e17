package initrd

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/sys/unix"
)

// unpack extracts a zstd-compressed tar archive into an empty directory, with owners,
// modes, times and extended attributes. It never writes outside the directory. It
// rejects device nodes, which devtmpfs provides.
func unpack(file, dir string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close()
	// Turn off the decoder's low-memory mode, which is slow: it copies the whole 8 MiB window after every
	// MiB of output.
	z, err := zstd.NewReader(f, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(false))
	if err != nil {
		return err
	}
	defer z.Close()
	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	u := &unpacker{Root: root, buf: make([]byte, 1<<20)}
	defer u.closeParent()
	var dirs []*tar.Header
	r := tar.NewReader(z)
	for {
		h, err := r.Next()
		if err == io.EOF {
			break
		}
		if err != nil {
			return err
		}
		h.Name = path.Clean(strings.TrimPrefix(h.Name, "./"))
		if err := u.extractEntry(h, r); err != nil {
			return fmt.Errorf("%s: %w", h.Name, err)
		}
		if h.Typeflag == tar.TypeDir {
			dirs = append(dirs, h)
		}
	}
	// Set the directories' times last, because creating an entry in a directory changes its time.
	for _, h := range dirs {
		if err := root.Chtimes(h.Name, h.ModTime, h.ModTime); err != nil {
			return err
		}
	}
	return nil
}

type unpacker struct {
	*os.Root
	buf []byte // for copying file contents

	parent     *os.Root // directory of the latest regular file, or nil
	parentName string
}

// openParent returns the directory with this name, valid until the next call. It keeps
// the directory open because os.Root opens every component of a path in each operation,
// and an archive lists the files of a directory together.
func (u *unpacker) openParent(name string) (_ *os.Root, err error) {
	if u.parent == nil || u.parentName != name {
		u.closeParent()
		u.parent, err = u.OpenRoot(name)
		u.parentName = name
	}
	return u.parent, err
}

func (u *unpacker) closeParent() {
	if u.parent != nil {
		u.parent.Close()
	}
}

func (u *unpacker) extractEntry(h *tar.Header, body io.Reader) error {
	mode := os.FileMode(h.Mode & 0o777)
	for bit, m := range map[int64]os.FileMode{0o4000: os.ModeSetuid, 0o2000: os.ModeSetgid, 0o1000: os.ModeSticky} {
		if h.Mode&bit != 0 {
			mode |= m
		}
	}
	switch h.Typeflag {
	case tar.TypeDir:
		if err := u.Mkdir(h.Name, 0o700); err != nil && !errors.Is(err, os.ErrExist) {
			return err
		}
		if err := u.Chown(h.Name, h.Uid, h.Gid); err != nil {
			return err
		}
		return u.Chmod(h.Name, mode)
	case tar.TypeReg, tar.TypeGNUSparse: // the reader fills the holes of a sparse file with zeros
		return u.extractFile(h, mode, body)
	case tar.TypeSymlink:
		if err := u.Symlink(h.Linkname, h.Name); err != nil {
			return err
		}
		return u.Lchown(h.Name, h.Uid, h.Gid)
	case tar.TypeLink:
		return u.Link(filepath.Clean(strings.TrimPrefix(h.Linkname, "./")), h.Name)
	}
	return fmt.Errorf("unsupported archive entry type %q", h.Typeflag)
}

// extractFile writes one file. It sets the owner first, because chown clears setuid
// bits and capabilities.
func (u *unpacker) extractFile(h *tar.Header, mode os.FileMode, body io.Reader) (err error) {
	dir, err := u.openParent(path.Dir(h.Name))
	if err != nil {
		return err
	}
	base := path.Base(h.Name)
	f, err := dir.OpenFile(base, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		err = errors.Join(err, f.Close())
		if err == nil {
			err = dir.Chtimes(base, h.ModTime, h.ModTime)
		}
	}()
	// The wrapper hides File.ReadFrom, which would allocate its own small buffer.
	if _, err := io.CopyBuffer(struct{ io.Writer }{f}, body, u.buf); err != nil {
		return err
	}
	if err := f.Chown(h.Uid, h.Gid); err != nil {
		return err
	}
	if err := f.Chmod(mode); err != nil {
		return err
	}
	for k, v := range h.PAXRecords {
		if name, ok := strings.CutPrefix(k, "SCHILY.xattr."); ok {
			if err := unix.Fsetxattr(int(f.Fd()), name, []byte(v), 0); err != nil && !errors.Is(err, unix.ENOTSUP) {
				return fmt.Errorf("attribute %s: %w", name, err)
			}
		}
	}
	return nil
}
