package network

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// Survey returns the value of api.Services.Interfaces. No unit fails if a reboot loses an interface, a port or an
// address, so a rollout compares these too.
func (h *Host) Survey() (all []api.NetworkInterface, err error) {
	k, err := h.readKernelWith(false)
	if err != nil {
		return nil, err
	}
	for _, d := range k.interfaces {
		if !d.broadcast || !d.carrier || k.servesOnlyWorkloads(d) {
			continue
		}
		found := api.NetworkInterface{Name: d.name}
		if d.isLastingPort() {
			found.PortOf = d.master
		}
		for _, a := range d.addresses {
			switch {
			case !a.Addr().IsGlobalUnicast(), a.duplicate:
			case a.IsSingleIP() && d.kind == "veth": // container networks such as Cilium choose these anew
			case !a.dynamic:
				found.Addresses = append(found.Addresses, a.Prefix.String())
			case !slices.Contains(found.Leases, a.Masked().String()):
				found.Leases = append(found.Leases, a.Masked().String())
			}
		}
		if found.PortOf != "" || len(found.Addresses)+len(found.Leases) > 0 {
			all = append(all, found)
		}
	}
	slices.SortFunc(all, func(x, y api.NetworkInterface) int { return strings.Compare(x.Name, y.Name) })
	return all, nil
}

// isLastingPort reports whether d is in a bond or bridge, and is not of a kind that workloads bring.
func (d *device) isLastingPort() bool {
	return d.master != "" && slices.Contains([]string{"", resource.LinkBond, resource.LinkVLAN, "dummy"}, d.kind)
}

// servesOnlyWorkloads reports whether d is the tap device of a guest, or a bridge such as Docker's, which
// has no connection to the outside.
func (k kernel) servesOnlyWorkloads(d *device) bool {
	if d.kind != resource.LinkBridge {
		return d.kind == "tuntap"
	}
	return !slices.ContainsFunc(k.interfaces, func(port *device) bool { return port.master == d.name && port.isLastingPort() })
}
