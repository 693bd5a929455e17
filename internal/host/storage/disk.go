package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/atomicfile"
)

// DataDisks finds, unlocks and mounts the machine's declared disks, and moves the agent's state
// directory off a disk that is to be unmounted.
type DataDisks struct {
	*hardware.System
	// Keys supplies the keys of encrypted disks. It is nil in a process that is not a member of the trust
	// quorum, from which those keys come. Encrypted disks then stay locked.
	Keys DiskKeys
}

// DiskDriver manages declared data disks. It formats only blank disks, and disks that
// it had already started to format.
type DiskDriver struct {
	Remarks tool.Remarks // notes on what was done to each disk, by mount point

	m *DataDisks
	// stateDir is the agent's state directory. It holds a file for each disk whose formatting is
	// unfinished; see formatMark.
	stateDir string
	// stateOn is the mount point of a disk that should be unmounted but holds the
	// agent's state.
	stateOn string
}

// NewDiskDriver returns a driver for an agent with the given state directory.
func NewDiskDriver(m *DataDisks, stateDir string) *DiskDriver {
	return &DiskDriver{m: m, stateDir: stateDir}
}

// StateOn returns the mount point of a disk that could not be removed because it holds the
// agent's state, or "".
func (k *DiskDriver) StateOn() string { return k.stateOn }

// mountsAt returns the mounts at a path, topmost last.
func (m *DataDisks) mountsAt(at string) ([]hardware.Mount, error) {
	all, err := hardware.ReadMounts(m.Proc)
	at = hardware.EscapeMount(at)
	return slices.DeleteFunc(all, func(on hardware.Mount) bool { return on.Path != at }), err
}

// DiskPresence returns a string that changes whenever one of the disks is plugged in, unplugged, mounted or
// unmounted, or when the keys for encrypted disks change. Callers compare it to detect such an event.
func (m *DataDisks) DiskPresence(all []resource.DataDisk) string {
	text := m.DiskAvailability(all)
	for _, k := range all {
		mounts, _ := m.mountsAt(k.Path) // treat errors as not mounted
		text += fmt.Sprintln(len(mounts))
	}
	return text
}

// DiskAvailability returns a string that changes whenever one of the disks is plugged in or unplugged, or when
// the keys for encrypted disks change. Unlike DiskPresence, it does not change when the agent mounts a disk.
func (m *DataDisks) DiskAvailability(all []resource.DataDisk) string {
	if len(all) == 0 {
		return ""
	}
	disks, err := hardware.ReadDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return err.Error()
	}
	b := new(strings.Builder)
	for _, k := range all {
		fmt.Fprintln(b, k.ID, len(disksWithIdentity(disks, k.Identity)))
		if k.Encrypted {
			fmt.Fprintln(b, m.keyState())
		}
	}
	return b.String()
}

// deviceNumber returns a disk's major:minor number, as used in mount tables.
func (m *DataDisks) deviceNumber(d api.Disk) string {
	return hardware.ReadAttribute(m.Sys, path.Join(m.sysDir(d), "dev"))
}

// sysDir returns a disk's directory in sysfs, where "!" stands for a slash in the device's name.
func (m *DataDisks) sysDir(d api.Disk) string {
	return path.Join("block", strings.ReplaceAll(strings.TrimPrefix(d.Path, m.Dev+"/"), "/", "!"))
}

// Read returns the state of the disk that is mounted at a path, or nil. If the agent has moved its state
// directory off that disk, Read fails until the old copy is erased, so that the disk does not count as released.
func (k *DiskDriver) Read(at string) (resource.State, error) {
	// The file movedMark exists while the old copy of a moved state directory remains to be erased.
	if p, err := readMark(k.stateDir, movedMark); err == nil && p.Disk.Path == at {
		return nil, errors.New("the agent's state was moved off this disk, but the old copy has not been erased yet; " +
			"muster-host run will erase it")
	}
	s, d, err := k.m.mountedAt(at)
	if err != nil {
		return s, err
	}
	// A disk can have several identities. Report the declared one, or it would look like another disk.
	declared, found := k.lastSeenOn(s[resource.FieldID])
	if found && (d.IsNamedBy(declared.KnownAs) || disklayout.SameDrive(declared, d)) {
		s[resource.FieldIdentity] = declared.KnownAs
	}
	return s, nil
}

