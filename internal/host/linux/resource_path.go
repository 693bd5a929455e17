package linux

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sys/atomicfile"
)

// pathDriver manages file and directory resources.
type pathDriver struct {
	originals     string
	users, groups accounts
	buffer        []byte
	pending       pendingSyncs
}

func newPathDriver(originals string) (*pathDriver, error) {
	p := &pathDriver{originals: originals, buffer: make([]byte, 64<<10), pending: pendingSyncs{}}
	return p, p.reloadAccounts()
}

// reloadAccounts rereads the machine's users and groups, since a package may have added
// some.
func (p *pathDriver) reloadAccounts() (err error) {
	if p.users, err = readAccounts("/etc/passwd"); err == nil {
		p.groups, err = readAccounts("/etc/group")
	}
	return err
}

var fileTypes = map[uint32]string{unix.S_IFREG: "file", unix.S_IFDIR: "directory", unix.S_IFLNK: "symlink"}

// read returns the type, owner and mode of a path and, for a regular file, the hash of
// its content. The hash is never cached.
func (p *pathDriver) read(file string) (resource.State, error) {
	dir, name, err := openParent(file)
	if isNotExist(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer unix.Close(dir)
	var st unix.Stat_t
	if err := unix.Fstatat(dir, name, &st, unix.AT_SYMLINK_NOFOLLOW); isNotExist(err) {
		return nil, nil
	} else if err != nil {
		return nil, wrapErrno("stat", file, err)
	}
	s := p.stateFromStat(&st)
	if s[resource.FieldType] == "file" {
		if s[resource.FieldContent], err = p.hashFile(dir, name, st.Size); err != nil {
			return nil, wrapErrno("read", file, err)
		}
	}
	return s, nil
}

// isNotExist reports whether err means that the path does not exist, including a path
// that runs through a file.
func isNotExist(err error) bool { return errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENOTDIR) }

func (p *pathDriver) stateFromStat(st *unix.Stat_t) resource.State {
	kind := fileTypes[st.Mode&unix.S_IFMT]
	if kind == "" {
		kind = "other"
	}
	return resource.State{
		resource.FieldType: kind, resource.FieldMode: resource.FormatMode(st.Mode),
		resource.FieldOwner: p.users.lookupName(st.Uid), resource.FieldOwnerID: strconv.Itoa(int(st.Uid)),
		resource.FieldGroup: p.groups.lookupName(st.Gid), resource.FieldGroupID: strconv.Itoa(int(st.Gid)),
	}
}

// hashFile hashes a regular file. It does not block on a FIFO or device that has
// replaced the file, and it stops reading once it has reached exactly size bytes.
func (p *pathDriver) hashFile(dir int, name string, size int64) (string, error) {
	fd, err := unix.Openat(dir, name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC|unix.O_NOCTTY, 0)
	if err != nil {
		return "", err
	}
	defer unix.Close(fd)
	sum := sha256.New()
	for {
		n, err := unix.Read(fd, p.buffer)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return "", err
		}
		sum.Write(p.buffer[:n])
		if size -= int64(n); n == 0 || size == 0 {
			return resource.FormatHash([sha256.Size]byte(sum.Sum(p.buffer[:0]))), nil
		}
	}
}

// permissions holds the mode, owner and group of a declared path.
type permissions struct {
	mode     uint32
	uid, gid int
}

func (p *pathDriver) resolvePermissions(mode, usual, owner, group string) (a permissions, err error) {
	if mode == "" {
		mode = usual
	}
	if a.mode, err = resource.ParseMode(mode); err != nil {
		return a, err
	}
	if a.uid, err = p.users.lookupID(owner); err != nil {
		return a, err
	}
	if a.gid, err = p.groups.lookupID(group); err != nil {
		return a, fmt.Errorf("group: %w", err)
	}
	return a, nil
}

