package image

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// ModulesFile is the file in an initrd that names the kernel modules to load on every machine, one per
// line. Device drivers need not be listed, because they are loaded when their devices appear.
const ModulesFile = "/modules.list"

// kernelFlavors maps each kernel flavor to its package.
var kernelFlavors = map[string]struct {
	meta     string // the name of the Debian metapackage, to which the architecture is appended
	physical bool   // boots physical machines, so it needs firmware and microcode
}{
	"cloud":   {"linux-image-cloud-", false},
	"generic": {"linux-image-", true},
}

// initrdModules lists the directories and modules, below the kernel's module directory,
// that an initrd includes. Naming directories picks up the drivers of future kernels.
var initrdModules = slices.Concat(
	// Storage controllers, and the layers on top of them.
	strings.Fields(`drivers/ata drivers/block drivers/md drivers/message drivers/misc/cardreader drivers/mmc drivers/nvdimm
		drivers/acpi/nfit drivers/nvme drivers/scsi drivers/ufs drivers/usb/storage`),
	// NICs, their PHYs, bonds and VLANs.
	strings.Fields(`drivers/net net/8021q`),
	// The buses to which storage controllers and NICs are attached. drivers/pci/controller includes Intel VMD.
	strings.Fields(`drivers/hv drivers/pci/controller drivers/phy drivers/usb/dwc3 drivers/usb/host drivers/virtio`),
	// Keyboards, the BMC and the rest of a console. Text and firmware frame buffers are built in.
	strings.Fields(`drivers/hid drivers/input/keyboard drivers/input/serio drivers/char/ipmi drivers/char/hw_random
		drivers/char/virtio_console`),
	strings.Fields(`fs/btrfs fs/efivarfs fs/ext4 fs/fat fs/fuse/fuse fs/isofs fs/overlayfs fs/xfs
		fs/nls/nls_ascii fs/nls/nls_cp437 fs/nls/nls_iso8859-1 fs/nls/nls_utf8`),
)

// unwantedModules lists the exceptions to initrdModules: drivers that a server does not need in order
// to boot. An initrd has these modules only if another module depends on them, or if they are
// requested by name.
var unwantedModules = slices.Concat(
	// Radios, and links other than Ethernet.
	strings.Fields(`drivers/net/wireless drivers/net/wwan drivers/net/ieee802154 drivers/net/hamradio
		drivers/net/appletalk drivers/net/arcnet drivers/net/can drivers/net/fddi drivers/net/hippi drivers/net/plip
		drivers/net/ppp drivers/net/slip drivers/net/wan`),
	// Switch chips, whose firmware is larger than all the rest.
	strings.Fields(`drivers/net/dsa drivers/net/ethernet/marvell/prestera drivers/net/ethernet/mellanox/mlxsw`),
	// Storage that is served to or replicated from other machines.
	strings.Fields(`drivers/block/drbd drivers/block/rbd drivers/block/xen-blkback drivers/net/xen-netback drivers/nvme/target`),
	// Probing for floppy drives is slow, and finds some that do not exist.
	strings.Fields(`drivers/block/floppy`),
	// Input devices that are not keyboards.
	strings.Fields(`drivers/hid/amd-sfh-hid drivers/hid/intel-ish-hid drivers/hid/wacom`),
)

// multimediaModules lists subsystems that only game controllers, remote controls and
// sensors need. An input driver that depends on one is omitted.
var multimediaModules = strings.Fields(`drivers/gpu drivers/iio drivers/media sound`)

// bootModules are loaded on every machine, because the agent's code for storage pools checks
// whether they are present.
var bootModules = []string{"fuse", "btrfs"}

// isBelow reports whether a kernel module's path, given without its extension, equals one of the
// prefixes or lies in a directory that one of them names.
func isBelow(module string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(module+"/", p+"/") })
}

// selectForInitrd returns the sorted names of the kernel modules for an initrd: those in initrdModules
// but not in unwantedModules, those that extraModules names, and all that they depend on.
func (m *modules) selectForInitrd(extraModules []string) ([]string, error) {
	var all []string
	for _, name := range slices.Sorted(maps.Keys(m.path)) {
		source := m.sourcePath(name)
		if !isBelow(source, initrdModules) || isBelow(source, unwantedModules) {
			continue
		}
		needed, err := m.withDependencies(name)
		if err != nil {
			return nil, err
		}
		isInputDriver := isBelow(source, []string{"drivers/hid", "drivers/input"})
		isMultimedia := func(n string) bool { return isBelow(m.sourcePath(n), multimediaModules) }
		if isInputDriver && slices.ContainsFunc(needed, isMultimedia) {
			continue
		}
		all = append(all, needed...)
	}
	for _, name := range extraModules {
		if n := moduleName(name); m.path[n] == "" && !m.builtin[n] {
			return nil, fmt.Errorf("cannot add module %s: kernel %s has no such module%s", name, filepath.Base(m.dir), m.hint(n))
		}
		needed, err := m.withDependencies(moduleName(name))
		if err != nil {
			return nil, err
		}
		all = append(all, needed...)
	}
	slices.Sort(all)
	return slices.Compact(all), nil
}

