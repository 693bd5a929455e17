package storage

import (
	"bufio"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	unitname "github.com/coreos/go-systemd/v22/unit"
	"golang.org/x/sys/unix"

	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/sys/atomicfile"
)

// checkPersistent returns an error if the agent's state would not be stored durably after moving from the source
// file system, whose disk is being removed, to the destination. Both arguments are file descriptors of mounts.
func checkPersistent(destination, source int) error {
	var s unix.Statfs_t
	var to, from unix.Stat_t
	if err := errors.Join(unix.Fstatfs(destination, &s), unix.Fstat(destination, &to), unix.Fstat(source, &from)); err != nil {
		return err
	}
	switch {
	case s.Type == unix.TMPFS_MAGIC || s.Type == unix.RAMFS_MAGIC:
		return errors.New("it is in memory")
	case s.Flags&unix.ST_RDONLY != 0:
		return errors.New("it is read-only")
	case to.Dev == from.Dev:
		return errors.New("it is on the same disk")
	}
	return nil
}

// inFstab returns the line for a mount point in an fstab(5) file, or "".
func inFstab(table, at string) (string, error) {
	f, err := os.Open(table)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		fields := strings.Fields(lines.Text())
		isEntry := len(fields) > 1 && !strings.HasPrefix(fields[0], "#")
		if isEntry && filepath.Clean(fields[1]) == hardware.EscapeMount(at) {
			return strings.Join(fields, " "), nil
		}
	}
	return "", lines.Err()
}

// unitDirs lists systemd's persistent unit directories (systemd.unit(5)).
var unitDirs = []string{"/etc/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"}

// mountUnit returns the mount unit file (systemd.mount(5)) for a mount point, or "".
// Disabled units count too, because any unit that needs a path below the mount point
// starts them.
func mountUnit(dirs []string, at string) string {
	name := unitname.UnitNamePathEscape(at) + ".mount"
	for _, dir := range dirs {
		file := filepath.Join(dir, name)
		info, err := os.Stat(file)
		if err != nil {
			continue
		}
		if info.Size() == 0 {
			return "" // an empty file, or a link to /dev/null, masks the unit
		}
		return file
	}
	return ""
}

// syncFilesystem flushes the file system that contains dir.
func syncFilesystem(dir string) error {
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer f.Close()
	return safepath.WrapErrno("sync", dir, unix.Syncfs(int(f.Fd())))
}

// emptyDir durably removes everything in dir except the markers that track a move of
// the agent's state.
func emptyDir(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, f := range entries {
		if isMark(f.Name()) {
			continue
		}
		if err := os.RemoveAll(filepath.Join(dir, f.Name())); err != nil {
			return err
		}
	}
	return syncFilesystem(dir)
}

func isMark(name string) bool { return name == copyMark || name == movedMark }

func hasMark(dir, mark string) bool {
	_, err := os.Lstat(filepath.Join(dir, mark))
	return err == nil
}

func dropMark(dir, mark string) error {
	if err := os.Remove(filepath.Join(dir, mark)); err != nil {
		return err
	}
	return atomicfile.SyncDir(dir)
}

// copyTree copies files, directories and links with their owners and modes.
func copyTree(from, to string) error {
	return filepath.WalkDir(from, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(from, path)
		if err != nil {
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		out := filepath.Join(to, rel)
		mode := info.Mode()
		switch {
		case isMark(rel):
			return nil // the marker of an earlier move must not be copied
		case mode.IsDir() && rel != ".":
			err = os.Mkdir(out, 0o700)
		case mode.IsRegular():
			err = copyFile(path, out)
		case mode&fs.ModeSymlink != 0:
			var target string
			if target, err = os.Readlink(path); err == nil {
				err = os.Symlink(target, out)
			}
		case !mode.IsDir():
			return nil // skip special files, such as the socket that a stopped agent has left
		}
		if err != nil {
			return err
		}
		var st unix.Stat_t
		if err := unix.Lstat(path, &st); err != nil {
			return safepath.WrapErrno("stat", path, err)
		}
		if err := os.Lchown(out, int(st.Uid), int(st.Gid)); err != nil {
			return err
		}
		if mode&fs.ModeSymlink != 0 {
			return nil // chmod would follow the link
		}
		return os.Chmod(out, mode.Perm())
	})
}

func copyFile(from, to string) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Close())
}
