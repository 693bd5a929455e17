package disklayout

import (
	"slices"

	"muster.internal/api"
)

// indivisibleCounts are the disk counts that cannot be split evenly into ZFS vdevs of a
// usual width.
var indivisibleCounts = []int{17, 19, 23, 29, 31, 37, 41, 43, 47, 53, 59, 61, 67}

// checkSpares refuses a requested number of spares that leaves too few disks, or a number of disks that
// cannot be split into vdevs. spares is nil if the request sets none.
func checkSpares(disks int, spares *int) error {
	if spares == nil {
		return nil
	}
	n := disks - *spares
	if *spares > 0 && n < 2 {
		return refuse("spares", "too many spares (%d) for this disk configuration", *spares)
	}
	if slices.Contains(indivisibleCounts, n) {
		return refuse("spares", "invalid number of spares (%d) for this disk configuration", *spares)
	}
	return nil
}

// defaultLayout picks a layout when none was requested. The thresholds are those of SmartOS's disklayout.
func defaultLayout(storage []Device, q Request) string {
	const largeDiskBytes = 1_500_000_000_000
	disks := len(storage) // not counting requested spares
	sparesGiven := q.Spares != nil
	if sparesGiven {
		disks -= *q.Spares
	}
	ssd := storage[0].SolidState
	switch {
	case disks == 1:
		return "single"
	case disks == 2:
		return "mirror"
	case disks == 3 || disks == 4:
		return "raidz1"
	case disks == 5 || disks == 6:
		if ssd || sparesGiven {
			return "raidz1"
		}
		return "raidz2"
	case q.Width != nil:
		return layoutForWidth(*q.Width)
	case disks > 16 || (disks > 7 && storage[0].Size > largeDiskBytes):
		return layoutForMany(disks, sparesGiven)
	case disks < 12 && ssd:
		return "raidz2"
	case disks%2 == 1 && sparesGiven: // an odd number cannot be mirrored, and no further disk may become a spare
		switch disks {
		case 15:
			return "raidz1"
		case 13:
			return "raidz3"
		}
		return "raidz2"
	}
	return "mirror"
}

func layoutForWidth(w int) string {
	switch {
	case w <= 2:
		return "mirror"
	case w <= 6:
		return "raidz1"
	case w <= 12:
		return "raidz2"
	}
	return "raidz3"
}

// layoutForMany picks the layout for many disks, or for large ones that are slow to resilver. It
// prefers raidz2. If the request fixes the number of spares, no leftover disk can become a spare, so
// raidz2 is chosen only if the disks divide evenly into its vdevs.
func layoutForMany(disks int, sparesGiven bool) string {
	if !sparesGiven {
		return "raidz2"
	}
	for width := 7; width <= 12; width++ { // the usual widths of raidz2
		if disks%width == 0 {
			return "raidz2"
		}
	}
	if disks == 13 {
		return "raidz3"
	}
	return "raidz1"
}

// raidzRules holds the parameters of one RAID-Z level.
type raidzRules struct {
	name               string // the type of the vdevs
	parity             int
	minWidth, maxWidth int // disks in a vdev; a request may exceed maxWidth
	disksPerSpare      int // by default there is one spare for this many disks, and at most two
}

// buildVDevs adds the vdevs and spares of r.Layout to r. storage must be sorted by ascending size, so
// that the largest disks become the spares.
func buildVDevs(r *Result, storage []Device, q Request) error {
	switch r.Layout {
	case "single":
		return buildSingle(r, storage, q)
	case "mirror":
		return buildMirror(r, storage, q)
	case "raidz1":
		return buildRaidz(r, storage, q, raidzRules{name: "raidz", parity: 1, minWidth: 3, maxWidth: 6, disksPerSpare: 7})
	case "raidz2":
		return buildRaidz(r, storage, q, raidzRules{name: "raidz2", parity: 2, minWidth: 7, maxWidth: 12, disksPerSpare: 12})
	case "raidz3":
		return buildRaidz(r, storage, q, raidzRules{name: "raidz3", parity: 3, minWidth: 9, maxWidth: 20, disksPerSpare: 15})
	}
	return refuse("layout", "unknown layout %s", r.Layout)
}