// CheckWritable returns an error if the file system at a path has become read-only. The agent does not
// remount it, because writing to a damaged file system can destroy more of it.
func (k *DiskDriver) CheckWritable(at string) error { return k.m.CheckWritable(at) }

// CheckWritable is DiskDriver.CheckWritable for the monitor, which reads the disks between applies.
func (m *DataDisks) CheckWritable(at string) error {
	all, err := m.mountsAt(at)
	if err != nil {
		return err
	}
	if len(all) == 0 {
		return nil
	}
	mount := all[len(all)-1]
	options := strings.Split(mount.Options, ",")
	// Since Linux 6.15, ext4 stays "rw" after an error, and adds emergency_ro.
	isReadOnly := slices.Contains(options, "ro") || slices.Contains(options, "emergency_ro")
	if isReadOnly && !holdsDevice(mount) {
		return fmt.Errorf("the file system on %s is read-only, as after an I/O error; see the kernel's log, and check the disk", mount.Source)
	}
	return nil
}

// mountedAt returns the state of the topmost mount at a path, and the disk that the mount is on. The state is
// nil if nothing is mounted there. If the disk was pulled, the state has the ID resource.Gone and the disk is zero.
func (m *DataDisks) mountedAt(at string) (resource.State, api.Disk, error) {
	all, err := m.mountsAt(at)
	if err != nil {
		return nil, api.Disk{}, err
	}
	if len(all) == 0 {
		return nil, api.Disk{}, nil
	}
	disks, err := hardware.ReadDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return nil, api.Disk{}, err
	}
	mount := all[len(all)-1]
	if holdsDevice(mount) { // a disk for Ceph's BlueStore has no file system, so a tmpfs stands for it
		mount.Filesystem = resource.BlueStore
	}
	s := resource.State{
		resource.FieldType:       string(resource.KindDisk),
		resource.FieldFilesystem: mount.Filesystem,
		resource.FieldID:         resource.Gone, // until the disk is found below
		resource.FieldIdentity:   "",
	}
	mapping, encrypted := m.mappingOf(mount)
	if encrypted {
		// This directory exists only while the encrypted disk is mounted.
		_, err := os.Stat(m.mountedMark(mapping.ID))
		s[resource.FieldEncrypted] = resource.Yes
		s[resource.FieldUnlocked] = resource.YesNo(err == nil)
	}

	// Find the disk that the mount is on, and read the file system's ID from it. Compare the mount's source
	// as well as its device number, because btrfs uses device numbers of its own.
	for _, d := range disks {
		device := d.Path
		if encrypted && m.isMappedBy(d, mapping) {
			device = path.Join(m.Dev, mapping.Device)
		} else if m.deviceNumber(d) != mount.Device && d.Path != mount.Source {
			continue
		}
		s[resource.FieldIdentity] = d.Identity()
		s[resource.FieldID], err = ondisk.Inspect(device, func(f *os.File) (string, error) {
			_, id, err := ondisk.ReadSuperblock(f)
			if err != nil {
				return "", err
			}
			// The disk of a BlueStore mount may have been pulled, and another may have taken its name.
			if mount.Filesystem == resource.BlueStore && !providesDevice(at, id, f) {
				return resource.Gone, nil
			}
			return id, nil
		})
		return s, d, err
	}
	if !strings.HasPrefix(mount.Source, m.Dev+"/") { // the mount was never backed by a disk
		s[resource.FieldID] = ""
	}
	return s, api.Disk{}, nil
}

