package files

import (
	"cmp"
	"context"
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

// An archiveDir is the directory into which an archive is unpacked, with the sibling directories
// and the manifests (lists of unpacked files) that an upgrade uses. An upgrade goes through these
// steps, in which d is the archiveDir. The method finish completes or undoes an upgrade that was
// interrupted at any point.
//
//  1. Unpack into the directory d.temp, and list its files in the manifest d.next.
//  2. Exchange the directories d.temp and d.name. From here on, d.next describes d.name.
//  3. Rename d.temp, now the replaced version, to d.old, or to d.original if the agent did not unpack it.
//  4. Delete from d.old the files that the manifest d.current lists, and move the rest into d.name.
//  5. Rename the manifest d.next to d.current.
type archiveDir struct {
	driver *Driver
	full   string // the declared path
	parent int    // a descriptor of the parent directory

	// These are names in the parent directory.
	name     string // the directory itself
	temp     string // the new version while it is unpacked, and the replaced one after the exchange
	old      string // the replaced version, while its files are deleted or moved
	original string // a directory that was in this place before the agent adopted the path

	// These are the paths of manifests, in the agent's state directory.
	current string // lists the files of the installed version
	next    string // lists the files of the new version, until the upgrade is finished
}

// openArchiveDir returns the archiveDir for an archive's declared path, which need not exist yet. It
// opens the path's parent directory with the given function, which is safepath.OpenParent or a
// stricter variant.
func (p *Driver) openArchiveDir(full string, open func(string) (int, string, error)) (*archiveDir, error) {
	parent, name, err := open(full)
	if err != nil {
		return nil, err
	}
	current := p.manifestFile(full)
	return &archiveDir{
		driver:   p,
		full:     full,
		parent:   parent,
		name:     name,
		temp:     tempName(name),
		old:      siblingName(name, "old"),
		original: siblingName(name, "original"),
		current:  current,
		next:     current + ".next",
	}, nil
}

func (p *Driver) manifestFile(full string) string {
	return path.Join(path.Dir(p.originals), "archives", state.OriginalName(resource.NewRef(resource.KindArchive, full)))
}

// dropStaleManifest deletes the list of files that the agent once unpacked into a directory that
// it is about to adopt. The directory then counts as someone else's, and is preserved as the original.
func (p *Driver) dropStaleManifest(full string) error {
	s, err := p.ReadArchive(full)
	if err != nil {
		return err
	}
	if s[resource.FieldFiles] == resource.FilesIntact {
		return nil // the directory still matches the list
	}
	return atomicfile.RemoveIfExists(p.manifestFile(full))
}

func (d *archiveDir) close() { unix.Close(d.parent) }

// inode returns the inode number of the named subdirectory of d.parent, or 0 if there is no such directory.
func (d *archiveDir) inode(name string) uint64 {
	var st unix.Stat_t
	if unix.Fstatat(d.parent, name, &st, unix.AT_SYMLINK_NOFOLLOW) != nil || st.Mode&unix.S_IFMT != unix.S_IFDIR {
		return 0
	}
	return st.Ino
}

// hasDir reports whether d.parent has a subdirectory of this name.
func (d *archiveDir) hasDir(name string) bool { return d.inode(name) != 0 }

func openDirectory(parent int, name string) (*os.File, error) {
	fd, err := unix.Openat(parent, name, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, &os.PathError{Op: "open", Path: name, Err: err}
	}
	return os.NewFile(uintptr(fd), name), nil
}

// inRoot opens the named subdirectory of d.parent as an os.Root, and passes that to the given function. It
// fails if the name is that of a symbolic link.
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

// openNext returns the manifest of an unfinished upgrade whose new directory is already in place.
// It returns nil if there is no such upgrade.
func (d *archiveDir) openNext() (*manifest, error) {
	m, err := openManifest(d.next)
	if m != nil && m.Inode != d.inode(d.name) {
		m.close()
		return nil, nil
	}
	return m, err
}

// vacatedHeader returns the manifest for a directory that stays after its archive is removed,
// because it holds other files. That manifest is only a header, which identifies the directory. It
// lets the agent unpack there again, for example when a declaration is reverted, without mistaking the
// directory for someone else's.
func (d *archiveDir) vacatedHeader() manifestHeader {
	var st unix.Statx_t
	// Not every file system records the creation time. The inode alone then identifies the directory.
	_ = unix.Statx(d.parent, d.name, unix.AT_SYMLINK_NOFOLLOW, unix.STATX_BTIME, &st)
	return manifestHeader{Inode: d.inode(d.name), Born: time.Unix(st.Btime.Sec, int64(st.Btime.Nsec)).UnixNano()}
}

// ReadArchive returns the state of a path. The state's type is "archive" if the path is a directory into
// which the agent has unpacked one. The call costs one lstat for each unpacked file.
func (p *Driver) ReadArchive(full string) (resource.State, error) {
	s, err := p.Read(full)
	if err != nil {
		return nil, err
	}
	if s[resource.FieldType] != string(resource.KindDirectory) {
		return s, nil
	}
	d, err := p.openArchiveDir(full, safepath.OpenParent)
	if err != nil {
		return nil, err
	}
	defer d.close()

	// Find the manifest that describes the directory.
	m, err := d.openNext()
	if err != nil {
		return s, err
	}
	change := "" // how the directory differs from its manifest
	if m == nil {
		if m, err = openManifest(d.current); err != nil {
			return s, err
		}
	} else if d.hasDir(d.temp) || d.hasDir(d.old) {
		change = "upgrade not finished"
	}
	if m == nil {
		return s, nil // the agent did not unpack this directory
	}
	defer m.close()
	if m.Hash == "" {
		// An archive was removed from this path. If the directory is still the one that the removal
		// left behind, report it as missing, so that an archive can be unpacked here again.
		if m.manifestHeader == d.vacatedHeader() {
			return nil, nil
		}
		return s, nil
	}

	if change == "" {
		err = d.inRoot(d.name, func(root *os.Root) (err error) {
			change, err = p.firstChange(full, root, m)
			return err
		})
	}
	s[resource.FieldType] = string(resource.KindArchive)
	s[resource.FieldContent] = m.Hash
	s[resource.FieldStripComponents] = strconv.Itoa(m.Strip)
	s[resource.FieldFiles] = cmp.Or(change, resource.FilesIntact)
	return s, err
}

// PutArchive downloads an archive and puts its contents in place atomically. If adopt is set, it moves
// aside an existing directory that the agent did not unpack. The argument current is the path's state as
// last read, or nil if the path was missing.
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

	// Finishing an interrupted upgrade may be all that is needed.
	if err := d.finish(); err != nil {
		return err
	}
	want, _ := (&resource.Resource{Archive: a}).DesiredState(nil) // only templates can fail
	latest, err := p.ReadArchive(a.Path)
	if err != nil {
		return err
	}
	if current != nil && latest.Satisfies(want) {
		return nil
	}

	// ReadArchive reports a directory that a removed archive left behind as missing.
	isVacated := latest == nil && d.hasDir(d.name)
	if current[resource.FieldType] == string(resource.KindDirectory) && d.hasDir(d.original) {
		return fmt.Errorf("cannot move the existing directory aside, because %s is in the way; remove one of them",
			d.sibling(d.original))
	}
	if err = d.prepare(p.ctx, a, access); err == nil {
		err = safepath.WrapErrno("replace", a.Path, d.exchange(current != nil || isVacated))
	}
	finishErr := d.finish() // after a failure, this deletes what was unpacked
	return cmp.Or(err, finishErr)
}