// tempName returns the name under which a file is prepared next to its destination. The
// name is deterministic, so that leftovers of a crash can be found and removed.
func tempName(name string) string {
	if len(name) > 200 {
		sum := sha256.Sum256([]byte(name))
		name = hex.EncodeToString(sum[:8])
	}
	return "." + name + ".muster-new"
}

// putFile writes a file atomically. When it replaces a file, it keeps that file's
// extended attributes.
func (p *pathDriver) putFile(f *resource.File, text string, current resource.State) error {
	a, err := p.resolvePermissions(f.Mode, f.DefaultMode(), f.Owner, f.Group)
	if err != nil {
		return err
	}
	if current != nil && current[resource.FieldType] != "file" {
		return fmt.Errorf("refusing to replace the %s at %s with a file", current[resource.FieldType], f.Path)
	}
	dir, name, err := openParent(f.Path)
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	if current != nil && current[resource.FieldContent] == resource.Hash(text) {
		p.pending.addMetadata(f.Path)
		return wrapErrno("change", f.Path, setAccess(dir, name, unix.O_RDONLY, a))
	}
	return p.writeAtomically(dir, name, f.Path, current != nil, a, func(fd int) error { return writeAll(fd, text) })
}

// writeAtomically writes a temporary file and renames it into place. Unless replace is
// set, it leaves a file that has appeared in the meantime.
func (p *pathDriver) writeAtomically(dir int, name, full string, replace bool, a permissions, write func(fd int) error) (err error) {
	temp := tempName(name)
	if err := unix.Unlinkat(dir, temp, 0); err != nil && !errors.Is(err, unix.ENOENT) {
		return wrapErrno("remove", path.Join(path.Dir(full), temp), err)
	}
	fd, err := unix.Openat(dir, temp, unix.O_WRONLY|unix.O_CREAT|unix.O_EXCL|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return wrapErrno("create", full, explainWrite(dir, name, err))
	}
	defer func() {
		if err != nil {
			_ = unix.Unlinkat(dir, temp, 0)
		}
	}()
	err = write(fd)
	if err == nil && replace {
		err = copyLabels(dir, name, fd)
	}
	if err == nil {
		err = unix.Fchown(fd, a.uid, a.gid)
	}
	if err == nil {
		err = unix.Fchmod(fd, a.mode)
	}
	if err == nil {
		err = unix.Fdatasync(fd)
	}
	if e := unix.Close(fd); err == nil {
		err = e
	}
	if err == nil {
		flags := uint(unix.RENAME_NOREPLACE)
		if replace {
			flags = 0
		}
		p.pending.addName(full)
		err = renameInDir(dir, temp, name, flags)
	}
	return wrapErrno("write", full, explainWrite(dir, name, err))
}

// renameInDir renames a file within a directory. On file systems without
// RENAME_NOREPLACE it checks for the target first.
func renameInDir(dir int, from, to string, flags uint) error {
	err := unix.Renameat2(dir, from, dir, to, flags)
	if flags != 0 && (errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOSYS)) {
		var st unix.Stat_t
		if err := unix.Fstatat(dir, to, &st, unix.AT_SYMLINK_NOFOLLOW); err == nil {
			return unix.EEXIST
		}
		err = unix.Renameat(dir, from, dir, to)
	}
	return err
}

// explainWrite adds the likely cause to an "operation not permitted" error.
func explainWrite(dir int, name string, err error) error {
	if !errors.Is(err, unix.EPERM) {
		return err
	}
	for what, at := range map[string]string{"the file": name, "its directory": "."} {
		var st unix.Statx_t
		if unix.Statx(dir, at, unix.AT_SYMLINK_NOFOLLOW, 0, &st) == nil && st.Attributes&(unix.STATX_ATTR_IMMUTABLE|unix.STATX_ATTR_APPEND) != 0 {
			return fmt.Errorf("%s is marked immutable or append-only (check with lsattr, clear with chattr -i -a): %w", what, err)
		}
	}
	return err
}

func writeAll(fd int, text string) error {
	for b := []byte(text); len(b) > 0; {
		n, err := unix.Write(fd, b)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return err
		}
		b = b[n:]
	}
	return nil
}