// widthRange returns the smallest and largest vdev width for a machine with this many disks. For raidz2
// and raidz3, a machine that is one or two disks short of z.minWidth gets a single vdev of all its disks.
func (z raidzRules) widthRange(disks int) (minWidth, maxWidth int) {
	missing := z.minWidth - disks
	if z.parity > 1 && (missing == 1 || missing == 2) {
		return disks, disks
	}
	return z.minWidth, z.maxWidth
}

func buildSingle(r *Result, storage []Device, q Request) error {
	if q.Spares != nil && *q.Spares != 0 {
		return refuse("spares", "spares are not allowed for a single disk pool")
	}
	r.VDevs, r.Capacity = []VDev{{Devices: storage[:1]}}, storage[0].Size
	markLeftOver(r, storage[1:])
	return nil
}

// buildMirror adds mirrors and spares to r. A mirror has two disks unless the request sets a width.
func buildMirror(r *Result, storage []Device, q Request) error {
	disks := len(storage)
	if disks < 2 {
		return refuse("layout", "at least 2 disks are required for mirroring")
	}
	width, spares := 2, 0
	if q.Spares != nil {
		spares = *q.Spares
	}
	if q.Width != nil {
		width = *q.Width
		if width > disks-spares {
			return refuse("width", "%d is an invalid width for mirroring and %d disks", width, disks-spares)
		}
	}
	if q.Spares == nil {
		switch {
		case q.Width != nil:
			spares = disks % width
		case disks != 2 && disks != 4:
			// Take one spare for every 16 disks, rounded up, and another if an odd number of disks would remain.
			spares = (disks + 15) / 16
			spares += (disks - spares) % 2
		}
	}
	if q.Width == nil && (disks-spares)%2 != 0 {
		// The SmartOS rules would produce a one-disk mirror, which no pool accepts.
		return refuse("spares", "%d disks less %d spares leave one disk without a partner to mirror it", disks, spares)
	}
	r.addVDevs("mirror", storage, spares, width, 1)
	return nil
}

// buildRaidz adds RAID-Z vdevs of equal width, and spares, to r.
func buildRaidz(r *Result, storage []Device, q Request, z raidzRules) error {
	disks := len(storage)
	minWidth, maxWidth := z.widthRange(disks)
	spares := min(2, disks/z.disksPerSpare)
	if q.Spares != nil {
		spares = *q.Spares
	}
	width := 0
	if q.Width != nil {
		width = *q.Width
		if width < minWidth || width > disks {
			return refuse("width", "%d is an invalid width for %s and %d disks (min: %d, default max: %d)",
				width, z.name, disks, minWidth, maxWidth)
		}
		if q.Spares == nil {
			spares = disks % width
		} else if disks-spares < width {
			return refuse("width", "%d is an invalid width for %s and %d spares", width, z.name, spares)
		}
	}

	// Without a requested width, take the smallest that divides the disks evenly. If there is none, make
	// another disk a spare and try again.
	for width == 0 && disks-spares >= minWidth {
		for w := minWidth; w <= maxWidth; w++ {
			if (disks-spares)%w == 0 {
				width = w
				break
			}
		}
		if width != 0 {
			break
		}
		if q.Spares != nil {
			return refuse("spares", "no acceptable %s layout is possible with %d disks and %s",
				z.name, disks, api.Count(spares, "spare"))
		}
		spares++
	}
	if disks-spares < minWidth {
		return refuse("layout", "no acceptable %s layout is possible with %d disks", z.name, disks)
	}
	r.addVDevs(z.name, storage, spares, width, width-z.parity)
	return nil
}

// addVDevs takes the spares from the end of the slice storage, and groups the other disks into vdevs of
// the given width. dataDisks is the width less the disks that provide redundancy. Each vdev adds
// dataDisks times the size of its smallest disk to the capacity.
func (r *Result) addVDevs(kind string, storage []Device, spares, width, dataDisks int) {
	usable := len(storage) - spares
	at := 0
	for ; at+width <= usable; at += width {
		r.VDevs = append(r.VDevs, VDev{kind, storage[at : at+width]})
		r.Capacity += int64(dataDisks) * storage[at].Size
	}
	markLeftOver(r, storage[at:usable])
	r.Spares = append([]Device(nil), storage[usable:]...)
}

func markLeftOver(r *Result, ds []Device) {
	for _, d := range ds {
		r.Unused[d.Name] = "not needed by layout " + r.Layout
	}
}