// Put mounts a declared disk, formatting it first if it is blank. The argument current is the state of
// whatever is mounted at the declared path, or nil.
func (k *DiskDriver) Put(want *resource.DataDisk, current resource.State) error {
	switch {
	case current[resource.FieldID] == resource.Gone: // the stale mount of a pulled disk is unusable
		if err := k.unmount(want.Path, unix.MNT_DETACH); err != nil {
			return err
		}
	case current != nil:
		return k.keepMount(want, current)
	}
	if err := atomicfile.RemoveIfExists(k.m.mountedMark(want.ID)); err != nil {
		return err
	}
	if want.Encrypted {
		return k.putEncrypted(want)
	}
	d, f, err := openUnused(k.m.System, k.currentIdentity(want), want.ID)
	if errors.Is(err, errUnplugged) {
		return missingDisk(want)
	}
	if err != nil {
		return err
	}
	defer f.Close()
	if err := k.ensureFilesystem(want, d, f); err != nil {
		return fmt.Errorf("disk %s (%s): %w", d.Path, d.Describe(), err)
	}
	if err := k.saveRecord(want, d); err != nil {
		return err
	}
	return k.mount(want, d, d.Path)
}

// keepMount checks that the existing mount at the declared path is the declared disk, and completes the
// agent's records of it. The mount can be right although its state differs from the declaration: the disk may be
// declared under another of its identities, or the agent may have been stopped just after mounting it.
func (k *DiskDriver) keepMount(want *resource.DataDisk, current resource.State) error {
	_, d, err := k.m.mountedAt(want.Path)
	if err != nil {
		return err
	}
	id, filesystem := current[resource.FieldID], current[resource.FieldFilesystem]
	if !d.IsNamedBy(k.currentIdentity(want)) || id != want.ID || filesystem != want.Filesystem {
		return agent.OtherMountError(want.Path, current)
	}
	if want.Encrypted && current[resource.FieldEncrypted] != resource.Yes {
		return errors.New("the disk was formatted without encryption, and cannot be encrypted in place; " +
			"remove it from the fleet, erase it and adopt it again")
	}
	if err := os.MkdirAll(k.m.mountedMark(want.ID), 0o755); err != nil {
		return err
	}
	return k.saveRecord(want, d)
}

func missingDisk(want *resource.DataDisk) error {
	return fmt.Errorf("disk %s (%s) is missing", want.ID, want.Identity)
}

// ensureFilesystem ensures that the disk has the declared file system. f is the
// exclusively opened disk. It is closed before formatting, because mkfs needs exclusive
// access. A second, non-exclusive descriptor stays open while mkfs runs, so that the kernel cannot give
// the device's name to another disk.
func (k *DiskDriver) ensureFilesystem(want *resource.DataDisk, d api.Disk, f *os.File) error {
	interrupted, err := k.wasFormatting(want, d)
	if err != nil {
		return err
	}
	found, err := ondisk.Contents(f, d.Size)
	if err != nil {
		return err
	}
	kind, id, err := ondisk.ReadSuperblock(f)
	if err != nil {
		return err
	}
	hasDeclaredFilesystem := kind == want.Filesystem && id == want.ID && len(found) == 1
	if hasDeclaredFilesystem && !interrupted {
		f.Close()
		return nil
	}
	if !hasDeclaredFilesystem {
		if len(found) == 0 && !ondisk.BlankThroughout(f, d.Size) {
			found = []api.Content{{Kind: "unknown"}}
		}
		if !mayFormat(found, interrupted) {
			return fmt.Errorf("refusing to write to a disk that is not blank and does not have ID %s: it contains %s",
				want.ID, disklayout.DescribeContent(found[0]))
		}
		if err := k.checkDeclaredDisk(want, d); err != nil {
			return err
		}
	}

	// Record that formatting begins, so that the agent can start over if it is interrupted.
	if err := atomicfile.Replace(k.formatMark(want), []byte(d.Identity()), 0o600); err != nil {
		return err
	}
	hold, err := os.Open(d.Path)
	if err != nil {
		return err
	}
	defer hold.Close()
	f.Close()
	if err := k.m.CheckOpenDisk(d, hold); err != nil {
		return err
	}
	return k.makeFilesystem(want, hold)
}

