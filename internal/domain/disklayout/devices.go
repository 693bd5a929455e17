package disklayout

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// physicalDevices numbers the physical devices of a machine, and returns the number of
// each disk by path.
func physicalDevices(disks []api.Disk) map[string]int {
	devices, firstWith := map[string]int{}, map[string]string{}
	for i, d := range disks {
		devices[d.Path] = i
		for _, key := range d.DeviceKeys() {
			other, seen := firstWith[key]
			if !seen {
				firstWith[key] = d.Path
				continue
			}
			from, to := devices[d.Path], devices[other]
			for path, n := range devices {
				if n == from {
					devices[path] = to
				}
			}
		}
	}
	return devices
}

// deviceGroups holds the storage disks of each physical device, largest first. The layout
// rules see one disk for each device, so no vdev has two disks that fail together.
type deviceGroups [][]Device

// groupByDevice groups disks by their number in devices. A disk without one is a device
// by itself.
func groupByDevice(storage []Device, devices map[string]int) (groups deviceGroups) {
	at := map[int]int{}
	for _, d := range storage {
		n, numbered := devices[d.Name]
		if i, seen := at[n]; numbered && seen {
			groups[i] = append(groups[i], d)
			continue
		}
		if numbered {
			at[n] = len(groups)
		}
		groups = append(groups, []Device{d})
	}
	for _, g := range groups {
		slices.SortStableFunc(g, func(a, b Device) int { return cmp.Compare(b.Size, a.Size) })
	}
	return groups
}

// largestDisks returns one disk of each device, in ascending order of size.
func (groups deviceGroups) largestDisks() (disks []Device) {
	for _, g := range groups {
		disks = append(disks, g[0])
	}
	slices.SortFunc(disks, bySize)
	return disks
}

// disksOf returns the disks of the device whose largest disk is d.
func (groups deviceGroups) disksOf(d Device) []Device {
	return groups[slices.IndexFunc(groups, func(g []Device) bool { return g[0].Name == d.Name })]
}

// leaveOutOtherDisks marks all but the largest disk of each device as unused.
func (groups deviceGroups) leaveOutOtherDisks(r *Result) {
	for _, g := range groups {
		for _, d := range g[1:] {
			r.Unused[d.Name] = "it is on the same physical device as " + g[0].Name + ", so it would add no redundancy"
		}
	}
}

// addOtherDisks extends a pool of the devices' largest disks. It repeats each vdev with
// the next disk of each of its devices, for as long as they all have one. The other disks
// of a spare are spares.
func (groups deviceGroups) addOtherDisks(r *Result) {
	groups.leaveOutOtherDisks(r)
	use := func(disks []Device) {
		for _, d := range disks {
			delete(r.Unused, d.Name)
		}
	}
	for _, v := range slices.Clone(r.VDevs) {
		for n := 1; v.Type != ""; n++ {
			next := groups.nthDisks(v.Devices, n)
			if next == nil {
				break
			}
			r.VDevs = append(r.VDevs, VDev{v.Type, next})
			r.Capacity += next[0].Size * int64(dataDisks(v))
			use(next)
		}
	}
	for _, spare := range slices.Clone(r.Spares) {
		others := groups.disksOf(spare)[1:]
		r.Spares = append(r.Spares, others...)
		use(others)
	}
}

// nthDisks returns disk n of each of the devices, sorted by size, or nil if one has too few.
func (groups deviceGroups) nthDisks(largest []Device, n int) (disks []Device) {
	for _, d := range largest {
		all := groups.disksOf(d)
		if n >= len(all) {
			return nil
		}
		disks = append(disks, all[n])
	}
	slices.SortFunc(disks, bySize)
	return disks
}

// dataDisks returns how many disks' worth of data a redundant vdev holds.
func dataDisks(v VDev) int {
	if v.Type == "mirror" {
		return 1
	}
	return len(v.Devices) - map[string]int{"raidz": 1, "raidz2": 2, "raidz3": 3}[v.Type]
}

// explain adds to a refusal which disks were counted as one.
func (groups deviceGroups) explain(err error) error {
	var refused *Refusal
	if !errors.As(err, &refused) {
		return err
	}
	for _, g := range groups {
		if len(g) == 1 {
			continue
		}
		var names []string
		for _, d := range g {
			names = append(names, d.Name)
		}
		refused.Text += fmt.Sprintf("; %s are on one physical device and count as one disk", strings.Join(names, " and "))
	}
	return refused
}