// hint returns advice to append to the error message about an unknown module name.
func (m *modules) hint(name string) string {
	prefix := name[:min(len(name), 4)]
	similar := slices.DeleteFunc(slices.Sorted(maps.Keys(m.path)), func(n string) bool { return !strings.HasPrefix(n, prefix) })
	switch {
	case strings.Contains(filepath.Base(m.dir), "-cloud-"):
		return "; check the name, or use muster image build --kernel generic, which has more drivers"
	case len(similar) > 0:
		return "; similar names: " + strings.Join(similar[:min(len(similar), 8)], ", ")
	}
	return "; use the name that lsmod shows"
}

// drivers holds what an image needs to run a machine's hardware.
type drivers struct {
	modules   *modules
	selected  []string // the initrd's modules
	load      []string // the lines of ModulesFile
	firmware  tree     // by path below lib/firmware
	microcode []byte   // uncompressed cpio archive; may be empty
}

// fetchDrivers selects the initrd's kernel modules, and downloads their firmware and the
// processors' microcode.
func (g *variantInputs) fetchDrivers(ctx context.Context, a *apt) (d drivers, err error) {
	if d.modules, err = readModules(filepath.Join(g.root, "lib/modules", g.version)); err != nil {
		return d, err
	}
	d.load = slices.Clone(bootModules)
	if g.ZFS == "openzfs" {
		if err := d.modules.addExternal(g.zfsModules); err != nil {
			return d, err
		}
		d.load = append(d.load, "zfs")
	}
	d.load = append(d.load, g.Modules...)
	if d.selected, err = d.modules.selectForInitrd(d.load); err != nil {
		return d, err
	}
	if d.firmware, err = g.fetchFirmware(ctx, a, d); err != nil {
		return d, err
	}
	if kernelFlavors[g.Kernel].physical && g.arch == "amd64" {
		if d.microcode, err = fetchMicrocode(ctx, a); err != nil {
			return d, err
		}
	}
	a.logf("%d kernel modules and %d firmware files for %s", len(d.selected), len(d.firmware), g.version)
	return d, nil
}

// addDrivers adds the selected modules, their firmware, and modprobe with its indexes.
func (g *variantInputs) addDrivers(t tree) error {
	d, dir := g.drivers, "lib/modules/"+g.version+"/"
	files := map[string]string{}
	for _, name := range d.selected {
		files[d.modules.installPath(name)] = d.modules.path[name]
	}
	indexes, err := d.modules.index(files, g.Cache)
	if err != nil {
		return err
	}
	for name, from := range files {
		t.addFile(dir+name, from, 0o644)
	}
	for name, content := range indexes {
		t.addText(dir+name, string(content))
	}
	for name, e := range d.firmware {
		t["lib/firmware/"+name] = e
	}
	t.addText(strings.TrimPrefix(ModulesFile, "/"), strings.Join(d.load, "\n")+"\n")
	// The kernel itself runs /sbin/modprobe for file systems, PHYs, and drivers that load further modules.
	for _, tool := range []string{"modprobe", "modinfo"} {
		t.addSymlink("sbin/"+tool, "../bin/kmod")
	}
	return t.addProgram(g.root, "bin/kmod", "bin/kmod", g.arch)
}

// index runs depmod on a set of modules, and returns the index files that modprobe reads, by name. The
// argument files maps each module's path in the initrd's module directory to its local file. The work
// is done in a temporary directory below tmp.
func (m *modules) index(files map[string]string, tmp string) (map[string][]byte, error) {
	base, err := os.MkdirTemp(tmp, "depmod-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(base)
	version := filepath.Base(m.dir)
	dir := filepath.Join(base, "usr/lib/modules", version)
	links := maps.Clone(files)
	for _, name := range []string{"modules.order", "modules.builtin", "modules.builtin.modinfo"} {
		links[name] = filepath.Join(m.dir, name)
	}
	for name, from := range links {
		to := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(to), 0o755), os.Symlink(from, to)); err != nil {
			return nil, err
		}
	}
	if err := linkMergedDirs(base); err != nil {
		return nil, err
	}
	// An empty configuration keeps the build machine's depmod settings from affecting the image.
	if _, err := runKmod("depmod", "--basedir", base, "--config", os.DevNull, version); err != nil {
		return nil, err
	}
	indexes := map[string][]byte{}
	for _, name := range []string{"modules.dep", "modules.dep.bin", "modules.alias.bin", "modules.softdep", "modules.symbols.bin",
		"modules.builtin.bin", "modules.builtin.alias.bin"} {
		if indexes[name], err = os.ReadFile(filepath.Join(dir, name)); err != nil {
			return nil, fmt.Errorf("indexing the kernel modules: %w", err)
		}
	}
	return indexes, nil
}
