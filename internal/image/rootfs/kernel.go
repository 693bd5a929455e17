package rootfs

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	version "github.com/knqyf263/go-rpm-version"

	"muster.internal/api"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/proto/compressed"
)

// requiredFirmware maps each driver that does not work at all without firmware to the directory in
// lib/firmware that holds the firmware.
var requiredFirmware = map[string]string{"bnx2": "bnx2", "bnx2x": "bnx2x", "qede": "qed", "cxgb3": "cxgb3",
	"liquidio": "liquidio"}

// A moduleSet holds names of kernel modules.
type moduleSet map[string]bool

func (s moduleSet) String() string { return strings.Join(slices.Sorted(maps.Keys(s)), " ") }

var (
	moduleFile = regexp.MustCompile(`([\w-]+)\.ko(\.\w+)?$`)
	// deviceDriver matches the paths of the drivers of NICs and disk controllers, also from outside the kernel.
	deviceDriver = regexp.MustCompile(`^(updates|extra|weak-updates)/|/drivers/(net/ethernet|scsi|ata|nvme|block|message|virtio|pci|mmc|usb/host)/`)
	pciAlias     = regexp.MustCompile(`^alias pci:v(?:0000(\w{4})|\*)d(?:0000(\w{4})|\*)(sv\*sd\*)?\S* (\S+)`)
	// irrelevantModule matches the paths of the kernel modules that are not needed to use a disk or a NIC, or
	// to read cloud-init's seed file system.
	irrelevantModule = regexp.MustCompile(`kernel/(sound|arch|crypto|lib|net/(netfilter|sched|ipv[46])|` +
		`drivers/(media|iio|gpu|input|hid|hwmon|comedi|rtc|regulator|leds|watchdog|video|` +
		`power|mtd|net/(wireless|can)))/`)
)

// add adds the name of the module at this path. It ignores other files, and modules that irrelevantModule matches.
func (s moduleSet) add(file string) {
	if m := moduleFile.FindStringSubmatch(file); m != nil && !irrelevantModule.MatchString(file) {
		s[installcheck.ModuleName(m[1])] = true
	}
}

// describeKernel describes the newest kernel, which boot loaders start by default.
func (in *inspection) describeKernel(settings installcheck.Settings) error {
	lib, release, err := in.findKernel()
	if err != nil {
		return err
	}
	dir := path.Join(lib, "modules", release)
	files, err := in.moduleFiles(dir)
	if err != nil {
		return err
	}
	builtIn, err := in.read(dir + "/modules.builtin")
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s/modules.builtin: %w", dir, err)
	}

	all := moduleSet{}
	early := moduleSet{}    // built in or in the initramfs, so available before the root is mounted
	drivers := moduleSet{}  // loadable drivers of NICs and disk controllers
	unusable := moduleSet{} // drivers whose required firmware is missing
	for file := range strings.FieldsSeq(builtIn) {
		all.add(file)
		early.add(file)
	}
	for _, file := range files {
		all.add(file)
		if deviceDriver.MatchString(file) {
			drivers.add(file)
		}
	}
	if len(all) == 0 {
		return fmt.Errorf("%s lists no modules", dir)
	}
	for module, firmware := range requiredFirmware {
		if all[module] && !in.has(lib+"/firmware/"+firmware) && !in.has(lib+"/firmware/updates/"+firmware) {
			unusable[module] = true
		}
	}

	aliases, _ := in.read(dir + "/modules.alias") // without this file, the supported devices stay unknown
	in.Kernel = &api.ImageKernel{Release: release, Modules: all.String(), WithoutFirmware: unusable.String(),
		Devices: pciDevices(aliases, drivers)}
	var initramfs installcheck.Initramfs
	err = in.readInitramfs(release, func(name string, _ int64, text func() string) {
		early.add(name)
		initramfs.Add(name, text)
	})
	if err != nil {
		in.Unchecked = append(in.Unchecked,
			"whether the image's initramfs has the driver of the system disk: "+err.Error())
		return nil
	}
	for _, word := range initramfs.Words(settings) {
		early[word] = true
	}
	in.Kernel.Early = early.String()
	return nil
}

// findKernel returns the directory that contains modules/ and firmware/, which is /usr/lib or /lib, and the
// newest kernel release that has modules there.
func (in *inspection) findKernel() (lib, release string, err error) {
	for _, lib := range []string{"/usr/lib", "/lib"} {
		entries, err := in.list(lib + "/modules")
		if err != nil && err != errLink && !errors.Is(err, fs.ErrNotExist) {
			return "", "", err
		}
		releases := slices.DeleteFunc(slices.Sorted(maps.Keys(entries)), func(name string) bool {
			if len(name) > 64 { // longer than any kernel release
				return true
			}
			dir := path.Join(lib, "modules", name)
			return !in.has(dir+"/kernel") && !in.has(dir+"/modules.dep") && !in.has(dir+"/modules.builtin")
		})
		// A removed kernel can leave its directory behind, so prefer the releases that have a kernel in /boot.
		bootable := slices.DeleteFunc(slices.Clone(releases), func(r string) bool { return !in.has("/boot/vmlinuz-" + r) })
		if len(bootable) > 0 {
			releases = bootable
		}
		if len(releases) > 0 {
			return lib, slices.MaxFunc(releases,
				func(a, b string) int { return version.NewVersion(a).Compare(version.NewVersion(b)) }), nil
		}
	}
	return "", "", errors.New("it has no kernel modules in /lib/modules")
}

