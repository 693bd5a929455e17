package hardware

import (
	"io/fs"
	"path"
	"slices"
	"strings"

	"muster.internal/api"
)

// deviceModules returns inventory.Revisions.Modules.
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

// diskControllers returns inventory.Revisions.Controllers.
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

// devicesAbove returns the directory of the device behind a link, and those of the buses that lead to it.
func devicesAbove(sys fs.FS, link string) (dirs []string) {
	target, err := fs.ReadLink(sys, link)
	if err != nil {
		return nil
	}
	dir := path.Join(path.Dir(link), target)
	// With multipathing, an NVMe namespace belongs to a subsystem, which links to its controllers.
	if controllers, _ := fs.Glob(sys, path.Join(path.Dir(dir), "nvme*/transport")); len(controllers) > 0 {
		if dirs = devicesAbove(sys, path.Dir(controllers[0])); len(dirs) > 0 {
			return dirs
		}
	}
	for ; dir != "." && dir != "/"; dir = path.Dir(dir) {
		dirs = append(dirs, dir)
	}
	return dirs
}

// modulesAbove returns the modules that drive devicesAbove. It leaves out built-in drivers, whose names in
// sysfs are not those that a module would have.
func modulesAbove(sys fs.FS, link string) (modules []string) {
	for _, dir := range devicesAbove(sys, link) {
		module, err := fs.ReadLink(sys, dir+"/driver/module")
		name := path.Base(module)
		// Hot-plug drivers bind to bridges, which work without them.
		if err == nil && name != "shpchp" && Exists(sys, path.Join("module", name, "initstate")) &&
			!slices.Contains(modules, name) {
			modules = append(modules, name)
		}
	}
	return modules
}
