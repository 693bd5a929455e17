package image

import (
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
)

// A tree holds the contents of an initrd, by clean relative path. The same tree always
// produces the same bytes.
type tree map[string]entry

type entry struct {
	mode   uint32 // type and permissions, as in stat(2)
	body   []byte // file content or symlink target
	source string // path to read the content from, instead of body
	major  uint32 // device number
	minor  uint32
}

const (
	modeTypeMask = 0o170000
	modeDir      = 0o040000
	modeFile     = 0o100000
	modeLink     = 0o120000
	modeCharDev  = 0o020000
)

func (t tree) addDirs(names ...string) {
	for _, n := range names {
		t[n] = entry{mode: modeDir | 0o755}
	}
}
func (t tree) addText(name, body string) { t[name] = entry{mode: modeFile | 0o644, body: []byte(body)} }
func (t tree) addSymlink(name, target string) {
	t[name] = entry{mode: modeLink | 0o777, body: []byte(target)}
}
func (t tree) addFile(name, from string, mode uint32) {
	t[name] = entry{mode: modeFile | mode, source: from}
}
func (t tree) addCharDev(name string, mode, major, minor uint32) {
	t[name] = entry{mode: modeCharDev | mode, major: major, minor: minor}
}

// writeCPIO writes the tree as a cpio archive in "newc" format (Linux
// Documentation/driver-api/early-userspace/buffer-format.rst). Directories precede
// their contents, the owner is root, times are zero and inode numbers are sequential.
func (t tree) writeCPIO(w io.Writer) error {
	for n := range t {
		isBelowRoot := !path.IsAbs(n) && n != "." && !strings.HasPrefix(n, "..")
		if n != path.Clean(n) || !isBelowRoot {
			return fmt.Errorf("initrd: %q is not a clean relative path", n)
		}
	}
	t.addParents()
	c := &cpioWriter{w: w}
	for _, n := range t.sortedNames() {
		if err := c.writeEntry(n, t[n]); err != nil {
			return fmt.Errorf("initrd: %s: %w", n, err)
		}
	}
	return c.writeTrailer()
}

// addParents adds missing parent directories.
func (t tree) addParents() {
	for n := range t {
		for d := path.Dir(n); d != "."; d = path.Dir(d) {
			if _, ok := t[d]; !ok {
				t.addDirs(d)
			}
		}
	}
}

func (t tree) sortedNames() []string { return slices.Sorted(maps.Keys(t)) }

type cpioWriter struct {
	w   io.Writer
	n   int64 // bytes written
	ino uint32
}

func (c *cpioWriter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.n += int64(n)
	return n, err
}

func (c *cpioWriter) writeEntry(name string, e entry) error {
	size := int64(len(e.body))
	var src *os.File
	if e.source != "" {
		var err error
		if src, err = os.Open(e.source); err != nil {
			return err
		}
		defer src.Close()
		st, err := src.Stat()
		if err != nil {
			return err
		}
		size = st.Size()
	}
	if size >= 1<<32 {
		return fmt.Errorf("%d bytes exceeds the file size limit of cpio", size)
	}
	c.ino++
	if err := c.writeHeader(name, e, uint32(size)); err != nil {
		return err
	}
	if src == nil {
		if _, err := c.Write(e.body); err != nil {
			return err
		}
		return c.pad(4)
	}
	n, err := io.Copy(c, src)
	if err != nil {
		return fmt.Errorf("read %d of %d bytes: %w", n, size, err)
	}
	if n != size {
		return fmt.Errorf("read %d of %d bytes", n, size)
	}
	return c.pad(4)
}

func (c *cpioWriter) writeHeader(name string, e entry, size uint32) error {
	links := uint32(1)
	if e.mode&modeTypeMask == modeDir {
		links = 2
	}
	// After the magic number, the fields are:
	// ino mode uid gid nlink mtime filesize devmajor devminor rdevmajor rdevminor namesize check
	_, err := fmt.Fprintf(c, "070701%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%s\x00",
		c.ino, e.mode, 0, 0, links, 0, size, 0, 0, e.major, e.minor, len(name)+1, 0, name)
	if err != nil {
		return err
	}
	return c.pad(4)
}

// pad writes zeros until the archive's length is a multiple of alignment.
func (c *cpioWriter) pad(alignment int64) error {
	_, err := c.Write(make([]byte, (alignment-c.n%alignment)%alignment))
	return err
}

func (c *cpioWriter) writeTrailer() error {
	c.ino = 0
	if err := c.writeHeader("TRAILER!!!", entry{}, 0); err != nil {
		return err
	}
	return c.pad(512)
}