// mayFormat reports whether a disk with the given contents may be formatted. The disk must be blank,
// unless the agent's own formatting of it was interrupted. In that case it may hold unrecognizable data,
// which the interrupted mkfs can have left.
func mayFormat(found []api.Content, interrupted bool) bool {
	isUnrecognizable := len(found) == 1 && found[0].Kind == "unknown"
	return len(found) == 0 || interrupted && isUnrecognizable
}

// formatMark returns the path of the file that holds a disk's identity while the disk is being formatted. The
// agent does not mount the disk until that file is gone.
func (k *DiskDriver) formatMark(want *resource.DataDisk) string {
	return filepath.Join(k.stateDir, "formatting-"+want.ID)
}

// wasFormatting reports whether the formatting of d was interrupted.
func (k *DiskDriver) wasFormatting(want *resource.DataDisk, d api.Disk) (bool, error) {
	identity, err := os.ReadFile(k.formatMark(want))
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return string(identity) == d.Identity(), err
}

// makeFilesystem creates the declared file system on a device and verifies it. It then deletes the file that
// marks the formatting as unfinished.
func (k *DiskDriver) makeFilesystem(want *resource.DataDisk, device *os.File) error {
	var err error
	if want.Filesystem == resource.BlueStore {
		err = labelDevice(want.ID, device)
	} else {
		args := append(slices.Clone(mkfsArgs[want.Filesystem]), uuidArgument(want), device.Name())
		_, err = tool.Output(k.m.Log, "mkfs."+want.Filesystem, args...)
	}
	if err != nil {
		return err
	}
	if err := device.Sync(); err != nil {
		return err
	}
	kind, id, err := ondisk.ReadSuperblock(device)
	if err != nil {
		return fmt.Errorf("the new file system reads back as %s %s, %v", kind, id, err)
	}
	if kind != want.Filesystem || id != want.ID {
		return fmt.Errorf("the new file system reads back as %s %s", kind, id)
	}
	k.Remarks.Add(want.Path, "it was formatted as %s", want.Filesystem)
	if err := os.Remove(k.formatMark(want)); err != nil {
		return err
	}
	return atomicfile.SyncDir(k.stateDir)
}

// mkfsArgs holds the mkfs arguments that precede the UUID for each file system. They
// force creation, because the agent's check for a blank disk is stricter than that of
// mkfs.
var mkfsArgs = map[string][]string{
	"xfs":   {"-q", "-f", "-m"},
	"ext4":  {"-q", "-F", "-U"},
	"btrfs": {"-q", "-f", "-U"},
}

func uuidArgument(want *resource.DataDisk) string {
	if want.Filesystem == "xfs" {
		return "uuid=" + want.ID
	}
	return want.ID
}

func (k *DiskDriver) checkStateNotHidden(at string) error {
	state, err := filepath.EvalSymlinks(k.stateDir)
	if err != nil {
		return err
	}
	if state == at || strings.HasPrefix(state, at+"/") {
		return fmt.Errorf("mounting a disk at %s would hide the agent's state directory (%s); declare another path", at, state)
	}
	return nil
}

