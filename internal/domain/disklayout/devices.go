package disklayout

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// physicalDevices maps the path of each disk to a number that identifies its physical device. Disks
// with the same number, such as the namespaces of one NVMe drive, fail together.
func physicalDevices(disks []api.Disk) map[string]int {
	devices := map[string]int{}
	firstWith := map[string]string{} // the path of the first disk that has each device key
	for i, d := range disks {
		devices[d.Path] = i
		for _, key := range d.DeviceKeys() {
			other, seen := firstWith[key]
			if !seen {
				firstWith[key] = d.Path
				continue
			}
			// The two disks share a hardware identifier, so they are on one physical device. Give the disks
			// of both the same number.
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

// groupByDevice groups the storage disks by physical device. devices is the result of physicalDevices.
// A disk that is missing from devices forms a group by itself.
func groupByDevice(storage []Device, devices map[string]int) (groups deviceGroups) {
	groupIndex := map[int]int{} // by device number
	for _, d := range storage {
		n, numbered := devices[d.Name]
		if i, seen := groupIndex[n]; numbered && seen {
			groups[i] = append(groups[i], d)
			continue
		}
		if numbered {
			groupIndex[n] = len(groups)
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

// addOtherDisks extends r, a pool that was planned with only the largest disk of each physical device.
// For each redundant vdev, it adds a vdev of the same type from the second disks of the same devices,
// then from the third disks, and so on, while all those devices have another disk. If a device's largest
// disk is a spare, its other disks become spares too. All remaining disks are marked as unused.
func (groups deviceGroups) addOtherDisks(r *Result) {
	groups.leaveOutOtherDisks(r)
	use := func(disks []Device) {
		for _, d := range disks {
			delete(r.Unused, d.Name)
		}
	}
	for _, v := range slices.Clone(r.VDevs) {
		if v.Type == "" {
			continue // a pool of a single disk is not extended
		}
		for n := 1; ; n++ {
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

// nthDisks takes the largest disks of several physical devices, and returns the disk with index n of
// each of those devices, sorted by size. It returns nil if any of the devices has too few disks.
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
	parity := map[string]int{"raidz": 1, "raidz2": 2, "raidz3": 3}
	return len(v.Devices) - parity[v.Type]
}

// explain appends to a *Refusal the disks that counted as one because they share a physical device.
// It returns other errors unchanged.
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
