package storage

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/atomicfile"
)

// findMapping returns the first of the agent's open encrypted volumes that the given function accepts.
func (m *DataDisks) findMapping(matches func(hardware.Mapping) bool) (hardware.Mapping, bool) {
	dirs, _ := fs.Glob(m.Sys, "block/dm-*")
	for _, dir := range dirs {
		if p, ok := hardware.ReadMapping(m.Sys, path.Base(dir)); ok && matches(p) {
			return p, true
		}
	}
	return hardware.Mapping{}, false
}

// mappingOf returns the encrypted volume that a mount is on, or false if the mount is not on one.
func (m *DataDisks) mappingOf(mount hardware.Mount) (hardware.Mapping, bool) {
	return m.findMapping(func(p hardware.Mapping) bool {
		return p.Number == mount.Device || mount.Source == m.mappingPath(p.ID) || mount.Source == path.Join(m.Dev, p.Device)
	})
}

func (m *DataDisks) mappingPath(id string) string {
	return path.Join(m.Dev, "mapper", hardware.MappingPrefix+id)
}

// isMappedBy reports whether p is the volume on the disk d.
func (m *DataDisks) isMappedBy(d api.Disk, p hardware.Mapping) bool {
	_, err := fs.Stat(m.Sys, path.Join(m.sysDir(d), "holders", p.Device))
	return err == nil
}

// closeWhenIdle closes a disk's encrypted volume now, or makes the kernel close the volume when its last user
// is gone. It calls the device mapper directly, because cryptsetup would fail if the disk has been pulled.
func (m *DataDisks) closeWhenIdle(id string) error {
	if !m.IsVolumeOpen(id) {
		return nil
	}
	control, err := os.OpenFile(path.Join(m.Dev, "mapper/control"), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer control.Close()
	request := unix.DmIoctl{Version: [3]uint32{unix.DM_VERSION_MAJOR}, Data_size: unix.SizeofDmIoctl, Flags: unix.DM_DEFERRED_REMOVE}
	copy(request.Name[:len(request.Name)-1], hardware.MappingPrefix+id)
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, control.Fd(), unix.DM_DEV_REMOVE, uintptr(unsafe.Pointer(&request)))
	if errno != 0 && errno != unix.ENXIO { // ENXIO means that the volume is already gone
		return safepath.WrapErrno("close", m.mappingPath(id), errno)
	}
	return nil
}

// locked wraps reason, which says why the key of a disk is not available, in agent.ErrLocked.
func locked(reason error) error { return fmt.Errorf("%w: %w", agent.ErrLocked, reason) }

// putEncrypted opens and mounts an encrypted disk, formatting it first if it is blank. The caller has made sure
// that nothing is mounted at the declared path.
func (k *DiskDriver) putEncrypted(want *resource.DataDisk) error {
	if err := k.checkStateNotHidden(want.Path); err != nil {
		return err
	}
	if err := os.MkdirAll(want.Path, 0o755); err != nil {
		return err
	}
	// While the disk is not mounted, a workload must not write unencrypted data into the mount point.
	setImmutable(want.Path, true)
	d, err := findDisk(k.m.System, k.currentIdentity(want), want.ID)
	if errors.Is(err, errUnplugged) {
		return missingDisk(want)
	}
	if err != nil {
		return err
	}
	err = k.ensureOpen(want, d)
	if errors.Is(err, agent.ErrLocked) {
		return err
	}
	if err != nil {
		return fmt.Errorf("disk %s (%s): %w", d.Path, d.Describe(), err)
	}
	if err := k.saveRecord(want, d); err != nil {
		return err
	}
	return k.mount(want, d, k.m.mappingPath(want.ID))
}

// ensureOpen ensures that the disk's volume is open and has the declared file system.
func (k *DiskDriver) ensureOpen(want *resource.DataDisk, d api.Disk) error {
	needsFormatting, err := k.wasFormatting(want, d)
	if err != nil {
		return err
	}
	p, open := k.m.findMapping(func(p hardware.Mapping) bool { return p.ID == want.ID })
	if open && (needsFormatting || !k.m.isMappedBy(d, p)) {
		// The open volume is left from an interrupted formatting, or from before the disk was unplugged.
		if err := k.m.closeWhenIdle(want.ID); err != nil {
			return err
		}
		open = k.m.IsVolumeOpen(want.ID)
		if open {
			return fmt.Errorf("its previous mapping, %s, is still in use; stop what uses it", k.m.mappingPath(want.ID))
		}
	}
	if !open {
		if needsFormatting, err = k.openVolume(want, needsFormatting); err != nil {
			return err
		}
	}
	f, err := os.Open(k.m.mappingPath(want.ID))
	if err != nil {
		return err
	}
	defer f.Close()
	if needsFormatting {
		return k.makeFilesystem(want, f)
	}
	kind, id, err := ondisk.ReadSuperblock(f)
	if err != nil {
		return err
	}
	if kind != want.Filesystem || id != want.ID {
		return fmt.Errorf("refusing to write to it: its encrypted volume holds the file system %s %s, not %s %s",
			cmp.Or(kind, "unknown"), cmp.Or(id, "unknown"), want.Filesystem, want.ID)
	}
	return nil
}

