package files

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"strconv"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/download"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/state"
	"muster.internal/internal/sys/atomicfile"
)

// Backup saves the content of a file, or the target path of a symbolic link, before the agent adopts
// it, and returns the path of the copy. The agent records the type, owner and mode separately, in its
// list of managed resources. Backup returns "" for a directory, which has nothing else to save, and
// for an archive, because unpacking an archive moves the existing directory aside instead.
func (p *Driver) Backup(ref resource.Ref) (string, error) {
	if ref.Kind() == resource.KindArchive {
		// Forget any earlier unpacking, so that the existing directory is preserved as the original.
		return "", p.dropStaleManifest(ref.Key())
	}
	if !ref.Kind().IsLeaf() {
		return "", nil
	}
	dir, name, err := safepath.OpenParent(ref.Key())
	if err != nil {
		return "", err
	}
	defer unix.Close(dir)
	if err := os.MkdirAll(p.originals, 0o700); err != nil {
		return "", err
	}
	to := path.Join(p.originals, state.OriginalName(ref))
	temp := path.Join(p.originals, "."+path.Base(to))
	_ = os.Remove(temp) // a crash may have left this file
	f, err := os.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return "", err
	}
	copyErr := p.copyOriginal(f, dir, name)
	closeErr := syncAndClose(f)
	if err = cmp.Or(copyErr, closeErr); err == nil {
		err = os.Rename(temp, to)
	}
	if err != nil {
		_ = os.Remove(temp)
		return "", fmt.Errorf("cannot back up %s: %w", ref.Key(), err)
	}
	return to, atomicfile.SyncDir(p.originals)
}

// copyOriginal writes the content of the named file in the open directory dir to an open backup file.
// For a symbolic link it writes the target path.
func (p *Driver) copyOriginal(to *os.File, dir int, name string) error {
	if target, err := safepath.ReadLink(dir, name); err == nil {
		_, err = to.WriteString(target)
		return err
	}
	from, st, err := openRegular(dir, name)
	if err != nil {
		return err
	}
	defer unix.Close(from)
	if st.Size > download.MaxFileBytes {
		return fmt.Errorf("it has %d bytes, and the agent adopts files of at most %d MiB; move it away first",
			st.Size, download.MaxFileBytes>>20)
	}
	if err := p.copySparse(to, from, st.Size); err != nil {
		return err
	}
	// The file system of the state directory may not support extended attributes. That is no reason
	// to fail, because the file that replaces the original inherits its attributes anyway.
	_ = copyAttributes(from, int(to.Fd()), []string{"security.evm"})
	return nil
}

// copySparse copies the given number of bytes from the start of a file, without reading or filling
// its holes.
func (p *Driver) copySparse(to *os.File, from int, size int64) error {
	for at := int64(0); at < size; {
		start, err := unix.Seek(from, at, unix.SEEK_DATA)
		if errors.Is(err, unix.ENXIO) { // only a hole is left
			break
		}
		end := size
		if err != nil { // the file system cannot find holes
			start = at
		} else if hole, err := unix.Seek(from, start, unix.SEEK_HOLE); err == nil && hole > start {
			end = min(hole, size)
		}
		if _, err := unix.Seek(from, start, io.SeekStart); err != nil {
			return err
		}
		if _, err := io.CopyBuffer(io.NewOffsetWriter(to, start), io.LimitReader(fdReader(from), end-start), p.buffer); err != nil {
			return err
		}
		at = end
	}
	return to.Truncate(size)
}

// originalPermissions returns the mode, owner and group that a path had when it was adopted.
func originalPermissions(o resource.Owned) (a safepath.Permissions, err error) {
	if a.Mode, err = resource.ParseMode(o.Found[resource.FieldMode]); err != nil {
		return a, fmt.Errorf("the agent's ledger does not record the original mode: %w", err)
	}
	if a.UID, err = strconv.Atoi(o.Found[resource.FieldOwnerID]); err == nil {
		a.GID, err = strconv.Atoi(o.Found[resource.FieldGroupID])
	}
	if err != nil {
		return a, fmt.Errorf("the agent's ledger does not record the original owner: %w", err)
	}
	return a, nil
}

// Restore returns an adopted file, link or directory to its original state, and creates
// it if it is gone. Of a file without a backup, it restores only the mode, owner and group.
func (p *Driver) Restore(o resource.Owned) error {
	full, kind := o.Ref.Key(), resource.Kind(o.Found[resource.FieldType])
	a, err := originalPermissions(o)
	if err != nil {
		return err
	}
	dir, name, err := safepath.OpenParent(full)
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	var current resource.State
	var st unix.Stat_t
	if unix.Fstatat(dir, name, &st, unix.AT_SYMLINK_NOFOLLOW) == nil {
		current = p.stateFromStat(&st)
	}
	if current != nil && !kind.CanAdopt(current[resource.FieldType]) {
		return fmt.Errorf("refusing to replace the %s at %s with the original %s", current[resource.FieldType], full, kind)
	}
	if kind == resource.KindDirectory {
		return p.PutDirectory(&resource.Directory{
			Path:  full,
			Mode:  resource.FormatMode(a.Mode),
			Owner: strconv.Itoa(a.UID),
			Group: strconv.Itoa(a.GID),
		}, current)
	}
	if kind == resource.KindFile && o.Original == "" { // the agent does not manage the contents
		return p.setAccessInPlace(dir, name, full, a, current)
	}

	// The backup holds a file's content, or the target path of a link.
	from, saved, err := openRegular(unix.AT_FDCWD, o.Original)
	if err != nil {
		return fmt.Errorf("cannot open the backup of the original, %s: %w", o.Original, err)
	}
	defer unix.Close(from)
	if kind == resource.KindSymlink {
		target, err := io.ReadAll(io.LimitReader(fdReader(from), unix.PathMax))
		if err != nil {
			return safepath.WrapErrno("read", o.Original, err)
		}
		return p.replaceAtomically(dir, name, full, current != nil, func(temp string) error {
			if err := unix.Symlinkat(string(target), dir, temp); err != nil {
				return err
			}
			return unix.Fchownat(dir, temp, a.UID, a.GID, unix.AT_SYMLINK_NOFOLLOW)
		})
	}
	return p.writeAtomically(dir, name, full, newFile{
		Permissions: a,
		replace:     current != nil,
		write:       func(to *os.File) error { return p.copySparse(to, from, saved.Size) },
		label: func(fd int) error {
			// Copy the backup's extended attributes, because only the backup has those that belong to
			// the original content, such as capabilities. Then copy the other attributes from the file
			// that is being replaced, because the backup loses its attributes if the state directory
			// has moved or cannot store them.
			if err := copyAttributes(from, fd, nil); err != nil {
				return err
			}
			return inheritAttributes(dir, name, fd)
		},
	})
}
