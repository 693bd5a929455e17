package disklayout

import (
	"cmp"
	"fmt"
	"math"
	"slices"
)

// roles holds the disks by their role in a ZFS pool: data, intent log or read cache. Each list is sorted
// by size and then name.
type roles struct{ storage, logs, cache []Device }

// A bucket holds disks with the same transport, rounded size and media type.
type bucket struct {
	transport string
	gb        float64
	ssd       bool
	disks     []Device
	merged    bool // the disks were moved to another bucket
}

// sizeSteps are the increments, in MB, in which disks are sold.
var sizeSteps = []float64{500000, 150000, 80000, 20000, 4500, 1000}

// roundedGB returns the nominal size in GB by which disks are grouped. 0 means too
// small to use.
func roundedGB(size int64) float64 {
	if size <= 0 {
		return 0
	}
	mb := float64(size) / 1e6

	// Round to a multiple of each step, as SmartOS does. Among the results within 5% of the real size, the
	// lowest score wins, which favors a small error and a large step.
	var nominal, bestScore float64
	for _, step := range sizeSteps {
		rounded := math.Floor((mb+math.Floor(step/2))/step) * step
		if math.Abs(mb-rounded)/mb > 0.05 {
			continue
		}
		score := math.Pow(mb-rounded, 2) * math.Pow(rounded/step, 4)
		// An exact match scores 0, which also means "no result yet", so a later step replaces it.
		if score < bestScore || bestScore == 0 {
			nominal, bestScore = rounded, score
		}
	}
	if math.Abs(mb-nominal)/mb <= 0.05 {
		return nominal / 1000
	}
	return math.Floor(mb/1000 + 0.5) // no step fits, so round to the nearest GB
}

// assignRoles groups the disks into buckets, merges similar buckets, and gives each a
// role. For each disk that gets no role, it stores the reason in the map unused, under the disk's name.
func assignRoles(q Request, unused map[string]string) (roles, error) {
	all := mergeBuckets(makeBuckets(q, unused))
	switch len(all) {
	case 0:
		return roles{}, refuse("disks", "no primary storage disks available")
	case 1:
		return roles{storage: all[0].disks}, nil
	}
	if q.allStorage {
		var byRole roles
		for _, b := range all {
			byRole.storage = append(byRole.storage, b.disks...)
		}
		slices.SortFunc(byRole.storage, bySize)
		return byRole, nil
	}

	slices.SortStableFunc(all, func(a, b *bucket) int { return cmp.Compare(a.disks[0].Size, b.disks[0].Size) })
	var ssds, spinning []*bucket
	for _, b := range all {
		if b.ssd {
			ssds = append(ssds, b)
		} else {
			spinning = append(spinning, b)
		}
	}

	// The largest spinning disks store the data, or the largest SSDs if there are no spinning disks.
	var byRole roles
	if n := len(spinning); n > 0 {
		byRole.storage, spinning = spinning[n-1].disks, spinning[:n-1]
	} else {
		n := len(ssds)
		byRole.storage, ssds = ssds[n-1].disks, ssds[:n-1]
	}
	// The smallest of the remaining SSDs become logs, unless there are five or more of them.
	if len(ssds) > 0 && len(ssds[0].disks) < 5 {
		byRole.logs, ssds = ssds[0].disks, ssds[1:]
	}
	// All other disks become caches.
	for _, b := range append(spinning, ssds...) {
		if q.Cache == nil || *q.Cache {
			byRole.cache = append(byRole.cache, b.disks...)
			continue
		}
		for _, d := range b.disks {
			unused[d.Name] = "would be a cache disk, but cache disks are disabled"
		}
	}
	slices.SortFunc(byRole.cache, bySize) // sort across buckets
	return byRole, nil
}

func tooSmall(size int64) string { return fmt.Sprintf("too small (%d bytes)", size) }

// makeBuckets sorts the request's disks into buckets. For each disk that cannot be used, it stores the
// reason in the map unused, under the disk's name.
func makeBuckets(q Request, unused map[string]string) []*bucket {
	var all []*bucket
	for _, d := range q.Disks {
		gb := roundedGB(d.Size)
		switch {
		case isExcluded(q, d.Name):
			unused[d.Name] = "excluded"
			continue
		case d.Removable:
			unused[d.Name] = "removable"
			continue
		case gb == 0:
			unused[d.Name] = tooSmall(d.Size)
			continue
		}
		i := slices.IndexFunc(all, func(b *bucket) bool { return b.transport == d.Type && b.gb == gb && b.ssd == d.SolidState })
		if i < 0 {
			i = len(all)
			all = append(all, &bucket{transport: d.Type, gb: gb, ssd: d.SolidState})
		}
		all[i].disks = append(all[i].disks, Device{d.Name, d.VID, d.PID, d.Size, d.SolidState})
	}
	return all
}

// mergeBuckets merges buckets of nearly equal disk size into the one with more disks,
// regardless of transport.
func mergeBuckets(all []*bucket) []*bucket {
	for _, a := range all {
		for _, b := range all {
			if a == b || a.merged || b.merged {
				continue
			}
			if a.ssd != b.ssd || math.Abs(a.gb-b.gb)/b.gb > 0.05 {
				continue
			}
			dst, src := b, a
			if len(a.disks) > len(b.disks) {
				dst, src = a, b
			}
			dst.disks = append(dst.disks, src.disks...)
			src.merged = true
		}
	}
	all = slices.DeleteFunc(all, func(b *bucket) bool { return b.merged })
	for _, b := range all {
		slices.SortFunc(b.disks, bySize)
	}
	return all
}

func bySize(a, b Device) int {
	return cmp.Or(cmp.Compare(a.Size, b.Size), cmp.Compare(a.Name, b.Name))
}
