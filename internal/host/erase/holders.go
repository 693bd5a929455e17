package erase

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
)

// A stack lists the sysfs directories of a disk, its partitions and every block device on top
// of them. Each device comes before the devices that it is built on.
type stack []string

// addToStack appends everything that is built on the device dir to s, followed by dir itself.
func (e *eraser) addToStack(s stack, dir string) stack {
	if slices.Contains(s, dir) {
		return s
	}
	for _, above := range e.devicesOn(dir) {
		s = e.addToStack(s, above)
	}
	return append(s, dir)
}

// devicesOn returns the sysfs directories of a device's partitions and holders. A holder is a device that
// is built on it, such as an md array or a device-mapper volume.
func (e *eraser) devicesOn(dir string) (all []string) {
	for _, p := range e.glob(dir + "/" + path.Base(dir) + "*/partition") {
		all = append(all, path.Dir(p))
	}
	for _, h := range e.glob(dir + "/holders/*") {
		all = append(all, "block/"+path.Base(h))
	}
	return all
}

func (s stack) has(name string) bool {
	return slices.ContainsFunc(s, func(dir string) bool { return path.Base(dir) == name })
}

// release stops the md arrays and device-mapper volumes that lie wholly on a disk, topmost first. If
// anything uses the disk or one of those devices, it fails and stops nothing.
func (j *job) release(ctx context.Context, d *disk) error {
	s := j.addToStack(nil, d.dir)
	isDiskOrPartition := func(dir string) bool { return dir == d.dir || j.attribute(dir, "partition") != "" }
	holders := slices.DeleteFunc(slices.Clone(s), isDiskOrPartition)
	for _, dir := range s {
		if err := j.checkNotMounted(dir); err != nil {
			return err
		}
	}
	for _, dir := range holders {
		if err := j.checkRemovable(s, dir); err != nil {
			return err
		}
	}
	if err := j.checkNotInPool(ctx, d, s); err != nil {
		return err
	}
	for _, check := range []func(stack) error{j.checkVolumeGroups, j.checkNotOpen, j.checkNotClaimed} {
		if err := check(s); err != nil {
			return err
		}
	}
	for _, dir := range holders {
		name := j.describe(dir)
		if err := j.takeDown(dir); err != nil {
			return inUse("stop what uses it", "cannot take down %s: %v", name, err)
		}
		j.note("took down " + name + ", which was idle")
	}
	return nil
}

func inUse(nextStep, format string, args ...any) *failure {
	return fail(api.ErasureReasonInUse, nextStep+", then erase the disk again", "the disk is in use: "+format, args...)
}

func heldByKernel(name string) error {
	return inUse("find the user with lsns -t mnt and findmnt -N, and stop it",
		"%s is held exclusively, for example by a mount in a container or by another erasure", name)
}

// deviceFile returns the path in /dev of the device with the sysfs directory dir.
func (e *eraser) deviceFile(dir string) string {
	// sysfs writes a slash in a device's name as "!", as in cciss!c0d0.
	return path.Join(e.machine.Dev, strings.ReplaceAll(path.Base(dir), "!", "/"))
}

// describe returns the path by which an operator knows the device with the sysfs directory dir.
func (e *eraser) describe(dir string) string {
	if name := e.attribute(dir, "dm/name"); name != "" {
		return path.Join(e.machine.Dev, "mapper", name)
	}
	return e.deviceFile(dir)
}

// deviceAt returns the sysfs directory in s of the device that the named device file refers to, or "".
func (e *eraser) deviceAt(s stack, name string) string {
	// Do not stat a path outside /dev, because it may be on a network file system that hangs.
	if !strings.HasPrefix(name, "/dev/") && !strings.HasPrefix(name, e.machine.Dev+"/") {
		return ""
	}
	var st unix.Stat_t
	if err := unix.Stat(name, &st); err != nil {
		return ""
	}
	number := fmt.Sprintf("%d:%d", unix.Major(st.Rdev), unix.Minor(st.Rdev))
	for _, dir := range s {
		switch st.Mode & unix.S_IFMT {
		case unix.S_IFBLK:
			if e.attribute(dir, "dev") == number {
				return dir
			}
		case unix.S_IFCHR:
			// A disk also has a character device, such as /dev/sg0 or /dev/ng0n1, which may be passed
			// through to a virtual machine.
			base := path.Base(name)
			isSCSIGeneric := e.attribute(dir, "device/scsi_generic/"+base+"/dev") == number
			isNVMeGeneric := strings.Replace(base, "ng", "nvme", 1) == path.Base(dir)
			if isSCSIGeneric || isNVMeGeneric {
				return dir
			}
		}
	}
	return ""
}

func (e *eraser) checkNotMounted(dir string) error {
	if use, used := e.machine.DeviceUse(dir); used {
		if use.Kind == disklayout.ContentMounted {
			return inUse("unmount it", "%s is mounted on %s", e.describe(dir), use.Name)
		}
		return inUse("run swapoff", "%s is a swap area", e.describe(dir))
	}
	if pools := e.glob("fs/btrfs/*/devices/" + path.Base(dir)); len(pools) > 0 {
		uuid := strings.Split(pools[0], "/")[2]
		return inUse("remove it from the file system", "%s belongs to the mounted btrfs file system %s", e.describe(dir), uuid)
	}
	return nil
}

// checkRemovable fails unless the device dir is an md array or a device-mapper volume, and is built only
// on devices in s.
func (e *eraser) checkRemovable(s stack, dir string) error {
	if e.attribute(dir, "dm/name") == "" && e.attribute(dir, "md/array_state") == "" {
		return inUse("stop that device", "%s holds it", e.describe(dir))
	}
	for _, below := range e.glob(dir + "/slaves/*") {
		if !s.has(path.Base(below)) {
			return inUse("take the disk out of it, or stop it if none of its data is needed (mdadm --stop, vgchange -an)",
				"it is part of %s, which also uses %s", e.describe(dir), e.deviceFile(below))
		}
	}
	return nil
}

