package hardware

import (
	"io/fs"
	"path"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// controllerKinds maps prefixes of PCI class codes to the kinds of controller that disks
// and NICs depend on. It omits wireless NICs (0280), which images have no drivers for.
var controllerKinds = map[string]string{
	"01":   "storage",
	"0805": "storage", // SD host
	"0c04": "storage", // Fibre Channel
	"0200": "network", // Ethernet
	"0207": "network", // InfiniBand
}

// ControllersWithoutDriver returns the storage and network controllers on the PCI bus
// that no driver has claimed, sorted by address.
func (m *System) ControllersWithoutDriver() (all []api.Controller) {
	devices, _ := fs.ReadDir(m.Sys, pciBus)
	for _, d := range devices {
		has := func(name string) bool {
			_, err := fs.Lstat(m.Sys, path.Join(pciBus, d.Name(), name))
			return err == nil
		}
		read := func(name string) string {
			return strings.TrimPrefix(ReadAttribute(m.Sys, path.Join(pciBus, d.Name(), name)), "0x")
		}
		// Also skip SR-IOV virtual functions, which have a physfn link. They are often left without a
		// driver on purpose, to be passed to a virtual machine.
		if has("driver") || has("physfn") {
			continue
		}
		class := read("class")
		for prefix, kind := range controllerKinds {
			if strings.HasPrefix(class, prefix) {
				all = append(all, api.Controller{Kind: kind, Address: d.Name(), Part: read("vendor") + ":" + read("device")})
			}
		}
	}
	return all[:min(len(all), inventory.MaxControllers)]
}
