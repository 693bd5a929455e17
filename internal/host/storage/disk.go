package storage

import (
	"cmp"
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
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/atomicfile"
)

// DataDisks finds, unlocks and mounts the machine's declared disks, and moves the agent's state
// off them.
type DataDisks struct {
	*hardware.System
	// Keys is nil in a process that is not a quorum member, where encrypted disks stay locked.
	Keys DiskKeys
}

// DiskDriver manages declared data disks. It formats only blank disks, and disks that
// it had already started to format.
type DiskDriver struct {
	Remarks tool.Remarks // by mount point

	m *DataDisks
	// stateDir is the agent's state directory, which holds the markers for formatting
	// in progress.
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
	at = escapeMount(at)
	return slices.DeleteFunc(all, func(on hardware.Mount) bool { return on.Path != at }), err
}

// escapeMount escapes a path as the kernel's mount tables do.
func escapeMount(path string) string {
	return strings.NewReplacer(" ", `\040`, "\t", `\011`, "\n", `\012`, `\`, `\134`).Replace(path)
}

// DiskPresence returns a string that changes whenever one of the disks is plugged in,
// unplugged, mounted or unmounted, or the keys of an encrypted one change.
func (m *DataDisks) DiskPresence(all []resource.DataDisk) string {
	text := m.DiskAvailability(all)
	for _, k := range all {
		mounts, _ := m.mountsAt(k.Path) // treat errors as not mounted
		text += fmt.Sprintln(len(mounts))
	}
	return text
}

// DiskAvailability is the part of DiskPresence that an apply does not change.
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

func (m *DataDisks) sysDir(d api.Disk) string {
	return path.Join("block", strings.ReplaceAll(strings.TrimPrefix(d.Path, m.Dev+"/"), "/", "!"))
}

// Read returns the disk mounted at a path. It fails while the agent's old state remains
// on that disk, so that the disk does not count as released.
func (k *DiskDriver) Read(at string) (resource.State, error) {
	if p, err := readMark(k.stateDir, movedMark); err == nil && p.Disk.Path == at {
		return nil, errors.New("the agent's state was moved off this disk, but the old copy has not been erased yet; muster-host run will erase it")
	}
	s, d, err := k.m.mountedAt(at)
	if declared, found := k.lastSeenOn(s[resource.FieldID]); found && d.IsNamedBy(declared.KnownAs) {
		s[resource.FieldIdentity] = declared.KnownAs
	}
	return s, err
}

// mountedAt returns the state of the mount at a path, or nil if there is none, and its disk.
func (m *DataDisks) mountedAt(at string) (resource.State, api.Disk, error) {
	all, err := m.mountsAt(at)
	if err != nil || len(all) == 0 {
		return nil, api.Disk{}, err
	}
	disks, err := hardware.ReadDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return nil, api.Disk{}, err
	}
	on := all[len(all)-1]
	if holdsDevice(on) {
		on.Filesystem = resource.BlueStore
	}
	s := resource.State{resource.FieldType: string(resource.KindDisk), resource.FieldFilesystem: on.Filesystem,
		resource.FieldID: resource.Gone, resource.FieldIdentity: ""}
	p, encrypted := m.mappingOf(on)
	if encrypted {
		_, err := os.Stat(m.mountedMark(p.ID))
		s[resource.FieldEncrypted], s[resource.FieldUnlocked] = resource.Yes, resource.YesNo(err == nil)
	}
	for _, d := range disks {
		device := d.Path
		if encrypted && m.isMappedBy(d, p) {
			device = path.Join(m.Dev, p.Device)
		} else if m.deviceNumber(d) != on.Device && d.Path != on.Source { // btrfs uses its own device numbers
			continue
		}
		s[resource.FieldIdentity] = d.Identity()
		f, err := os.Open(device)
		if err != nil {
			return nil, d, err
		}
		defer f.Close()
		_, s[resource.FieldID], err = ondisk.ReadSuperblock(f)
		if on.Filesystem == resource.BlueStore && err == nil && !providesDevice(at, s[resource.FieldID], f) {
			s[resource.FieldID] = resource.Gone
		}
		return s, d, err
	}
	if !strings.HasPrefix(on.Source, m.Dev+"/") { // the mount was never backed by a disk
		s[resource.FieldID] = ""
	}
	return s, api.Disk{}, nil
}

// Put mounts a disk, formatting it first if it is blank.
func (k *DiskDriver) Put(want *resource.DataDisk, current resource.State) error {
	switch {
	case current[resource.FieldID] == resource.Gone: // the stale mount of a pulled disk is unusable
		if err := k.unmount(want.Path, unix.MNT_DETACH); err != nil {
			return err
		}
	case current != nil:
		return k.keepMount(want, current)
	}
	if want.Encrypted {
		return k.putEncrypted(want)
	}
	d, f, err := openUnused(k.m.System, want.Identity, want.ID)
	if errors.Is(err, errUnplugged) {
		return missingDisk(want)
	} else if err != nil {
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

// keepMount accepts an existing mount of the declared disk. That may be known under its other
// identity, or the agent may have stopped just after mounting it.
func (k *DiskDriver) keepMount(want *resource.DataDisk, current resource.State) error {
	_, d, err := k.m.mountedAt(want.Path)
	switch {
	case err != nil || !d.IsNamedBy(want.Identity) || current[resource.FieldID] != want.ID || current[resource.FieldFilesystem] != want.Filesystem:
		return fmt.Errorf("something else is mounted at %s: %s %s on %s", want.Path, current[resource.FieldFilesystem], cmp.Or(current[resource.FieldID], "unknown"), cmp.Or(current[resource.FieldIdentity], "unknown"))
	case !want.Encrypted:
	case current[resource.FieldEncrypted] != resource.Yes:
		return errors.New("the disk was formatted without encryption, and cannot be encrypted in place; remove it from the fleet, erase it and adopt it again")
	default:
		if err := os.MkdirAll(k.m.mountedMark(want.ID), 0o755); err != nil {
			return err
		}
	}
	return k.saveRecord(want, d)
}

func missingDisk(want *resource.DataDisk) error {
	return fmt.Errorf("disk %s (%s) is missing", want.ID, want.Identity)
}

// ensureFilesystem ensures that the disk has the declared file system. f is the
// exclusively opened disk. It is closed before formatting, because mkfs needs exclusive
// access; a second descriptor keeps the device name from being reused meanwhile.
func (k *DiskDriver) ensureFilesystem(want *resource.DataDisk, d api.Disk, f *os.File) error {
	again, err := k.wasFormatting(want, d)
	if err != nil {
		return err
	}
	found, err := ondisk.Contents(f, d.Size)
	if err != nil {
		return err
	}
	kind, id, err := ondisk.ReadSuperblock(f)
	ours := kind == want.Filesystem && id == want.ID && len(found) == 1
	switch {
	case err != nil:
		return err
	case ours && !again:
		f.Close()
		return nil
	case len(found) == 0 && !ondisk.BlankThroughout(f, d.Size):
		found = []api.Content{{Kind: "unknown"}}
	}
	if len(found) > 0 && !ours && !(again && len(found) == 1 && found[0].Kind == "unknown") {
		return fmt.Errorf("refusing to write to a disk that is not blank and does not have ID %s: it contains %s", want.ID, disklayout.DescribeContent(found[0]))
	}
	if err := k.checkDeclaredDisk(want, d); err != nil && !ours {
		return err
	}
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

// formatMark returns the file that names a disk while it is being formatted. The disk is not
// mounted until the file is gone.
func (k *DiskDriver) formatMark(want *resource.DataDisk) string {
	return filepath.Join(k.stateDir, "formatting-"+want.ID)
}

// wasFormatting reports whether the formatting of d was interrupted.
func (k *DiskDriver) wasFormatting(want *resource.DataDisk, d api.Disk) (bool, error) {
	begun, err := os.ReadFile(k.formatMark(want))
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return string(begun) == d.Identity(), err
}

// makeFilesystem completes the formatting by creating the file system on a device.
func (k *DiskDriver) makeFilesystem(want *resource.DataDisk, device *os.File) error {
	var err error
	if want.Filesystem == resource.BlueStore {
		err = labelDevice(want.ID, device)
	} else {
		_, err = tool.Output(k.m.Log, "mkfs."+want.Filesystem, append(slices.Clone(mkfsArgs[want.Filesystem]), uuidArgument(want), device.Name())...)
	}
	if err != nil {
		return err
	}
	if err := device.Sync(); err != nil {
		return err
	}
	if kind, id, err := ondisk.ReadSuperblock(device); err != nil || kind != want.Filesystem || id != want.ID {
		return fmt.Errorf("the new file system reads back as %s %s, %v", kind, id, err)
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
	if err == nil && (state == at || strings.HasPrefix(state, at+"/")) {
		err = fmt.Errorf("mounting a disk at %s would hide the agent's state directory (%s); declare another path", at, state)
	}
	return err
}

// mount mounts device, which is d or its volume, at the declared path without following
// symbolic links.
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
	target := fmt.Sprintf("/proc/self/fd/%d", at)
	if want.Filesystem == resource.BlueStore {
		err = mountDevice(want, device, target)
	} else {
		err = unix.Mount(device, target, want.Filesystem, unix.MS_NOATIME|unix.MS_NODEV|unix.MS_NOSUID, "")
	}
	if err != nil {
		return fmt.Errorf("mounting %s (%s) at %s: %w", d.Path, d.Describe(), want.Path, err)
	}
	return nil
}

// holdsState reports whether the agent's state is on the file system mounted at a path.
func (k *DiskDriver) holdsState(at string) bool {
	var state, exists unix.Stat_t
	if strings.HasPrefix(k.stateDir, at+"/") { // btrfs gives each subvolume its own device number
		return true
	}
	return unix.Stat(k.stateDir, &state) == nil && unix.Stat(at, &exists) == nil && state.Dev == exists.Dev
}

// Remove unmounts a disk, or detaches the stale mount of a pulled one. The data is
// kept.
func (k *DiskDriver) Remove(at string) error {
	current, err := k.Read(at)
	if err != nil {
		return err
	} else if current == nil {
		removeMountPoint(at)
		return nil
	}
	how := 0
	if current[resource.FieldID] == resource.Gone {
		how = unix.MNT_DETACH
	} else if k.holdsState(at) {
		move, err := k.m.planMove(k.stateDir, at)
		if err != nil {
			return err
		}
		move.close()
		k.stateOn = at
		return fmt.Errorf("the agent's state (%s) is on this disk; muster-host run will move it to the file system below %s and then unmount the disk", k.stateDir, at)
	}
	if err := k.unmount(at, how); err != nil {
		return err
	}
	removeMountPoint(at)
	return k.deleteRecord(current[resource.FieldID])
}

// unmount unmounts a disk, and closes its volume if it is encrypted.
func (k *DiskDriver) unmount(at string, how int) error {
	mounts, err := k.m.mountsAt(at)
	if err != nil || len(mounts) == 0 {
		return err
	}
	if mounts[len(mounts)-1].Filesystem == "btrfs" {
		interruptScrub(at)
	}
	// This comes first, because nothing would lead to the volume after an interruption.
	if p, encrypted := k.m.mappingOf(mounts[len(mounts)-1]); encrypted {
		if err := errors.Join(atomicfile.RemoveIfExists(k.m.mountedMark(p.ID)), k.m.closeWhenIdle(p.ID)); err != nil {
			return err
		}
	}
	if err = unix.Unmount(at, how); errors.Is(err, unix.EBUSY) {
		return errors.New("the disk is still in use; will retry")
	}
	return safepath.WrapErrno("unmount", at, err)
}

func removeMountPoint(at string) {
	setImmutable(at, false)
	_ = unix.Rmdir(at) // fails if the directory is not empty
}