// moduleFiles returns the paths of the modules in a kernel's directory, from its index if that exists.
func (in *inspection) moduleFiles(dir string) (files []string, err error) {
	index, _ := in.read(dir + "/modules.dep")
	for line := range strings.Lines(index) {
		file, _, _ := strings.Cut(line, ":") // a line is "MODULE: DEPENDENCIES"
		files = append(files, file)
	}
	if len(files) > 0 {
		return files, nil
	}
	// Without an index, walk the directory tree.
	for pending := []string{dir}; len(pending) > 0; pending = pending[1:] {
		entries, err := in.list(pending[0])
		if err != nil {
			return nil, err
		}
		for name, mode := range entries {
			name = path.Join(pending[0], name)
			if mode.IsDir() {
				pending = append(pending, name)
			} else {
				files = append(files, name)
			}
		}
	}
	return files, nil
}

// pciDevices returns the PCI IDs that each of the drivers supports, for api.ImageKernel.Devices. aliases is
// the text of modules.alias. An ID ends with "?" if the driver supports only certain cards with that ID.
func pciDevices(aliases string, drivers moduleSet) map[string]string {
	devices := map[string]moduleSet{}
	for line := range strings.Lines(aliases) {
		m := pciAlias.FindStringSubmatch(line)
		if m == nil {
			continue
		}
		vendor, device := m[1], m[2]
		fitsAllCards := m[3] != "" // the alias accepts any subsystem ID
		module := installcheck.ModuleName(m[4])
		if !drivers[module] {
			continue
		}
		id := "*"
		if vendor != "" {
			id = strings.ToLower(vendor + ":" + cmp.Or(device, "*"))
		}
		if !fitsAllCards {
			id += "?"
		}
		if devices[module] == nil {
			devices[module] = moduleSet{}
		}
		devices[module][id] = true
	}
	all := map[string]string{}
	for module, set := range devices {
		all[module] = set.String()
	}
	return all
}

// A fileVisitor is called for each file of an archive. During the call, text returns the first few KiB of the file.
type fileVisitor func(name string, size int64, text func() string)

// kernelMiB is the least memory that a distribution's kernel and the programs of its initramfs use.
const kernelMiB = 64

// readInitramfs visits the files in a kernel's initramfs. It also sets in.MemoryMiB, because
// the kernel holds the whole initramfs in memory.
func (in *inspection) readInitramfs(release string, visit fileVisitor) error {
	for _, name := range []string{"initrd.img-" + release, "initramfs-" + release + ".img", "initrd-" + release} {
		r, err := in.open("/boot/" + name)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		var unpacked int64
		err = listArchives(bufio.NewReader(r), func(name string, size int64, text func() string) {
			visit(name, size, text)
			unpacked += size
		}, true)
		if err != nil {
			return err
		}
		in.MemoryMiB = kernelMiB + unpacked>>20
		return nil
	}
	return errors.New("/boot has none for the kernel " + release)
}

// cpioHeaderSize is the size of an entry's header in cpio's "newc" format.
const cpioHeaderSize = 110

// listArchives calls visit with each file in consecutive cpio archives. If mayExpand is set, the last
// archive may be compressed.
func listArchives(r *bufio.Reader, visit fileVisitor, mayExpand bool) error {
	for count := 0; ; count++ {
		head, err := r.Peek(cpioHeaderSize)
		switch {
		case len(head) == 0 && err == io.EOF && count > 0:
			return nil
		case len(head) > 0 && head[0] == 0: // padding
			r.Discard(1)
			continue
		case mayExpand && compressed.Format(head) != "":
			expanded, err := compressed.NewReader(r)
			if err != nil {
				return err
			}
			defer expanded.Close()
			return listArchives(bufio.NewReader(expanded), visit, false)
		case len(head) < cpioHeaderSize || string(head[:5]) != "07070":
			return errors.New("muster cannot read its format")
		}
		if err := visitCPIOEntry(r, head, visit); err != nil {
			return fmt.Errorf("it is damaged: %w", err)
		}
	}
}

// visitCPIOEntry visits and consumes the next entry of r, whose header the caller has peeked at.
func visitCPIOEntry(r *bufio.Reader, header []byte, visit fileVisitor) error {
	// The header's fields c_filesize and c_namesize are hexadecimal. The bit sizes reject absurd values.
	size, err := strconv.ParseUint(string(header[54:62]), 16, 31)
	if err != nil {
		return err
	}
	nameSize, err := strconv.ParseUint(string(header[94:102]), 16, 12)
	if err != nil {
		return err
	}
	// The header with the name, and the data, are each padded to a multiple of 4 bytes.
	entry := make([]byte, (cpioHeaderSize+nameSize+3)&^3)
	if _, err := io.ReadFull(r, entry); err != nil {
		return err
	}
	visit(strings.TrimRight(string(entry[cpioHeaderSize:]), "\x00"), int64(size), func() string {
		text, _ := r.Peek(min(int(size), r.Size())) // Discard reports a file that is cut short
		return string(text)
	})
	_, err = r.Discard(int(size+3) &^ 3)
	return err
}
