package files

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/safepath"
)

// A manifest lists what the agent unpacked from an archive. It is a file in the state
// directory, with a manifestHeader and then a manifestEntry on each line, parents first.
// It is always streamed, because an archive can have many files.
type manifest struct {
	manifestHeader
	file *os.File
	in   *json.Decoder
}

type manifestHeader struct {
	Hash  string `json:"hash"`
	Strip int    `json:"strip_components"`
	Inode uint64 `json:"inode"` // of the directory; shows whether an upgrade took effect
	// Born is the directory's creation time, since inodes are reused. It is set only in the
	// empty manifest of a directory that outlived its archive.
	Born int64 `json:"born,omitempty"`
}

type manifestEntry struct {
	Name string `json:"name"`
	Mode uint32 `json:"mode"`
	UID  uint32 `json:"uid"`
	GID  uint32 `json:"gid"`
	Size int64  `json:"size,omitempty"`
	// Content is the hash of a file or the target of a link. It is compared only if the
	// times differ. The owner of a file cannot forge its change time.
	Content  string `json:"content,omitempty"`
	Modified int64  `json:"mtime,omitempty"`
	Changed  int64  `json:"ctime,omitempty"`
}

func (e manifestEntry) isDir() bool { return e.Mode&unix.S_IFMT == unix.S_IFDIR }

// openManifest returns nil if the file does not exist.
func openManifest(file string) (*manifest, error) {
	f, err := os.Open(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	m := &manifest{file: f, in: json.NewDecoder(f)}
	if err := m.in.Decode(&m.manifestHeader); err != nil {
		f.Close()
		return nil, fmt.Errorf("cannot read the list of unpacked files, %s: %w", file, err)
	}
	return m, nil
}

func (m *manifest) close() {
	if m != nil {
		m.file.Close()
	}
}

// each calls do for the remaining entries, until it returns false.
func (m *manifest) each(do func(manifestEntry) bool) error {
	for {
		var e manifestEntry
		if err := m.in.Decode(&e); err == io.EOF {
			return nil
		} else if err != nil {
			return fmt.Errorf("cannot read the list of unpacked files, %s: %w", m.file.Name(), err)
		}
		if !do(e) {
			return nil
		}
	}
}

// statEntry describes a path in root, without its content.
func statEntry(root *os.Root, name string) (manifestEntry, error) {
	info, err := root.Lstat(name)
	if err != nil {
		return manifestEntry{}, err
	}
	st := info.Sys().(*syscall.Stat_t)
	e := manifestEntry{Name: name, Mode: st.Mode, UID: st.Uid, GID: st.Gid}
	if !e.isDir() {
		e.Size, e.Modified, e.Changed = st.Size, st.Mtim.Nano(), st.Ctim.Nano()
	}
	return e, nil
}

// entryContent returns the Content of e, and reads at most e.Size bytes.
func (p *Driver) entryContent(root *os.Root, e manifestEntry) (string, error) {
	switch e.Mode & unix.S_IFMT {
	case unix.S_IFDIR:
		return "", nil
	case unix.S_IFLNK:
		target, err := root.Readlink(e.Name)
		return printableName(target), err
	}
	f, err := root.OpenFile(e.Name, os.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY, 0)
	if err != nil {
		return "", err
	}
	defer f.Close()
	if info, err := f.Stat(); err != nil || !info.Mode().IsRegular() {
		return "", cmp.Or(err, fs.ErrInvalid)
	}
	return p.hash(f, e.Size)
}

// writeManifest lists the freshly unpacked files in root, which belong to a.
func (p *Driver) writeManifest(to io.Writer, root *os.Root, h manifestHeader, a safepath.Permissions) error {
	buffered := bufio.NewWriter(to)
	out := json.NewEncoder(buffered)
	// The root itself stays private until the list is complete.
	if err := cmp.Or(out.Encode(h), out.Encode(manifestEntry{Name: ".", Mode: unix.S_IFDIR | a.Mode, UID: uint32(a.UID), GID: uint32(a.GID)})); err != nil {
		return err
	}
	err := walkBelow(root, func(name string, _ fs.DirEntry) error {
		e, err := statEntry(root, name)
		if err == nil {
			e.Content, err = p.entryContent(root, e)
		}
		return cmp.Or(err, out.Encode(e))
	})
	return cmp.Or(err, buffered.Flush())
}

// walkBelow calls do for everything in root, parents first.
func walkBelow(root *os.Root, do func(name string, d fs.DirEntry) error) error {
	return fs.WalkDir(root.FS(), ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		return do(name, d)
	})
}

// firstChange describes the first unpacked file that is no longer as listed, or returns "".
// A file that is declared by itself belongs to that resource.
func (p *Driver) firstChange(full string, root *os.Root, m *manifest) (change string, err error) {
	err = m.each(func(want manifestEntry) bool {
		if p.declared[full+"/"+want.Name] != nil {
			return true
		}
		is, err := statEntry(root, want.Name)
		same := err == nil && is.Mode == want.Mode && is.UID == want.UID && is.GID == want.GID && is.Size == want.Size
		if same && (is.Modified != want.Modified || is.Changed != want.Changed) {
			content, err := p.entryContent(root, is)
			same = err == nil && content == want.Content
		}
		if safepath.IsNotExist(err) {
			change = printableName(want.Name) + " missing"
		} else if !same {
			change = printableName(want.Name) + " changed"
		}
		return same
	})
	return change, err
}

// removeListed deletes the files in m, and the directories that become empty, except
// root itself.
func removeListed(root *os.Root, m *manifest) error {
	var dirs []string
	var failure error
	err := m.each(func(e manifestEntry) bool {
		switch is, err := statEntry(root, e.Name); {
		case err != nil || e.Name == "." || is.isDir() != e.isDir(): // gone, or not the agent's
		case e.isDir():
			dirs = append(dirs, e.Name)
		default:
			failure = root.Remove(e.Name)
		}
		return failure == nil
	})
	for _, dir := range slices.Backward(dirs) {
		_ = root.Remove(dir) // stays if it holds other files
	}
	return cmp.Or(err, failure)
}
