package hardware

import (
	"io/fs"
	"path"
	"slices"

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

// modulesAbove returns the modules that drive the device behind a link, and the buses that lead to it. It
// leaves out built-in drivers, whose names in sysfs are not those that a module would have.
func modulesAbove(sys fs.FS, link string) (modules []string) {
	target, err := fs.ReadLink(sys, link)
	if err != nil {
		return nil
	}
	dir := path.Join(path.Dir(link), target)
	// With multipathing, an NVMe namespace belongs to a subsystem, which links to its controllers.
	if controllers, _ := fs.Glob(sys, path.Join(path.Dir(dir), "nvme*/transport")); len(controllers) > 0 {
		if modules = modulesAbove(sys, path.Dir(controllers[0])); len(modules) > 0 {
			return modules
		}
	}
	for ; dir != "." && dir != "/"; dir = path.Dir(dir) {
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
