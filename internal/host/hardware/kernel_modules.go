package hardware

import (
	"io/fs"
	"path"
	"slices"
	"strings"

	"muster.internal/api"
)

// deviceModules returns the kernel modules that each NIC and disk needs, by MAC address or device path.
// The result is inventory.Revisions.Modules.
func deviceModules(sys fs.FS, nics []api.NIC, disks []api.Disk) map[string][]string {
	all := map[string][]string{}
	add := func(key, link string) {
		if modules := modulesAbove(sys, link); len(modules) > 0 {
			all[key] = modules
		}
	}
	for _, n := range nics {
		add(n.MAC, path.Join("class/net", n.Name))
	}
	for _, d := range disks {
		add(d.Path, path.Join("block", path.Base(d.Path)))
	}
	return all
}

// diskControllers returns the PCI controllers that each disk is attached through: by the disk's path, a
// map from driver name to "vendor:device". The result is inventory.Revisions.Controllers.
func diskControllers(sys fs.FS, disks []api.Disk) map[string]map[string]string {
	all := map[string]map[string]string{}
	for _, d := range disks {
		controllers := map[string]string{}
		for _, dir := range devicesAbove(sys, path.Join("block", path.Base(d.Path))) {
			read := func(name string) string { return strings.TrimPrefix(ReadAttribute(sys, path.Join(dir, name)), "0x") }
			const bridgeClass = "06"
			if class := read("class"); class == "" || strings.HasPrefix(class, bridgeClass) { // only a PCI device has a class
				continue
			}
			driver, err := fs.ReadLink(sys, dir+"/driver/module")
			if err != nil {
				driver, _ = fs.ReadLink(sys, dir+"/driver") // a built-in driver may have no module
			}
			controllers[path.Base(driver)] = read("vendor") + ":" + read("device")
		}
		if len(controllers) > 0 {
			all[d.Path] = controllers
		}
	}
	return all
}

// devicesAbove resolves a sysfs link such as block/sda. It returns the device's directory followed by all
// its parent directories, which include the controllers and buses that lead to the device.
func devicesAbove(sys fs.FS, link string) (dirs []string) {
	target, err := fs.ReadLink(sys, link)
	if err != nil {
		return nil
	}
	dir := path.Join(path.Dir(link), target)
	// With multipathing, an NVMe namespace belongs to a subsystem, which links to its controllers.
	if controllers, _ := fs.Glob(sys, path.Join(path.Dir(dir), "nvme*/transport")); len(controllers) > 0 {
		dirs = devicesAbove(sys, path.Dir(controllers[0]))
		if len(dirs) > 0 {
			return dirs
		}
	}
	for ; dir != "." && dir != "/"; dir = path.Dir(dir) {
		dirs = append(dirs, dir)
	}
	return dirs
}

// modulesAbove returns the kernel modules that drive the device behind a sysfs link, and the devices that
// lead to it. It leaves out built-in drivers, whose names in sysfs can differ from their module names.
func modulesAbove(sys fs.FS, link string) (modules []string) {
	for _, dir := range devicesAbove(sys, link) {
		module, err := fs.ReadLink(sys, dir+"/driver/module")
		if err != nil {
			continue
		}
		name := path.Base(module)
		if name == "shpchp" {
			continue // this hot-plug driver binds to bridges, which work without it
		}
		isLoadable := Exists(sys, path.Join("module", name, "initstate")) // a built-in module has no initstate
		if isLoadable && !slices.Contains(modules, name) {
			modules = append(modules, name)
		}
	}
	return modules
}
