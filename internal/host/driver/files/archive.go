package files

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/download"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/state"
	"muster.internal/internal/sys/atomicfile"
)

// An archiveDir is the place where an archive is unpacked. An upgrade goes through these
// steps, and finish completes or undoes it from any point:
//
//  1. Unpack into temp, and write the manifest next.
//  2. Exchange temp and name. From here on, next describes name.
//  3. Rename temp to old, or to original if the agent did not unpack it.
//  4. Delete the files of the manifest current from old, and move the rest into name.
//  5. Rename next to current.
type archiveDir struct {
	p                         *Driver
	full                      string
	parent                    int
	name, temp, old, original string // in parent
	current, next             string // manifests
}

func (p *Driver) openArchiveDir(full string, open func(string) (int, string, error)) (*archiveDir, error) {
	parent, name, err := open(full)
	if err != nil {
		return nil, err
	}
	current := p.manifestFile(full)
	return &archiveDir{p, full, parent, name, tempName(name), siblingName(name, "old"), siblingName(name, "original"), current, current + ".next"}, nil
}

func (p *Driver) manifestFile(full string) string {
	return path.Join(path.Dir(p.originals), "archives", state.OriginalName(resource.NewRef(resource.KindArchive, full)))
}

// dropStaleManifest makes a directory that is about to be adopted count as someone
// else's, unless it is exactly what the agent once unpacked there.
func (p *Driver) dropStaleManifest(full string) error {
	if s, err := p.ReadArchive(full); err != nil || s[resource.FieldFiles] == resource.FilesIntact {
		return err
	}
	return atomicfile.RemoveIfExists(p.manifestFile(full))
}

func (d *archiveDir) close() { unix.Close(d.parent) }

// inode returns the inode of a directory in the parent, or 0 if there is none.
func (d *archiveDir) inode(name string) uint64 {
	var st unix.Stat_t
	if unix.Fstatat(d.parent, name, &st, unix.AT_SYMLINK_NOFOLLOW) != nil || st.Mode&unix.S_IFMT != unix.S_IFDIR {
		return 0
	}
	return st.Ino
}

func openDirectory(parent int, name string) (*os.File, error) {
	fd, err := unix.Openat(parent, name, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, &os.PathError{Op: "open", Path: name, Err: err}
	}
	return os.NewFile(uintptr(fd), name), nil
}

// inRoot calls do with a directory in the parent, which must not be a link.
func (d *archiveDir) inRoot(name string, do func(*os.Root) error) error {
	dir, err := openDirectory(d.parent, name)
	if err != nil {
		return err
	}
	defer dir.Close()
	root, err := os.OpenRoot(fmt.Sprint("/proc/self/fd/", dir.Fd())) // the only way from a descriptor to a Root
	if err != nil {
		return err
	}
	defer root.Close()
	return do(root)
}

// openNext returns the manifest next if the exchange has happened, and otherwise nil.
func (d *archiveDir) openNext() (*manifest, error) {
	m, err := openManifest(d.next)
	if m != nil && m.Inode != d.inode(d.name) {
		m.close()
		return nil, nil
	}
	return m, err
}

// vacatedHeader returns the whole manifest of a directory that stays after its archive is
// removed. It lets an archive return there, as when a declaration is reverted.
func (d *archiveDir) vacatedHeader() manifestHeader {
	var st unix.Statx_t
	_ = unix.Statx(d.parent, d.name, unix.AT_SYMLINK_NOFOLLOW, unix.STATX_BTIME, &st) // not every file system has the time
	return manifestHeader{Inode: d.inode(d.name), Born: time.Unix(st.Btime.Sec, int64(st.Btime.Nsec)).UnixNano()}
}