// checkNotInPool fails if a device in s is a member of an imported ZFS pool. It asks zpool, because ZFS
// does not hold an offline member open. A ZFS label alone is no proof, because a replaced disk keeps its label.
func (j *job) checkNotInPool(ctx context.Context, d *disk, s stack) error {
	if !slices.ContainsFunc(d.Contents, func(c api.Content) bool { return strings.HasPrefix(c.Kind, disklayout.ContentPool) }) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	out, _ := j.tool(ctx, nil, "zpool", "status", "-P") // it fails on a machine without ZFS
	if ctx.Err() != nil {
		return inUse("repair the machine's ZFS pools", "it has a ZFS label, and zpool status does not answer")
	}
	var pool string
	for line := range strings.Lines(string(out)) {
		f := strings.Fields(line)
		if len(f) > 1 && f[0] == "pool:" {
			pool = f[1]
		} else if len(f) > 1 && j.deviceAt(s, f[0]) != "" {
			return inUse("replace or detach it, or export the pool", "%s is a member of the imported ZFS pool %s", f[0], pool)
		}
	}
	return nil
}

// checkVolumeGroups fails if a device in s is a physical volume of an LVM volume group that has an active
// logical volume on another disk. sysfs does not show that relation if no active volume uses this device.
func (e *eraser) checkVolumeGroups(s stack) error {
	for _, volume := range e.glob("block/dm-*") {
		id, isLVM := strings.CutPrefix(e.attribute(volume, "dm/uuid"), "LVM-")
		if !isLVM || len(id) < 32 || slices.Contains(s, volume) {
			continue
		}
		// The ID begins with the UUID of the volume group, which LVM's metadata writes with dashes.
		group := strings.Join([]string{id[:6], id[6:10], id[10:14], id[14:18], id[18:22], id[22:26], id[26:32]}, "-")
		for _, dir := range s {
			if bytes.Contains(readLVMMetadata(e.deviceFile(dir)), []byte(group)) {
				return inUse("take it out with vgreduce and pvremove, or deactivate the group with vgchange -an",
					"%s is in the volume group of %s, which is active on another disk", e.describe(dir), e.describe(volume))
			}
		}
	}
	return nil
}

// readLVMMetadata returns the default metadata area of a physical volume, or nil for another device.
func readLVMMetadata(node string) []byte {
	f, err := os.Open(node)
	if err != nil {
		return nil
	}
	defer f.Close()
	b, _ := io.ReadAll(io.LimitReader(f, 1<<20))
	// LVM puts its label into one of the first four sectors.
	if !bytes.Contains(b[:min(len(b), 4*512)], []byte("LABELONE")) {
		return nil
	}
	return b
}

// checkNotOpen fails if a loop device or another process, such as a virtual machine, has a device in s open.
// Opening the device with O_EXCL would not detect these users.
func (e *eraser) checkNotOpen(s stack) error {
	for _, loop := range e.glob("block/loop*") {
		if dir := e.deviceAt(s, e.attribute(loop, "loop/backing_file")); dir != "" {
			return inUse("detach it with losetup -d", "%s backs %s", e.describe(dir), e.deviceFile(loop))
		}
	}
	links, _ := fs.Glob(e.machine.Proc, "[0-9]*/fd/*")
	for _, link := range links {
		pid, _, _ := strings.Cut(link, "/")
		target, _ := fs.ReadLink(e.machine.Proc, link)
		if dir := e.deviceAt(s, target); dir != "" && pid != strconv.Itoa(os.Getpid()) {
			name, _ := fs.ReadFile(e.machine.Proc, pid+"/comm")
			name = bytes.TrimSpace(name)
			f := inUse("stop that process", "process %s (%s) has %s open", pid, name, e.describe(dir))
			f.heldByTool = packageOfTool[string(name)] != ""
			return f
		}
	}
	return nil
}

// checkNotClaimed fails if something holds one of the topmost devices in s exclusively, such as a mount in
// another namespace. The lower devices are always held, by the devices on top of them.
func (e *eraser) checkNotClaimed(s stack) error {
	for _, dir := range s {
		if e.hasHolder(dir) {
			continue
		}
		f, err := os.OpenFile(e.deviceFile(dir), os.O_RDONLY|unix.O_EXCL, 0)
		if errors.Is(err, unix.EBUSY) {
			return heldByKernel(e.describe(dir))
		}
		f.Close()
	}
	return nil
}

// hasHolder reports whether another device is built on the device dir or on one of its partitions.
func (e *eraser) hasHolder(dir string) bool {
	return len(e.glob(dir+"/holders/*"))+len(e.glob(dir+"/"+path.Base(dir)+"*/holders/*")) > 0
}

// takeDown stops an md array or removes a device-mapper volume. The kernel refuses if the device is open.
func (e *eraser) takeDown(dir string) error {
	name := e.attribute(dir, "dm/name")
	if name == "" {
		return os.WriteFile(filepath.Join(e.sys, dir, "md/array_state"), []byte("clear"), 0o200)
	}
	control, err := os.OpenFile(path.Join(e.machine.Dev, "mapper/control"), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer control.Close()
	request := unix.DmIoctl{Version: [3]uint32{unix.DM_VERSION_MAJOR}, Data_size: unix.SizeofDmIoctl}
	copy(request.Name[:len(request.Name)-1], name)
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, control.Fd(), unix.DM_DEV_REMOVE, uintptr(unsafe.Pointer(&request)))
	if errno != 0 {
		return errno
	}
	return nil
}
