package hardware

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"sort"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
)

// ReadDisks is ReadAllDisks without the unusable drives.
func ReadDisks(sys, proc fs.FS, dev string) ([]api.Disk, error) {
	disks, err := ReadAllDisks(sys, proc, dev)
	return slices.DeleteFunc(disks, func(d api.Disk) bool { return d.Unusable != "" }), err
}

// These are the reasons why a drive is unusable. sysfs shows only the symptom, not its exact cause.
const (
	noCapacity = "it reports no capacity: it has failed, is busy erasing itself, " +
		"or has a sector size that Linux cannot use, such as 520 bytes"
	noNamespace = "it is an NVMe drive without a namespace that Linux can use"
)

// ReadAllDisks lists the drives known to the kernel without opening them. It does not need
// udev. Mounts and other users of a disk are listed among its contents.
func ReadAllDisks(sys, proc fs.FS, dev string) ([]api.Disk, error) {
	entries, err := fs.ReadDir(sys, "block")
	if err != nil {
		return nil, fmt.Errorf("listing disks: %w", err)
	}
	used := readDeviceUsers(proc)
	disks := []api.Disk{}
	for _, e := range entries {
		d, ok := readDisk(sys, e.Name(), used)
		if ok {
			d.Path = path.Join(dev, strings.ReplaceAll(e.Name(), "!", "/")) // sysfs writes "/" in a device name as "!"
			disks = append(disks, d)
		}
	}
	disks = append(disks, emptyNVMeDrives(sys, dev, disks)...)
	sort.Slice(disks, func(i, k int) bool { return comparePaths(disks[i].Path, disks[k].Path) < 0 })
	return withoutDeadPaths(disks), nil
}

// emptyNVMeDrives returns, as unusable disks, the local NVMe controllers that have no namespace among
// the given disks. Such controllers are worth listing, because the data of a detached namespace is still on the drive.
func emptyNVMeDrives(sys fs.FS, dev string, disks []api.Disk) (all []api.Disk) {
	controllers, _ := fs.Glob(sys, "class/nvme/nvme*")
	for _, dir := range controllers {
		read := func(name string) string { return ReadAttribute(sys, path.Join(dir, name)) }
		d := api.Disk{Path: path.Join(dev, path.Base(dir)), Transport: "NVMe", SSD: true,
			Model: read("model"), Serial: read("serial"), Unusable: noNamespace}
		listed := slices.ContainsFunc(disks, func(o api.Disk) bool { return o.Transport == "NVMe" && o.Serial == d.Serial })
		starting := oneOf(read("state"), "new", "connecting")
		if read("transport") == "pcie" && !listed && !starting {
			all = append(all, d)
		}
	}
	return all
}

// withoutDeadPaths removes each unusable device that is another path to a listed drive. If all paths to
// a drive are unusable, it keeps the first.
func withoutDeadPaths(disks []api.Disk) []api.Disk {
	listed := map[string]bool{}
	for _, d := range disks {
		if d.Unusable == "" {
			listed[d.PreciseIdentity()] = true
		}
	}
	return slices.DeleteFunc(disks, func(d api.Disk) bool {
		id := d.PreciseIdentity()
		if d.Unusable == "" || id == "" {
			return false
		}
		isRepeated := listed[id]
		listed[id] = true
		return isRepeated
	})
}

// ClearSharedIdentities clears the serial number and WWN of disks that are no evidence
// of this machine's identity: those seen from inside a container, and those without a
// device node. Otherwise two containers on one host would look like the same machine.
func (m *System) ClearSharedIdentities(disks []api.Disk) []api.Disk {
	inside := m.inContainer()
	for i := range disks {
		if inside || !isBlockDevice(disks[i].Path) {
			disks[i].Serial, disks[i].WWN = "", ""
		}
	}
	return disks
}

func isBlockDevice(file string) bool {
	st, err := os.Stat(file)
	if err != nil {
		return false
	}
	return st.Mode()&(os.ModeDevice|os.ModeCharDevice) == os.ModeDevice
}

// inContainer reports whether this is a container, using the markers left by Docker,
// Podman, systemd and LXC.
func (m *System) inContainer() bool {
	for _, mark := range []string{".dockerenv", "run/.containerenv", "run/systemd/container"} {
		if _, err := os.Lstat(filepath.Join(m.Root, mark)); err == nil {
			return true
		}
	}
	environ, _ := fs.ReadFile(m.Proc, "1/environ")
	return bytes.HasPrefix(environ, []byte("container=")) || bytes.Contains(environ, []byte("\x00container="))
}