// ReadArchive returns the state of a path, which has the type "archive" if the agent
// unpacked it. It costs one lstat for each unpacked file.
func (p *Driver) ReadArchive(full string) (resource.State, error) {
	s, err := p.Read(full)
	if s[resource.FieldType] != string(resource.KindDirectory) {
		return s, err
	}
	d, err := p.openArchiveDir(full, safepath.OpenParent)
	if err != nil {
		return nil, err
	}
	defer d.close()
	m, err := d.openNext()
	change := ""
	if m != nil && d.inode(d.temp)|d.inode(d.old) != 0 {
		change = "upgrade not finished"
	}
	if m == nil && err == nil {
		m, err = openManifest(d.current)
	}
	if m == nil {
		return s, err
	}
	defer m.close()
	if m.Hash == "" && m.manifestHeader == d.vacatedHeader() {
		return nil, nil
	} else if m.Hash == "" {
		return s, nil
	}
	if change == "" {
		err = d.inRoot(d.name, func(root *os.Root) (err error) {
			change, err = p.firstChange(full, root, m)
			return err
		})
	}
	s[resource.FieldType], s[resource.FieldContent] = string(resource.KindArchive), m.Hash
	s[resource.FieldStripComponents], s[resource.FieldFiles] = strconv.Itoa(m.Strip), cmp.Or(change, resource.FilesIntact)
	return s, err
}

// PutArchive downloads an archive and puts its contents in place atomically. If adopt is
// set, it moves an existing directory aside.
func (p *Driver) PutArchive(a *resource.Archive, adopt bool, current resource.State) error {
	access, err := p.resolvePermissions("", "0755", a.Owner, a.Group)
	if err != nil {
		return err
	}
	if err := checkReplaceable(resource.KindArchive, a.Path, adopt, current); err != nil {
		return err
	}
	d, err := p.openArchiveDir(a.Path, p.openParentToWrite)
	if err != nil {
		return err
	}
	defer d.close()
	if err := d.finish(); err != nil {
		return err
	}
	want, _ := (&resource.Resource{Archive: a}).DesiredState(nil) // only templates can fail
	now, err := p.ReadArchive(a.Path)
	if err != nil || current != nil && now.Satisfies(want) {
		return err
	}
	vacated := now == nil && d.inode(d.name) != 0
	if current[resource.FieldType] == string(resource.KindDirectory) && d.inode(d.original) != 0 {
		return fmt.Errorf("cannot move the existing directory aside, because %s is in the way; remove one of them", d.sibling(d.original))
	}
	if err = d.prepare(a, access); err == nil {
		err = safepath.WrapErrno("replace", a.Path, d.exchange(current != nil || vacated))
	}
	return cmp.Or(err, d.finish())
}

func (d *archiveDir) sibling(name string) string { return path.Join(path.Dir(d.full), name) }

// prepare unpacks an archive into temp and writes the manifest next.
func (d *archiveDir) prepare(a *resource.Archive, access safepath.Permissions) error {
	// The download has no name, so a crash leaves nothing, and is on the destination's disk.
	fd, err := unix.Openat(d.parent, d.temp, unix.O_RDWR|unix.O_CREAT|unix.O_EXCL|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return safepath.WrapErrno("create", d.sibling(d.temp), err)
	}
	file := os.NewFile(uintptr(fd), d.sibling(d.temp))
	defer file.Close()
	if err := unix.Unlinkat(d.parent, d.temp, 0); err != nil {
		return safepath.WrapErrno("remove", file.Name(), err)
	}
	header := manifestHeader{Hash: resource.ChecksumHash(a.SHA256), Strip: a.StripComponents}
	if err := download.Verified(file, a.URL, header.Hash, download.DefaultLimits); err != nil {
		return err
	}
	size, err := file.Seek(0, io.SeekCurrent)
	if err = cmp.Or(err, unix.Mkdirat(d.parent, d.temp, 0o700)); err != nil {
		return safepath.WrapErrno("create", file.Name(), err)
	}
	err = d.inRoot(d.temp, func(root *os.Root) error {
		top, err := statEntry(root, ".")
		if err != nil || int(top.UID) != os.Geteuid() || top.Mode&0o077 != 0 {
			return cmp.Or(err, errors.New("another account replaced the temporary directory"))
		}
		if err := extractArchive(root, file, size, a.StripComponents); err != nil {
			return err
		}
		if err := chownUnpacked(root, access); err != nil {
			return err
		}
		header.Inode = d.inode(d.temp)
		if err := d.saveNext(root, header, access); err != nil {
			return err
		}
		return cmp.Or(root.Chown(".", access.UID, access.GID), root.Chmod(".", fs.FileMode(access.Mode)), unix.Syncfs(fd))
	})
	if err != nil {
		return fmt.Errorf("cannot unpack %s, so nothing was changed: %w", resource.PublicURL(a.URL), err)
	}
	return nil
}

