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

// requiredFirmware holds the directories of firmware without which a driver does not work at all.
var requiredFirmware = map[string]string{"bnx2": "bnx2", "bnx2x": "bnx2x", "qede": "qed", "cxgb3": "cxgb3",
	"liquidio": "liquidio"}

// A moduleSet holds names of modules.
type moduleSet map[string]bool

func (s moduleSet) String() string { return strings.Join(slices.Sorted(maps.Keys(s)), " ") }

var (
	moduleFile = regexp.MustCompile(`([\w-]+)\.ko(\.\w+)?$`)
	// deviceDriver matches the paths of the drivers of NICs and disk controllers, also from outside the kernel.
	deviceDriver = regexp.MustCompile(`^(updates|extra|weak-updates)/|/drivers/(net/ethernet|scsi|ata|nvme|block|message|virtio|pci|mmc|usb/host)/`)
	pciAlias     = regexp.MustCompile(`^alias pci:v(?:0000(\w{4})|\*)d(?:0000(\w{4})|\*)(sv\*sd\*)?\S* (\S+)`)
	// irrelevantModule matches the paths of the modules that no disk, NIC or seed depends on.
	irrelevantModule = regexp.MustCompile(`kernel/(sound|arch|crypto|lib|net/(netfilter|sched|ipv[46])|` +
		`drivers/(media|iio|gpu|input|hid|hwmon|comedi|rtc|regulator|leds|watchdog|video|` +
		`power|mtd|net/(wireless|can)))/`)
)

// add adds the module with this path, if it is one that matters.
func (s moduleSet) add(file string) {
	if m := moduleFile.FindStringSubmatch(file); m != nil && !irrelevantModule.MatchString(file) {
		s[installcheck.ModuleName(m[1])] = true
	}
}

// describeKernel describes the newest kernel, which boot loaders start by default.
func (in *inspection) describeKernel() error {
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
	all, early, drivers, unusable := moduleSet{}, moduleSet{}, moduleSet{}, moduleSet{}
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
	aliases, _ := in.read(dir + "/modules.alias") // without it, the devices are unchecked
	in.Kernel = &api.ImageKernel{Release: release, Modules: all.String(), WithoutFirmware: unusable.String(),
		Devices: pciDevices(aliases, drivers)}
	if err := in.readInitramfs(release, early.add); err != nil {
		in.Unchecked = append(in.Unchecked,
			"whether the image's initramfs has the driver of the system disk: "+err.Error())
	} else {
		in.Kernel.Early = early.String()
	}
	return nil
}

// findKernel returns the directory that has modules and firmware, and the newest release in it.
func (in *inspection) findKernel() (lib, release string, err error) {
	for _, lib := range []string{"/usr/lib", "/lib"} {
		entries, err := in.list(lib + "/modules")
		if err != nil && err != errLink && !errors.Is(err, fs.ErrNotExist) {
			return "", "", err
		}
		releases := slices.DeleteFunc(slices.Sorted(maps.Keys(entries)), func(name string) bool {
			dir := path.Join(lib, "modules", name)
			return len(name) > 64 ||
				!in.has(dir+"/kernel") && !in.has(dir+"/modules.dep") && !in.has(dir+"/modules.builtin")
		})
		// A removed kernel can leave its directory behind.
		if bootable := slices.DeleteFunc(slices.Clone(releases),
			func(r string) bool { return !in.has("/boot/vmlinuz-" + r) }); len(bootable) > 0 {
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
		file, _, _ := strings.Cut(line, ":")
		files = append(files, file)
	}
	if len(files) > 0 {
		return files, nil
	}
	for pending := []string{dir}; len(pending) > 0; pending = pending[1:] {
		entries, err := in.list(pending[0])
		if err != nil {
			return nil, err
		}
		for name, mode := range entries {
			if name = path.Join(pending[0], name); mode.IsDir() {
				pending = append(pending, name)
			} else {
				files = append(files, name)
			}
		}
	}
	return files, nil
}

// pciDevices returns api.ImageKernel.Devices from the text of modules.alias.
func pciDevices(aliases string, drivers moduleSet) map[string]string {
	devices := map[string]moduleSet{}
	for line := range strings.Lines(aliases) {
		m := pciAlias.FindStringSubmatch(line)
		if m == nil {
			continue
		}
		vendor, device, fitsAllCards, module := m[1], m[2], m[3] != "", installcheck.ModuleName(m[4])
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

// readInitramfs visits the names of the files in a kernel's initramfs.
func (in *inspection) readInitramfs(release string, visit func(name string)) error {
	for _, name := range []string{"initrd.img-" + release, "initramfs-" + release + ".img", "initrd-" + release} {
		if r, err := in.open("/boot/" + name); !errors.Is(err, fs.ErrNotExist) {
			if err != nil {
				return err
			}
			return listArchives(bufio.NewReader(r), visit, true)
		}
	}
	return errors.New("/boot has none for the kernel " + release)
}

// listArchives reads consecutive cpio archives, of which the last may be compressed.
func listArchives(r *bufio.Reader, visit func(name string), mayExpand bool) error {
	const headerSize = 110
	for count := 0; ; count++ {
		head, err := r.Peek(headerSize)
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
		case len(head) < headerSize || string(head[:5]) != "07070":
			return errors.New("muster cannot read its format")
		}
		size, sizeErr := strconv.ParseUint(string(head[54:62]), 16, 31)
		nameSize, nameErr := strconv.ParseUint(string(head[94:102]), 16, 12)
		entry := make([]byte, (headerSize+nameSize+3)&^3)
		_, readErr := io.ReadFull(r, entry)
		_, skipErr := r.Discard(int(size+3) &^ 3)
		if err := cmp.Or(sizeErr, nameErr, readErr, skipErr); err != nil {
			return fmt.Errorf("it is damaged: %w", err)
		}
		visit(strings.TrimRight(string(entry[headerSize:]), "\x00"))
	}
}