func (d *archiveDir) sibling(name string) string { return path.Join(path.Dir(d.full), name) }

// prepare downloads an archive, unpacks it into the directory d.temp, and lists its files in the
// manifest d.next.
func (d *archiveDir) prepare(ctx context.Context, a *resource.Archive, access safepath.Permissions) error {
	// Download to a file on the destination's disk. Unlink that file at once, so that a crash leaves
	// nothing behind.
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
	if err := download.Verified(ctx, file, a.URL, header.Hash, download.DefaultLimits); err != nil {
		return err
	}
	size, err := file.Seek(0, io.SeekCurrent)
	if err != nil {
		return err
	}

	// Unpack into a directory that stays private until everything in it is listed.
	if err := unix.Mkdirat(d.parent, d.temp, 0o700); err != nil {
		return safepath.WrapErrno("create", file.Name(), err)
	}
	err = d.inRoot(d.temp, func(root *os.Root) error {
		top, err := statEntry(root, ".")
		if err != nil {
			return err
		}
		if int(top.UID) != os.Geteuid() || top.Mode&0o077 != 0 {
			return errors.New("another account replaced the temporary directory")
		}
		if err := extractArchive(root, file, size, a.StripComponents); err != nil {
			return err
		}
		if err := d.checkAttachedStorage(root); err != nil {
			return err
		}
		if err := chownUnpacked(root, access); err != nil {
			return err
		}
		header.Inode = d.inode(d.temp)
		if err := d.saveNext(root, header, access); err != nil {
			return err
		}
		if err := root.Chown(".", access.UID, access.GID); err != nil {
			return err
		}
		if err := root.Chmod(".", fs.FileMode(access.Mode)); err != nil {
			return err
		}
		// Flush all the unpacked files at once. fd, the download, is on the same file system.
		return unix.Syncfs(fd)
	})
	if err != nil {
		return fmt.Errorf("cannot unpack %s, so nothing was changed: %w", resource.PublicURL(a.URL), err)
	}
	return nil
}