// chownUnpacked sets the owner of everything below root. Now that all links exist, it
// also rejects those that leave root by way of another link.
func chownUnpacked(root *os.Root, a safepath.Permissions) error {
	return walkBelow(root, func(name string, d fs.DirEntry) error {
		if d.Type()&fs.ModeSymlink != 0 {
			if _, err := root.Stat(name); err != nil && !safepath.IsNotExist(err) {
				return fmt.Errorf("the link %.200q leads out of the directory, or in a loop", name)
			}
		}
		return root.Lchown(name, a.UID, a.GID)
	})
}

func (d *archiveDir) saveNext(root *os.Root, h manifestHeader, a safepath.Permissions) error {
	dir := path.Dir(d.next)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	f, err := os.OpenFile(d.next+".part", os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	if err := cmp.Or(d.p.writeManifest(f, root, h, a), f.Sync(), f.Close()); err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return cmp.Or(os.Rename(f.Name(), d.next), atomicfile.SyncDir(dir), atomicfile.SyncDir(path.Dir(dir)))
}

// exchange puts temp in place.
func (d *archiveDir) exchange(replace bool) error {
	if replace {
		err := unix.Renameat2(d.parent, d.temp, d.parent, d.name, unix.RENAME_EXCHANGE)
		if errors.Is(err, unix.EBUSY) || errors.Is(err, unix.EXDEV) {
			return fmt.Errorf("the directory is a mount point; unpack into a directory inside it: %w", err)
		}
		if !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ENOSYS) {
			return err
		}
		// NFS and ZFS before 2.2 cannot exchange, so the path is missing for a moment.
		if err := d.moveAside(d.name); err != nil {
			return err
		}
	}
	return safepath.RenameInDir(d.parent, d.temp, d.name, unix.RENAME_NOREPLACE)
}

// moveAside renames the directory that an archive replaces.
func (d *archiveDir) moveAside(name string) error {
	to := d.old
	if _, err := os.Stat(d.current); errors.Is(err, fs.ErrNotExist) {
		to = d.original
		d.p.remarks.Add(d.full, "the original directory is now %s", d.sibling(to))
	} else if err != nil {
		return err
	}
	return safepath.RenameInDir(d.parent, name, to, unix.RENAME_NOREPLACE)
}

// finish completes an upgrade whose exchange has happened, and undoes any other.
func (d *archiveDir) finish() error {
	next, err := d.openNext()
	if err != nil {
		return err
	}
	if next == nil {
		err := d.inRoot(".", func(parent *os.Root) error { return parent.RemoveAll(d.temp) })
		return cmp.Or(err, atomicfile.RemoveIfExists(d.next))
	}
	next.close()
	if d.inode(d.temp) != 0 {
		err = d.moveAside(d.temp)
	}
	if err == nil {
		err = d.syncParent()
	}
	if err == nil && d.inode(d.old) != 0 {
		if err = d.removeUnpacked(d.old); err == nil {
			err = d.mergeInto(d.old, d.name)
		}
	}
	if err != nil {
		return fmt.Errorf("the archive is in place, but the directory that it replaced cannot be cleared: %w", err)
	}
	return cmp.Or(os.Rename(d.next, d.current), atomicfile.SyncDir(path.Dir(d.current)))
}

func (d *archiveDir) syncParent() error {
	parent, err := openDirectory(d.parent, ".")
	if err != nil {
		return err
	}
	return cmp.Or(parent.Sync(), parent.Close())
}

// removeUnpacked deletes the files of the manifest current from a directory.
func (d *archiveDir) removeUnpacked(name string) error {
	m, err := openManifest(d.current)
	if m == nil {
		return err
	}
	defer m.close()
	return d.inRoot(name, func(root *os.Root) error { return removeListed(root, m) })
}

// mergeInto moves everything in one directory of the parent into another, and removes the first.
func (d *archiveDir) mergeInto(from, to string) error {
	return d.merge(d.parent, from, d.parent, to, d.full, time.Now().Add(mergeTimeout))
}

// mergeTimeout keeps an account that keeps adding files from holding up the agent.
const mergeTimeout = time.Minute

