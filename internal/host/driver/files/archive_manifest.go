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
	// Inode is the inode number of the directory into which the archive was unpacked. It shows whether
	// an upgrade has moved that directory to its declared path.
	Inode uint64 `json:"inode"`
	// Born is the directory's creation time in Unix nanoseconds, which tells it from a later directory
	// with the same inode. It is set only for a directory that stays after its archive is removed.
	Born int64 `json:"born,omitempty"`
}

type manifestEntry struct {
	Name string `json:"name"`
	Mode uint32 `json:"mode"`
	UID  uint32 `json:"uid"`
	GID  uint32 `json:"gid"`
	Size int64  `json:"size,omitempty"`
	// Content is the hash of a file or the target of a link. The file is read and compared with it
	// only if its mtime or ctime has changed. That is safe, because a file's owner cannot forge the ctime.
	Content  string `json:"content,omitempty"`
	Modified int64  `json:"mtime,omitempty"`
	Changed  int64  `json:"ctime,omitempty"`
}

func (e manifestEntry) isDir() bool { return e.Mode&unix.S_IFMT == unix.S_IFDIR }

// hasSameMetadata reports whether two entries have the same type, mode, owner, group and size.
func (e manifestEntry) hasSameMetadata(other manifestEntry) bool {
	sameOwner := e.UID == other.UID && e.GID == other.GID
	return sameOwner && e.Mode == other.Mode && e.Size == other.Size
}

// openManifest opens a manifest and reads its header. It returns nil if the file does not exist.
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

// each calls do for each entry that has not been read yet. It stops when do returns false.
func (m *manifest) each(do func(manifestEntry) bool) error {
	for {
		var e manifestEntry
		err := m.in.Decode(&e)
		if err == io.EOF {
			return nil
		}
		if err != nil {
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

// entryContent returns the hash of the first e.Size bytes of a file, the target of a symbolic link,
// or "" for a directory.
func (p *Driver) entryContent(root *os.Root, e manifestEntry) (string, error) {
	switch e.Mode & unix.S_IFMT {
	case unix.S_IFDIR:
		return "", nil
	case unix.S_IFLNK:
		target, err := root.Readlink(e.Name)
		return printableName(target), err
	}
	// The flags make the open harmless if the file has been replaced by a FIFO or a terminal.
	f, err := root.OpenFile(e.Name, os.O_RDONLY|unix.O_NONBLOCK|unix.O_NOCTTY, 0)
	if err != nil {
		return "", err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return "", err
	}
	if !info.Mode().IsRegular() {
		return "", fs.ErrInvalid
	}
	return p.hash(f, e.Size)
}

// writeManifest writes the header h and an entry for each newly unpacked file in root. rootPerm
// holds the owner and mode that the directory root itself will get.
func (p *Driver) writeManifest(to io.Writer, root *os.Root, h manifestHeader, rootPerm safepath.Permissions) error {
	buffered := bufio.NewWriter(to)
	out := json.NewEncoder(buffered)
	if err := out.Encode(h); err != nil {
		return err
	}
	// The top directory does not have its final owner and mode yet, so its entry is built from rootPerm.
	top := manifestEntry{Name: ".", Mode: unix.S_IFDIR | rootPerm.Mode, UID: uint32(rootPerm.UID), GID: uint32(rootPerm.GID)}
	if err := out.Encode(top); err != nil {
		return err
	}
	err := walkBelow(root, func(name string, _ fs.DirEntry) error {
		e, err := statEntry(root, name)
		if err != nil {
			return err
		}
		if e.Content, err = p.entryContent(root, e); err != nil {
			return err
		}
		return out.Encode(e)
	})
	if err != nil {
		return err
	}
	return buffered.Flush()
}

// walkBelow calls do for everything in root, parents first.
func walkBelow(root *os.Root, do func(name string, d fs.DirEntry) error) error {
	return fs.WalkDir(root.FS(), ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if name == "." {
			return nil
		}
		return do(name, d)
	})
}

// firstChange describes the first unpacked file in root that differs from the manifest m, or returns
// "". It skips a file that is also declared as a resource of its own. rootPath is the path of root.
func (p *Driver) firstChange(rootPath string, root *os.Root, m *manifest) (change string, err error) {
	err = m.each(func(want manifestEntry) bool {
		if p.declared[rootPath+"/"+want.Name] != nil {
			return true
		}
		found, err := statEntry(root, want.Name)
		same := err == nil && found.hasSameMetadata(want)
		if same && (found.Modified != want.Modified || found.Changed != want.Changed) {
			content, err := p.entryContent(root, found)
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
// root itself. It leaves out what is on the given mounts, which come from mountsIn: a file there only
// has the name of an unpacked one.
func removeListed(root *os.Root, m *manifest, mounts []string) error {
	var dirs []string
	var failure error
	err := m.each(func(e manifestEntry) bool {
		if isOnMount(e.Name, mounts) {
			return true
		}
		found, err := statEntry(root, e.Name)
		switch {
		case err != nil:
			// The file is gone.
		case e.Name == "." || found.isDir() != e.isDir():
			// Keep root, and whatever someone has put in the place of an unpacked file or directory.
		case e.isDir():
			dirs = append(dirs, e.Name)
		default:
			failure = root.Remove(e.Name)
		}
		return failure == nil
	})
	for _, dir := range slices.Backward(dirs) {
		_ = root.Remove(dir) // this fails for a directory that holds other files, which must stay
	}
	return cmp.Or(err, failure)
}