// openVolume opens a disk's encrypted volume. It first creates the volume if the disk is blank, or if
// wasInterrupted is set because an earlier formatting did not finish. It reports whether it created the
// volume, which then still needs a file system.
func (k *DiskDriver) openVolume(want *resource.DataDisk, wasInterrupted bool) (created bool, err error) {
	d, exclusive, err := openUnused(k.m.System, k.currentIdentity(want), want.ID)
	if err != nil {
		return false, err
	}
	defer exclusive.Close()
	found, err := ondisk.Contents(exclusive, d.Size)
	if err != nil {
		return false, err
	}
	if len(found) == 0 && !ondisk.BlankThroughout(exclusive, d.Size) {
		found = []api.Content{{Kind: "unknown"}}
	}
	hasVolume := len(found) > 0 && holdsVolume(exclusive, want.ID)
	if !hasVolume {
		if !mayFormat(found, wasInterrupted) {
			return false, fmt.Errorf("refusing to write to a disk that is neither blank nor encrypted with ID %s: it contains %s",
				want.ID, disklayout.DescribeContent(found[0]))
		}
		if err := k.checkDeclaredDisk(want, d); err != nil {
			return false, err
		}
	}

	source, err := k.m.newestKey()
	if err != nil {
		return false, err
	}
	v, err := k.m.openDiskVolume(want.ID, d)
	if err != nil {
		return false, err
	}
	defer v.file.Close()
	exclusive.Close() // cryptsetup needs exclusive access
	created = wasInterrupted || !hasVolume
	if created {
		// Leave a marker first, so that a later apply can tell that this formatting was interrupted.
		if err := atomicfile.Replace(k.formatMark(want), []byte(d.Identity()), 0o600); err != nil {
			return false, err
		}
		if err := v.format(source); err != nil {
			return false, err
		}
	}
	return created, v.open(source.Node, hardware.MappingPrefix+want.ID)
}

// holdsVolume reports whether a disk has the LUKS volume for this ID. It is enough that the first copy of the
// LUKS header has the right label, or that the second copy is intact.
func holdsVolume(f *os.File, id string) bool {
	start := make([]byte, ondisk.LUKSLabelEnd)
	_, _ = f.ReadAt(start, 0) // an unreadable disk has no label
	if ondisk.LUKSContent(start).Name == ondisk.LUKSLabel(id) {
		return true
	}
	_, err := readLUKSHeader(f, id)
	return err == nil
}

// openDiskVolume opens the device of disk d, and returns a handle for the LUKS volume on it, without
// unlocking that volume. The caller must close the handle's file.
func (m *DataDisks) openDiskVolume(id string, d api.Disk) (*volume, error) {
	if err := ondisk.CheckAnswers(d.Path); err != nil {
		return nil, err
	}
	f, err := os.Open(d.Path)
	if err != nil {
		return nil, err
	}
	if err := m.CheckOpenDisk(d, f); err != nil {
		f.Close()
		return nil, err
	}
	return &volume{id: id, file: f, keys: m.Keys, run: runCryptsetup}, nil
}

// immutableFlag is FS_IMMUTABLE_FL.
const immutableFlag = 0x10

// setImmutable sets or clears the immutable attribute of a mount point, which keeps even root from
// writing into it. It sets the attribute only on an empty directory, and does nothing on a file system
// without that attribute.
func setImmutable(dir string, on bool) {
	f, err := os.OpenFile(dir, os.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return
	}
	defer f.Close()
	flags, err := unix.IoctlGetUint32(int(f.Fd()), unix.FS_IOC_GETFLAGS)
	if err != nil {
		return
	}
	isImmutable := flags&immutableFlag != 0
	if isImmutable == on {
		return
	}
	if names, _ := f.Readdirnames(1); on && len(names) > 0 {
		return // the directory holds someone's files
	}
	if err := unix.IoctlSetPointerInt(int(f.Fd()), unix.FS_IOC_SETFLAGS, int(flags^immutableFlag)); err == nil {
		_ = f.Sync() // if the change is lost, the agent sets the flag again before the next mount
	}
}

// checkNotEncrypted fails if the directory is on an encrypted disk.
func (m *DataDisks) checkNotEncrypted(dir string) error {
	// Go up to the nearest mount point.
	for ; ; dir = path.Dir(dir) {
		mounts, err := m.mountsAt(dir)
		if err != nil {
			return err
		}
		if len(mounts) > 0 {
			if _, isEncrypted := m.mappingOf(mounts[len(mounts)-1]); isEncrypted {
				return fmt.Errorf("%s is an encrypted disk, which cannot be opened without the agent's state", dir)
			}
			return nil
		}
		if dir == "/" {
			return nil
		}
	}
}