// comparePaths orders shorter device paths first, so that sdz comes before sdaa.
func comparePaths(a, b string) int {
	if len(a) != len(b) {
		return len(a) - len(b)
	}
	return strings.Compare(a, b)
}

// readDisk reads one block device. It skips loop devices, RAM disks, device-mapper
// devices and optical drives.
func readDisk(sys fs.FS, name string, used map[string]api.Content) (api.Disk, bool) {
	dir := path.Join("block", name)
	if _, err := fs.Stat(sys, path.Join(dir, "device")); err != nil {
		return api.Disk{}, false
	}
	read := func(rel string) string { return ReadAttribute(sys, path.Join(dir, rel)) }
	sectors, err := strconv.ParseInt(read("size"), 10, 64)
	if err != nil {
		return api.Disk{}, false
	}
	if sectors < 0 || sectors > 1<<53 { // the size in bytes must fit in an int64
		return api.Disk{}, false
	}
	if read("hidden") == "1" || !isDisk(name, read("device/type")) {
		return api.Disk{}, false
	}
	d := api.Disk{
		Vendor: read("device/vendor"), Model: read("device/model"), Size: sectors * 512,
		SSD: read("queue/rotational") == "0", Removable: read("removable") == "1",
		Zoned:  read("queue/zoned") == "host-managed" || read("device/type") == scsiZoned,
		Remote: isRemote(sys, dir), USB: isOnUSB(sys, dir),
	}
	if size, _ := strconv.Atoi(read("queue/logical_block_size")); size > 512 {
		d.SectorSize = size
	}
	switch {
	case strings.HasPrefix(name, "nvme"):
		d.Transport, d.Vendor = "NVMe", ""
		d.Serial, d.WWN = read("device/serial"), parseWWN(cmp.Or(read("wwid"), read("nguid"), read("eui")))
	case strings.HasPrefix(name, "vd"):
		d.Transport, d.Vendor = "virtio", ""
		d.Serial = read("serial")
	case strings.HasPrefix(name, "mmcblk"):
		d.Transport = "MMC"
		d.Model = read("device/name")
		d.Serial = strings.TrimPrefix(read("device/serial"), "0x")
	default:
		d.Transport = "SCSI"
		if d.Vendor == "ATA" {
			d.Transport = "ATA"
		}
		d.Serial, d.WWN = readSCSISerial(sys, path.Join(dir, "device/vpd_pg80")), parseWWN(read("device/wwid"))
	}
	if sectors == 0 {
		d.Unusable = noCapacity
		return d, !d.Remote && !isEmptySlot(d)
	}
	d.Contents = usersOfDisk(sys, dir, used)
	if read("ro") == "1" {
		d.Contents = append(d.Contents, api.Content{Kind: disklayout.ContentInUse, Name: "write protection"})
	}
	return d, true
}

// isEmptySlot reports whether a device without capacity is a card reader or a BMC's virtual drive
// with no medium. A drive in a hot-plug bay may claim to be removable too, but has a WWN.
func isEmptySlot(d api.Disk) bool {
	if d.RealWWN() != "" {
		return false
	}
	return d.Removable || d.USB || strings.Contains(strings.ToLower(d.Model), "virtual")
}

// isOnUSB reports whether the block device in dir is attached by USB.
func isOnUSB(sys fs.FS, dir string) bool {
	devicePath, _ := fs.ReadLink(sys, dir)
	return strings.Contains(devicePath, "/usb")
}

// remoteTarget matches the sysfs path of a device behind Fibre Channel or iSCSI.
var remoteTarget = regexp.MustCompile(`/host\d+/(rport-[\d:-]+|session\d+)/target`)

// isRemote reports whether the block device in dir is on a storage network.
func isRemote(sys fs.FS, dir string) bool {
	if to, _ := fs.ReadLink(sys, dir); remoteTarget.MatchString(to) {
		return true
	}
	// An NVMe namespace belongs to a controller or, with multipathing, to a subsystem of several.
	transports, _ := fs.Glob(sys, path.Join(dir, "device/nvme*/transport"))
	return slices.ContainsFunc(append(transports, path.Join(dir, "device/transport")), func(name string) bool {
		return oneOf(ReadAttribute(sys, name), "fc", "rdma", "tcp")
	})
}

// scsiZoned is the SCSI device type of a host-managed zoned drive.
const scsiZoned = "20"

