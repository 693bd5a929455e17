package disklayout

import (
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// planWarnings returns the warnings of a setup plan: the data that it destroys, disks with doubtful
// identifiers or health, and the ways in which the pool makes poor use of the candidate disks.
func planWarnings(p api.SetupPlan, candidates []api.Disk) []string {
	all := slices.Concat(dataWarnings(p), seedWarnings(p), identityWarnings(p), healthWarnings(p))
	if p.Layout == "single" {
		all = append(all, "the pool has no redundancy: if its only disk fails, all data is lost")
	}
	var storage []api.Disk
	for _, v := range p.VDevs {
		storage = append(storage, v.Disks...)
		all = append(all, vdevWarnings(p, v)...)
	}
	all = append(all, auxiliaryWarnings("log", p.Logs, storage)...)
	all = append(all, auxiliaryWarnings("cache", p.Cache, storage)...)

	// Warn if the pool leaves out much more capacity than it uses.
	members := p.Members()
	idle := slices.DeleteFunc(slices.Clone(candidates), func(d api.Disk) bool {
		return slices.ContainsFunc(members, func(m api.Disk) bool { return m.Path == d.Path })
	})
	if p.Layout == "single" {
		// This layout is meant to use one of several similar disks, so the similar disks do not count.
		idle = slices.DeleteFunc(idle, func(d api.Disk) bool { return !muchLarger(d.Size, storage[0].Size) && d.SSD == storage[0].SSD })
	}
	if muchLarger(totalSize(idle), totalSize(storage)) {
		all = append(all, fmt.Sprintf("the pool stores data on %s of disks and leaves out %s (%s); %s",
			display.Size(totalSize(storage)), display.Size(totalSize(idle)), listPaths(idle), selectAdvice))
	}
	return all
}

const selectAdvice = "to build another pool, select or exclude disks"

// dataWarnings returns warnings about the data that the plan destroys. They must come first among the
// plan's warnings, because WarningsBesidesData skips them by their count.
func dataWarnings(p api.SetupPlan) (all []string) {
	for _, d := range DisksWithData(p) {
		switch FateOf(p, d) {
		case Destroyed:
			for _, c := range d.Contents {
				what := "contains "
				if isOwn(c, p.ServerUUID) {
					what = "holds this machine's own "
				}
				all = append(all, describe(d)+" "+what+DescribeContent(c)+": it will be destroyed")
			}
		case DestroyedWithOldPool:
			all = append(all, describe(d)+" is not in the new pool, but the rebuild destroys the part of the old pool that it holds")
		}
	}
	return all
}

// WarningsBesidesData returns a plan's warnings and hardware differences, without the warnings about
// destroyed data. It is for callers that show what happens to each disk's data separately.
func WarningsBesidesData(p api.SetupPlan) []string {
	return slices.Concat(p.Warnings[min(p.DataWarnings, len(p.Warnings)):], p.Differences)
}

func seedWarnings(p api.SetupPlan) (all []string) {
	for _, u := range p.Unused {
		if HoldsSeed(u.Disk) {
			all = append(all, describe(u.Disk)+" keeps an earlier cloud image and its user data; "+
				"the firmware may start it while no booter answers, so select or erase that disk")
		}
	}
	return all
}

func healthWarnings(p api.SetupPlan) (all []string) {
	for _, d := range p.Members() {
		if d.Warning != "" {
			all = append(all, describe(d)+" has a warning ("+d.Warning+"); consider excluding it")
		}
	}
	return all
}

func identityWarnings(p api.SetupPlan) (all []string) {
	for _, d := range p.Members() {
		switch {
		case d.WWN != "" && d.RealWWN() == "":
			all = append(all, fmt.Sprintf("%s reports the placeholder WWN %s, so it is identified by its serial number",
				describe(d), d.WWN))
		case d.KnownAs != "":
			all = append(all, fmt.Sprintf("%s shares the WWN %s with a disk that has another serial number; "+
				"check that they are separate disks", describe(d), d.WWN))
		}
	}
	return all
}

// vdevWarnings warns if the disks of v, which are sorted by size, differ much in size or in speed.
func vdevWarnings(p api.SetupPlan, v api.VDev) (all []string) {
	smallest, largest := v.Disks[0], v.Disks[len(v.Disks)-1]
	usable := smallest.Size
	if p.Pool == api.Btrfs && len(v.Disks) > 1 {
		// A btrfs mirror keeps each block on two disks, so it can use only as much of its largest disk
		// as the other disks have together.
		usable = totalSize(v.Disks) - largest.Size
	}
	if muchLarger(largest.Size, usable) {
		all = append(all, fmt.Sprintf("the disks of a %s are very unequal: it can use only %s of the %s of %s",
			v.Type, display.Size(usable), display.Size(largest.Size), largest.Path))
	}
	if slices.ContainsFunc(v.Disks, func(d api.Disk) bool { return d.SSD != smallest.SSD }) {
		all = append(all, fmt.Sprintf("a %s mixes solid-state and spinning disks (%s), so it writes at the speed of the slowest",
			v.Type, listPaths(v.Disks)))
	}
	return all
}

// auxiliaryWarnings warns if the log or cache disks are larger than the storage disks, or no faster.
// role is "log" or "cache".
func auxiliaryWarnings(role string, disks, storage []api.Disk) (all []string) {
	if totalSize(disks) > totalSize(storage) {
		all = append(all, fmt.Sprintf("the %s disks (%s) are larger than the storage disks (%s), but store no data; %s",
			role, display.Size(totalSize(disks)), display.Size(totalSize(storage)), selectAdvice))
	}
	useless := slices.DeleteFunc(slices.Clone(disks), func(d api.Disk) bool { return d.SSD && !slices.ContainsFunc(storage, d.SharesDevice) })
	if len(useless) > 0 {
		all = append(all, fmt.Sprintf("the %s on %s is no faster than the storage disks: "+
			"it is on a spinning disk, or on one of their devices; %s", role, listPaths(useless), selectAdvice))
	}
	return all
}

// muchLarger reports whether a exceeds b by more than a quarter.
func muchLarger(a, b int64) bool { return a > b+b/4 }

func totalSize(disks []api.Disk) (sum int64) {
	for _, d := range disks {
		sum += d.Size
	}
	return sum
}