// chownUnpacked sets the owner of everything below root. It also rejects a symbolic link that leads
// out of root through another link, which can be detected only after all links are unpacked.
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

// saveNext writes the manifest d.next, atomically and durably. It lists the files below the given root.
func (d *archiveDir) saveNext(root *os.Root, h manifestHeader, a safepath.Permissions) error {
	dir := path.Dir(d.next)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	f, err := os.OpenFile(d.next+".part", os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	writeErr := d.driver.writeManifest(f, root, h, a)
	closeErr := syncAndClose(f)
	if err := cmp.Or(writeErr, closeErr); err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	if err := os.Rename(f.Name(), d.next); err != nil {
		return err
	}
	if err := atomicfile.SyncDir(dir); err != nil {
		return err
	}
	return atomicfile.SyncDir(path.Dir(dir)) // dir itself may be new
}

// exchange moves the newly unpacked directory, d.temp, to the declared path. If replace is set, a
// directory is already there, and the two are swapped atomically.
func (d *archiveDir) exchange(replace bool) error {
	if replace {
		err := unix.Renameat2(d.parent, d.temp, d.parent, d.name, unix.RENAME_EXCHANGE)
		if errors.Is(err, unix.EBUSY) || errors.Is(err, unix.EXDEV) {
			return fmt.Errorf("the directory is a mount point; unpack into a directory inside it: %w", err)
		}
		if !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ENOSYS) {
			return err
		}
		// NFS, and ZFS before 2.2, lack RENAME_EXCHANGE. Use two renames, between which the path is missing.
		if err := d.moveAside(d.name); err != nil {
			return err
		}
	}
	return safepath.RenameInDir(d.parent, d.temp, d.name, unix.RENAME_NOREPLACE)
}

// moveAside renames the directory that an archive replaces. If the agent unpacked that directory,
// it becomes d.old, which finish deletes. Otherwise it becomes d.original, which is kept.
func (d *archiveDir) moveAside(name string) error {
	to := d.old
	if _, err := os.Stat(d.current); errors.Is(err, fs.ErrNotExist) {
		to = d.original
		d.driver.remarks.Add(d.full, "the original directory is now %s", d.sibling(to))
	} else if err != nil {
		return err
	}
	return safepath.RenameInDir(d.parent, name, to, unix.RENAME_NOREPLACE)
}

// finish completes an upgrade whose new directory is already in place. If an upgrade did not get
// that far, finish deletes its temporary directory and its manifest.
func (d *archiveDir) finish() error {
	next, err := d.openNext()
	if err != nil {
		return err
	}
	if next == nil {
		tempErr := d.inRoot(".", func(parent *os.Root) error { return parent.RemoveAll(d.temp) })
		manifestErr := atomicfile.RemoveIfExists(d.next)
		return cmp.Or(tempErr, manifestErr)
	}
	next.close()
	if err := d.disposeReplaced(); err != nil {
		return fmt.Errorf("the archive is in place, but the directory that it replaced cannot be cleared: %w", err)
	}
	if err := os.Rename(d.next, d.current); err != nil {
		return err
	}
	return atomicfile.SyncDir(path.Dir(d.current))
}

// disposeReplaced moves the directory that an upgrade has replaced aside. If the agent unpacked that
// directory, it deletes the unpacked files, and moves all other files into the new directory.
func (d *archiveDir) disposeReplaced() error {
	if d.hasDir(d.temp) {
		if err := d.moveAside(d.temp); err != nil {
			return err
		}
	}
	if err := d.syncParent(); err != nil {
		return err
	}
	if !d.hasDir(d.old) {
		return nil
	}
	if err := d.removeUnpacked(d.old); err != nil {
		return err
	}
	return d.mergeInto(d.old, d.name)
}

func (d *archiveDir) syncParent() error {
	parent, err := openDirectory(d.parent, ".")
	if err != nil {
		return err
	}
	return syncAndClose(parent)
}

// removeUnpacked deletes, from the named subdirectory of d.parent, the files that the manifest d.current lists.
func (d *archiveDir) removeUnpacked(name string) error {
	m, err := openManifest(d.current)
	if err != nil {
		return err
	}
	if m == nil {
		return nil // the agent has unpacked nothing here
	}
	defer m.close()
	mounts, err := d.mountsIn(name)
	if err != nil {
		return err
	}
	for _, mount := range mounts {
		d.driver.remarks.Add(d.full, "the file system at %s was left alone", path.Join(d.sibling(name), mount))
	}
	return d.inRoot(name, func(root *os.Root) error { return removeListed(root, m, mounts) })
}