// isDisk reports whether a block device with this device/type attribute is a whole disk.
func isDisk(name, kind string) bool {
	if number, ok := strings.CutPrefix(name, "mmcblk"); ok {
		// Hardware partitions, such as mmcblk0boot0 and mmcblk0rpmb, look like disks.
		_, err := strconv.Atoi(number)
		return err == nil
	}
	// Only SCSI devices have a numeric type. Type 0 is an ordinary disk, and 14 a reduced block command disk.
	return oneOf(kind, "", "0", "14", scsiZoned)
}

func oneOf(s string, all ...string) bool { return slices.Contains(all, s) }

// ReadAttribute returns a sysfs attribute as one line of printable text.
func ReadAttribute(sys fs.FS, name string) string {
	b, err := fs.ReadFile(sys, name)
	if err != nil {
		return ""
	}
	return inventory.Printable(b)
}

// parseWWN normalizes a disk identifier from sysfs, or returns "" unless it is of a kind that is globally
// unique. An identifier that a driver derived from the serial number ("t10.", "nvme.") says no more than
// the serial number does.
func parseWWN(s string) string {
	s = strings.ToLower(s)
	for _, p := range []string{"naa.", "eui.", "uuid."} {
		if strings.HasPrefix(s, p) {
			return s
		}
	}
	plain := strings.NewReplacer("-", "", " ", "").Replace(s)
	if len(plain) >= 16 && strings.Trim(plain, "0123456789abcdef") == "" {
		return plain
	}
	return ""
}

// readSCSISerial reads a SCSI unit's serial number from VPD page 0x80 (SPC, 7.7.11).
func readSCSISerial(sys fs.FS, name string) string {
	b, err := fs.ReadFile(sys, name)
	if err != nil {
		return ""
	}
	if len(b) < 4 || b[1] != 0x80 {
		return ""
	}
	length := int(binary.BigEndian.Uint16(b[2:]))
	return inventory.Printable(b[4:min(4+length, len(b))])
}

// readDeviceUsers maps device numbers ("8:1") and names to the mount or swap area that
// uses them.
func readDeviceUsers(proc fs.FS) map[string]api.Content {
	all := map[string]api.Content{}
	mounts, _ := ReadMounts(proc)
	for _, m := range mounts {
		mounted := api.Content{Kind: disklayout.ContentMounted, Name: m.Path}
		all[m.Device] = cmp.Or(all[m.Device], mounted)
		if name := path.Base(m.Source); strings.HasPrefix(m.Source, "/dev/") { // btrfs uses its own device numbers
			all[name] = cmp.Or(all[name], mounted)
		}
	}
	b, _ := fs.ReadFile(proc, "swaps")
	for line := range strings.Lines(string(b)) {
		if f := strings.Fields(line); len(f) > 1 && f[1] == "partition" {
			all[path.Base(f[0])] = api.Content{Kind: disklayout.ContentInUse, Name: "swap"}
		}
	}
	return all
}

// usersOfDisk returns the uses of a disk and its partitions: mounts, swap, and other
// block devices that hold them.
func usersOfDisk(sys fs.FS, dir string, used map[string]api.Content) []api.Content {
	parts := []string{dir}
	entries, _ := fs.ReadDir(sys, dir)
	for _, e := range entries {
		if _, err := fs.Stat(sys, path.Join(dir, e.Name(), "partition")); err == nil {
			parts = append(parts, path.Join(dir, e.Name()))
		}
	}
	var all []api.Content
	add := func(c api.Content, ok bool) {
		if ok && !slices.Contains(all, c) {
			all = append(all, c)
		}
	}
	for _, p := range parts {
		c, ok := used[ReadAttribute(sys, path.Join(p, "dev"))]
		add(c, ok)
		c, ok = used[path.Base(p)]
		add(c, ok)
		holders, _ := fs.ReadDir(sys, path.Join(p, "holders"))
		for _, h := range holders {
			add(useByHolder(sys, h.Name(), used), true)
		}
	}
	return all
}

// useByHolder describes how a disk is used by the named block device, which is stacked on top of the disk.
// If that device is one of muster's encrypted volumes and is mounted, the disk counts as mounted there too.
func useByHolder(sys fs.FS, holder string, used map[string]api.Content) api.Content {
	if p, ok := ReadMapping(sys, holder); ok {
		for _, key := range []string{p.Number, p.Device, MappingPrefix + p.ID} {
			if c, found := used[key]; found {
				return c
			}
		}
	}
	return api.Content{Kind: disklayout.ContentInUse, Name: holder}
}