// notCopied lists the extended attributes that describe a file's content and so must
// not carry over to new content.
var notCopied = []string{"security.capability", "security.ima", "security.evm"}

// copyLabels copies extended attributes, such as the SELinux label and ACL, from a file
// to its replacement.
func copyLabels(dir int, name string, to int) error {
	from, err := unix.Openat(dir, name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(from)
	list := make([]byte, 64<<10)
	n, err := unix.Flistxattr(from, list)
	if errors.Is(err, unix.ENOTSUP) {
		return nil
	}
	if err != nil {
		return err
	}
	value := make([]byte, 64<<10)
	for attr := range strings.SplitSeq(strings.TrimSuffix(string(list[:n]), "\x00"), "\x00") {
		if attr == "" || slices.Contains(notCopied, attr) {
			continue
		}
		n, err := unix.Fgetxattr(from, attr, value)
		if err == nil {
			err = unix.Fsetxattr(to, attr, value[:n], 0)
		}
		if err != nil && !errors.Is(err, unix.ENOTSUP) && !errors.Is(err, unix.ENODATA) {
			return fmt.Errorf("copying attribute %s: %w", attr, err)
		}
	}
	return nil
}

// setAccess changes the owner and mode of an existing path without following symbolic
// links.
func setAccess(dir int, name string, flags int, a permissions) error {
	fd, err := unix.Openat(dir, name, flags|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := unix.Fchown(fd, a.uid, a.gid); err != nil {
		return explainWrite(dir, name, err)
	}
	return explainWrite(dir, name, unix.Fchmod(fd, a.mode))
}

// putDirectory creates a directory atomically with its owner and mode, or updates those
// of an existing one.
func (p *pathDriver) putDirectory(d *resource.Directory, current resource.State) error {
	a, err := p.resolvePermissions(d.Mode, "0755", d.Owner, d.Group)
	if err != nil {
		return err
	}
	if current != nil && current[resource.FieldType] != "directory" {
		return fmt.Errorf("refusing to replace the %s at %s with a directory", current[resource.FieldType], d.Path)
	}
	dir, name, err := openParent(d.Path)
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	if current != nil {
		p.pending.addMetadata(d.Path)
		return wrapErrno("change", d.Path, setAccess(dir, name, unix.O_RDONLY|unix.O_DIRECTORY, a))
	}
	temp := tempName(name)
	if err := unix.Unlinkat(dir, temp, unix.AT_REMOVEDIR); err != nil && !errors.Is(err, unix.ENOENT) {
		return wrapErrno("remove", path.Join(path.Dir(d.Path), temp), err)
	}
	if err := unix.Mkdirat(dir, temp, 0o700); err != nil {
		return wrapErrno("create", d.Path, explainWrite(dir, name, err))
	}
	if err = setAccess(dir, temp, unix.O_RDONLY|unix.O_DIRECTORY, a); err == nil {
		p.pending.addName(d.Path)
		err = renameInDir(dir, temp, name, unix.RENAME_NOREPLACE)
	}
	if err != nil {
		_ = unix.Unlinkat(dir, temp, unix.AT_REMOVEDIR)
	}
	return wrapErrno("create", d.Path, err)
}

// remove deletes a path that the agent created, and any temporary file that a crash
// left next to it.
func (p *pathDriver) remove(ref resource.Ref) error {
	full := ref.Key()
	dir, name, err := openParent(full)
	if isNotExist(err) {
		return nil
	}
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	flags := 0
	if ref.Kind() == resource.KindDirectory {
		flags = unix.AT_REMOVEDIR
	}
	_ = unix.Unlinkat(dir, tempName(name), flags)
	p.pending.addName(full)
	err = unix.Unlinkat(dir, name, flags)
	switch {
	case isNotExist(err):
		return nil
	case errors.Is(err, unix.ENOTEMPTY), errors.Is(err, unix.EEXIST):
		return fmt.Errorf("%s: %w", full, agent.ErrNotEmpty)
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%s is a mount point, or in use: %w", full, err)
	}
	return wrapErrno("remove", full, explainWrite(dir, name, err))
}

func originalName(ref resource.Ref) string {
	sum := sha256.Sum256([]byte(ref))
	return hex.EncodeToString(sum[:12])
}

// backup copies a file before the agent adopts it. The file's owner and mode are stored
// in the ledger of owned resources.
func (p *pathDriver) backup(ref resource.Ref) (string, error) {
	if ref.Kind() != resource.KindFile {
		return "", nil // a directory needs no copy: its owner and mode are in the ledger entry
	}
	dir, name, err := openParent(ref.Key())
	if err != nil {
		return "", err
	}
	defer unix.Close(dir)
	fd, err := unix.Openat(dir, name, unix.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return "", wrapErrno("keep", ref.Key(), err)
	}
	from := os.NewFile(uintptr(fd), ref.Key())
	defer from.Close()
	// The file may since have been replaced by an endless device or a FIFO.
	if current, err := from.Stat(); err != nil || !current.Mode().IsRegular() {
		return "", wrapErrno("keep", ref.Key(), cmp.Or(err, fs.ErrInvalid))
	}
	if err := os.MkdirAll(p.originals, 0o700); err != nil {
		return "", err
	}
	to := path.Join(p.originals, originalName(ref))
	f, err := os.OpenFile(path.Join(p.originals, "."+path.Base(to)), os.O_WRONLY|os.O_CREATE|os.O_TRUNC|unix.O_NOFOLLOW, 0o600)
	if err != nil {
		return "", err
	}
	_, err = io.Copy(f, from)
	for _, then := range []func() error{f.Sync, f.Close} {
		if e := then(); err == nil {
			err = e
		}
	}
	if err == nil {
		err = os.Rename(f.Name(), to)
	}
	if err != nil {
		_ = os.Remove(f.Name())
		return "", err
	}
	return to, atomicfile.SyncDir(p.originals)
}

// restore returns an adopted path to its original state.
func (p *pathDriver) restore(o resource.Owned) error {
	mode, err := resource.ParseMode(o.Found[resource.FieldMode])
	if err != nil {
		return fmt.Errorf("the agent's ledger does not record the original mode: %w", err)
	}
	a := permissions{mode: mode}
	for _, n := range []struct {
		to    *int
		field string
	}{{&a.uid, resource.FieldOwnerID}, {&a.gid, resource.FieldGroupID}} {
		if *n.to, err = strconv.Atoi(o.Found[n.field]); err != nil {
			return fmt.Errorf("the agent's ledger does not record the original owner: %w", err)
		}
	}
	dir, name, err := openParent(o.Ref.Key())
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	if o.Ref.Kind() == resource.KindDirectory {
		p.pending.addMetadata(o.Ref.Key())
		return wrapErrno("restore", o.Ref.Key(), setAccess(dir, name, unix.O_RDONLY|unix.O_DIRECTORY, a))
	}
	from, err := os.Open(o.Original)
	if err != nil {
		return fmt.Errorf("cannot open the backup of the original: %w", err)
	}
	defer from.Close()
	var st unix.Stat_t
	exists := unix.Fstatat(dir, name, &st, unix.AT_SYMLINK_NOFOLLOW) == nil
	if exists && st.Mode&unix.S_IFMT != unix.S_IFREG {
		return fmt.Errorf("refusing to replace the %s at %s with the original file", p.stateFromStat(&st)[resource.FieldType], o.Ref.Key())
	}
	return p.writeAtomically(dir, name, o.Ref.Key(), exists, a, func(fd int) error {
		for {
			n, err := from.Read(p.buffer)
			if n > 0 {
				if err := writeAll(fd, string(p.buffer[:n])); err != nil {
					return err
				}
			}
			if err == io.EOF {
				return nil
			}
			if err != nil {
				return err
			}
		}
	})
}