// mergeInto moves everything from the first directory into the second, and removes the first. Both
// arguments name subdirectories of d.parent.
func (d *archiveDir) mergeInto(from, to string) error {
	return d.merge(d.parent, from, d.parent, to, d.full, time.Now().Add(mergeTimeout))
}

// mergeTimeout limits mergeInto, so that a process that keeps adding files cannot block the agent.
const mergeTimeout = time.Minute

// merge recursively moves the entries of one directory into another, and removes the emptied source.
// Each directory is given as a descriptor of its parent and a name. An entry whose name is taken in the
// destination gets a suffix. shownPath is the destination's path, for messages.
func (d *archiveDir) merge(fromParent int, fromName string, toParent int, toName, shownPath string, deadline time.Time) error {
	const maxRemarks = 3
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
			if err := to.Sync(); err != nil {
				return err
			}
			return unix.Unlinkat(fromParent, fromName, unix.AT_REMOVEDIR)
		}
		if err != nil {
			return err
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("moving the other files took more than %v; the next apply continues", mergeTimeout)
		}
		for _, e := range entries {
			name := e.Name()
			var st unix.Stat_t
			isTaken := unix.Fstatat(toFD, name, &st, unix.AT_SYMLINK_NOFOLLOW) == nil
			switch {
			case !isTaken:
				err = unix.Renameat(fromFD, name, toFD, name)
			case e.IsDir() && st.Mode&unix.S_IFMT == unix.S_IFDIR:
				err = d.merge(fromFD, name, toFD, name, path.Join(shownPath, name), deadline)
			default:
				saved := fmt.Sprintf("%.200s.muster-saved-%d", name, time.Now().Unix())
				err = unix.Renameat(fromFD, name, toFD, saved)
				if d.driver.remarks.Count(d.full) < maxRemarks {
					d.driver.remarks.Add(d.full, "a file that was in the way is now %s", printableName(path.Join(shownPath, saved)))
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
	p.syncNameLater(full)
	err = unix.Unlinkat(d.parent, d.name, unix.AT_REMOVEDIR)
	hasOtherFiles := errors.Is(err, unix.ENOTEMPTY) || errors.Is(err, unix.EEXIST)
	if err != nil && !hasOtherFiles && !safepath.IsNotExist(err) {
		return safepath.WrapErrno("remove", full, err)
	}
	if err := d.syncParent(); err != nil {
		return err
	}
	if !hasOtherFiles {
		return atomicfile.RemoveIfExists(d.current)
	}
	// Record that the directory is left from an archive, so that an archive can be unpacked there again.
	header, _ := json.Marshal(d.vacatedHeader())
	if err := atomicfile.Replace(d.current, header, 0o600); err != nil {
		return err
	}
	return fmt.Errorf("the unpacked files were removed, but %s stays: %w", full, agent.ErrNotEmpty)
}

// clear deletes the unpacked files, and what an interrupted upgrade left.
func (d *archiveDir) clear() error {
	if err := d.finish(); err != nil {
		return err
	}
	if !d.hasDir(d.name) {
		return nil
	}
	return d.removeUnpacked(d.name)
}

// RestoreArchive deletes what the agent unpacked and puts the original directory back.
// Files that others have added to the archive's directory are moved into the original.
func (p *Driver) RestoreArchive(o resource.Owned) error {
	d, err := p.openArchiveDir(o.Ref.Key(), safepath.OpenParent)
	if err != nil {
		return err
	}
	defer d.close()
	if err := d.finish(); err != nil {
		return err
	}
	if !d.hasDir(d.original) {
		// The directory already held this archive when the agent adopted it, so it stays.
		if err := atomicfile.RemoveIfExists(d.current); err != nil {
			return err
		}
		return fmt.Errorf("there is no original at %s: %w", d.sibling(d.original), agent.ErrNotEmpty)
	}
	return safepath.WrapErrno("restore", d.full, d.restoreOriginal())
}

// restoreOriginal deletes the unpacked files, moves the remaining files into the original
// directory, and renames that directory to the declared path.
func (d *archiveDir) restoreOriginal() error {
	if err := d.clear(); err != nil {
		return err
	}
	if d.hasDir(d.name) {
		if err := d.mergeInto(d.name, d.original); err != nil {
			return err
		}
	}
	// Delete the manifest before the rename. After a crash, the agent could otherwise mistake the
	// original directory's files for files that it has unpacked.
	if err := atomicfile.RemoveIfExists(d.current); err != nil {
		return err
	}
	if err := atomicfile.SyncDir(path.Dir(d.current)); err != nil {
		return err
	}
	d.driver.syncNameLater(d.full)
	return safepath.RenameInDir(d.parent, d.original, d.name, unix.RENAME_NOREPLACE)
}
