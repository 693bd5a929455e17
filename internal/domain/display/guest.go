package display

import (
	"strings"

	"muster.internal/api"
)

// GuestSize returns a guest's CPUs and memory.
func GuestSize(g api.GuestDetail) string {
	return api.Count(g.CPUs, "CPU") + ", " + BinarySize(g.MemoryMiB<<20)
}

// GuestDisks returns the name, size and place of each of a guest's disks.
func GuestDisks(g api.GuestDetail) (all []string) {
	for _, d := range g.Disks {
		place := "on its node"
		if d.CephImage != "" {
			place = "Ceph image " + d.CephImage
		}
		all = append(all, d.Name+" ("+BinarySize(d.SizeMiB<<20)+", "+place+")")
	}
	return all
}

// GuestAddresses returns a guest's IP addresses, "unknown" if it has a NIC but no address is known,
// or "" if it has no network.
func GuestAddresses(g api.GuestDetail) string {
	if g.MAC != "" && len(g.Addresses) == 0 {
		return "unknown"
	}
	return strings.Join(g.Addresses, ", ")
}