func (d *archiveDir) merge(fromParent int, fromName string, toParent int, toName, shown string, deadline time.Time) error {
	from, err := openDirectory(fromParent, fromName)
	if err != nil {
		return err
	}
	defer from.Close()
	to, err := openDirectory(toParent, toName)
	if err != nil {
		return err
	}
	defer to.Close()
	fromFD, toFD := int(from.Fd()), int(to.Fd())
	for {
		entries, err := from.ReadDir(256)
		if err == io.EOF {
			return cmp.Or(to.Sync(), unix.Unlinkat(fromParent, fromName, unix.AT_REMOVEDIR))
		}
		if err == nil && time.Now().After(deadline) {
			err = fmt.Errorf("moving the other files took more than %v; the next apply continues", mergeTimeout)
		}
		if err != nil {
			return err
		}
		for _, e := range entries {
			name := e.Name()
			var st unix.Stat_t
			switch {
			case unix.Fstatat(toFD, name, &st, unix.AT_SYMLINK_NOFOLLOW) != nil:
				err = unix.Renameat(fromFD, name, toFD, name)
			case e.IsDir() && st.Mode&unix.S_IFMT == unix.S_IFDIR:
				err = d.merge(fromFD, name, toFD, name, path.Join(shown, name), deadline)
			default:
				saved := fmt.Sprintf("%.200s.muster-saved-%d", name, time.Now().Unix())
				err = unix.Renameat(fromFD, name, toFD, saved)
				if d.p.remarks.Count(d.full) < 3 {
					d.p.remarks.Add(d.full, "a file that was in the way is now %s", printableName(path.Join(shown, saved)))
				}
			}
			if err != nil {
				return fmt.Errorf("move %s: %w", printableName(name), err)
			}
		}
	}
}

// RemoveArchive deletes what the agent unpacked. The directory stays if it holds other files.
func (p *Driver) RemoveArchive(full string) error {
	d, err := p.openArchiveDir(full, safepath.OpenParent)
	if safepath.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return err
	}
	defer d.close()
	if err := d.clear(); err != nil {
		return err
	}
	p.pending.addName(full)
	switch err = unix.Unlinkat(d.parent, d.name, unix.AT_REMOVEDIR); {
	case errors.Is(err, unix.ENOTEMPTY), errors.Is(err, unix.EEXIST):
		stays := fmt.Errorf("the unpacked files were removed, but %s stays: %w", full, agent.ErrNotEmpty)
		header, _ := json.Marshal(d.vacatedHeader())
		return cmp.Or(d.syncParent(), atomicfile.Replace(d.current, header, 0o600), stays)
	case err != nil && !safepath.IsNotExist(err):
		return safepath.WrapErrno("remove", full, err)
	}
	return cmp.Or(d.syncParent(), atomicfile.RemoveIfExists(d.current))
}

// clear deletes the unpacked files, and what an interrupted upgrade left.
func (d *archiveDir) clear() error {
	if err := d.finish(); err != nil || d.inode(d.name) == 0 {
		return err
	}
	return d.removeUnpacked(d.name)
}

// RestoreArchive deletes what the agent unpacked and puts the original directory back.
// Files that were added in the meantime move into it.
func (p *Driver) RestoreArchive(o resource.Owned) error {
	d, err := p.openArchiveDir(o.Ref.Key(), safepath.OpenParent)
	if err != nil {
		return err
	}
	defer d.close()
	if err := d.finish(); err != nil {
		return err
	}
	if d.inode(d.original) == 0 {
		// The directory was already this archive when it was adopted, so it stays.
		return cmp.Or(atomicfile.RemoveIfExists(d.current), fmt.Errorf("there is no original at %s: %w", d.sibling(d.original), agent.ErrNotEmpty))
	}
	if err = d.clear(); err == nil && d.inode(d.name) != 0 {
		err = d.mergeInto(d.name, d.original)
	}
	// The manifest goes first, so that it never describes the original.
	if err == nil {
		err = cmp.Or(atomicfile.RemoveIfExists(d.current), atomicfile.SyncDir(path.Dir(d.current)))
	}
	if err == nil {
		p.pending.addName(d.full)
		err = safepath.RenameInDir(d.parent, d.original, d.name, unix.RENAME_NOREPLACE)
	}
	return safepath.WrapErrno("restore", d.full, err)
}