// mount mounts device at the declared path, without following symbolic links. device is the path of the disk d,
// or of the decrypted volume on d. It then creates the marker that lets the disk's containers start.
func (k *DiskDriver) mount(want *resource.DataDisk, d api.Disk, device string) error {
	if err := k.checkStateNotHidden(want.Path); err != nil {
		return err
	}
	if err := os.MkdirAll(want.Path, 0o755); err != nil {
		return err
	}
	dir, name, err := safepath.OpenParent(want.Path)
	if err != nil {
		return err
	}
	defer unix.Close(dir)
	at, err := unix.Openat(dir, name, unix.O_PATH|unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return safepath.WrapErrno("open", want.Path, err)
	}
	defer unix.Close(at)
	// Mount on the open directory, so that nobody can replace the path with a symbolic link first.
	target := fmt.Sprintf("/proc/self/fd/%d", at)
	if want.Filesystem == resource.BlueStore {
		err = mountDevice(want, device, target)
	} else {
		err = unix.Mount(device, target, want.Filesystem, unix.MS_NOATIME|unix.MS_NODEV|unix.MS_NOSUID, "")
	}
	if err != nil {
		return fmt.Errorf("mounting %s (%s) at %s: %w", d.Path, d.Describe(), want.Path, err)
	}
	return os.MkdirAll(k.m.mountedMark(want.ID), 0o755)
}

// holdsState reports whether the agent's state is on the file system mounted at a path.
func (k *DiskDriver) holdsState(at string) bool {
	// Device numbers alone are not enough, because btrfs gives each subvolume its own.
	if strings.HasPrefix(k.stateDir, at+"/") {
		return true
	}
	var state, mount unix.Stat_t
	return unix.Stat(k.stateDir, &state) == nil && unix.Stat(at, &mount) == nil && state.Dev == mount.Dev
}

// Remove unmounts a disk, or detaches the stale mount of a pulled one. The data is
// kept.
func (k *DiskDriver) Remove(at string) error {
	current, err := k.Read(at)
	if err != nil {
		return err
	}
	if current == nil {
		removeMountPoint(at)
		return nil
	}
	flags := 0
	if current[resource.FieldID] == resource.Gone {
		flags = unix.MNT_DETACH
	} else if k.holdsState(at) {
		// The state cannot move while the agent has it open. Only check that a move is possible, and
		// leave it to the caller, which learns of it through StateOn.
		move, err := k.m.planMove(k.stateDir, at)
		if err != nil {
			return err
		}
		move.close()
		k.stateOn = at
		return fmt.Errorf("the agent's state (%s) is on this disk; "+
			"muster-host run will move it to the file system below %s and then unmount the disk", k.stateDir, at)
	}
	if err := k.unmount(at, flags); err != nil {
		return err
	}
	removeMountPoint(at)
	id := current[resource.FieldID]
	return errors.Join(atomicfile.RemoveIfExists(k.m.mountedMark(id)), k.deleteRecord(id))
}

// unmount unmounts the disk at a path, and closes its volume if it is encrypted. flags are those of umount2(2).
func (k *DiskDriver) unmount(at string, flags int) error {
	mounts, err := k.m.mountsAt(at)
	if err != nil {
		return err
	}
	if len(mounts) == 0 {
		return nil
	}
	top := mounts[len(mounts)-1]
	if top.Filesystem == "btrfs" {
		interruptScrub(at)
	}
	// Ask the kernel to close the volume as soon as it is unmounted. The agent finds the volume through the
	// mount, so if it unmounted first and was then interrupted, the volume would stay open.
	if p, encrypted := k.m.mappingOf(top); encrypted {
		if err := errors.Join(atomicfile.RemoveIfExists(k.m.mountedMark(p.ID)), k.m.closeWhenIdle(p.ID)); err != nil {
			return err
		}
	}
	err = unix.Unmount(at, flags)
	if errors.Is(err, unix.EBUSY) {
		return errors.New("the disk is still in use; will retry")
	}
	return safepath.WrapErrno("unmount", at, err)
}

func removeMountPoint(at string) {
	setImmutable(at, false) // an empty mount point may be immutable, to keep anyone from writing into it
	_ = unix.Rmdir(at)      // fails if the directory is not empty
}
