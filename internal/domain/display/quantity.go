package display

import (
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

// Size formats a number of bytes with three digits, in the decimal units that are printed on disks:
// "960 GB", "7.68 TB".
func Size(bytes int64) string { return scale(bytes, 1000, "B", "kB", "MB", "GB", "TB", "PB") }

// BinarySize is like Size, in the binary units that are usual for memory: "256 GiB".
func BinarySize(bytes int64) string {
	return scale(bytes, 1024, "B", "KiB", "MiB", "GiB", "TiB", "PiB")
}

// scale formats n with about three digits in the largest unit that fits. units starts with the unit of n,
// and each further unit is base times as large.
func scale(n int64, base float64, units ...string) string {
	v := float64(n)
	for v >= base-0.5 && len(units) > 1 { // a value that would round up to base takes the next unit too
		v /= base
		units = units[1:]
	}
	if v >= 99.5 {
		return fmt.Sprintf("%.0f %s", v, units[0])
	}
	return fmt.Sprintf("%.3g %s", v, units[0])
}

// Duration formats d for a sentence, rounded down to one unit: "40 s", "90 min", "5 h", "3 days".
func Duration(d time.Duration) string { return oneUnit(d, 2*time.Hour, " s", " min", " h", " days") }

// ShortDuration formats d for a narrow column, rounded down to one unit: "40s", "5m", "1h", "3d".
func ShortDuration(d time.Duration) string { return oneUnit(d, time.Hour, "s", "m", "h", "d") }

// Remaining is ShortDuration for time that is left. It rounds, so that an hour that has just begun
// shows as 1h and not 59m.
func Remaining(d time.Duration) string {
	d = d.Round(time.Second)
	if d >= time.Minute {
		d = d.Round(time.Minute)
	}
	return ShortDuration(d)
}

// oneUnit formats d, rounded down, with one of the four given unit suffixes. It switches from minutes to
// hours once d reaches hoursFrom. A negative duration, which differing clocks can cause, is formatted as zero.
func oneUnit(d, hoursFrom time.Duration, seconds, minutes, hours, days string) string {
	unit, name := 24*time.Hour, days
	switch {
	case d < time.Minute:
		unit, name = time.Second, seconds
	case d < hoursFrom:
		unit, name = time.Minute, minutes
	case d < 48*time.Hour:
		unit, name = time.Hour, hours
	}
	return fmt.Sprintf("%d%s", max(d, 0)/unit, name)
}

// CPUSize returns text such as "8 cores, 16 threads". It omits an unknown number of cores.
func CPUSize(c api.CPU) string {
	if c.Cores == 0 {
		return api.Count(c.Threads, "thread")
	}
	return api.Count(c.Cores, "core") + ", " + api.Count(c.Threads, "thread")
}

// Capacity returns text such as "0.500 processors, 2 GiB of memory". It omits the amounts that are zero.
func Capacity(c module.Capacity) string {
	var parts []string
	if c.CPUMillis > 0 {
		parts = append(parts, fmt.Sprintf("%d.%03d processors", c.CPUMillis/1000, c.CPUMillis%1000))
	}
	if c.MemoryMiB > 0 {
		parts = append(parts, BinarySize(c.MemoryMiB<<20)+" of memory")
	}
	if c.DiskMiB > 0 {
		parts = append(parts, Size(c.DiskMiB<<20)+" of pool space")
	}
	return strings.Join(parts, ", ")
}

// ExactDuration formats a setting of whole seconds in the largest unit that divides it: "30 min", "7 d".
func ExactDuration(d time.Duration) string {
	switch {
	case d%(24*time.Hour) == 0:
		return fmt.Sprintf("%d d", d/(24*time.Hour))
	case d%time.Hour == 0:
		return fmt.Sprintf("%d h", d/time.Hour)
	case d%time.Minute != 0:
		return fmt.Sprintf("%d s", d/time.Second)
	}
	return fmt.Sprintf("%d min", d/time.Minute)
}

// ImageSize returns the bytes of an image's files, counting shared files once.
func ImageSize(i api.Image) (total int64) {
	counted := map[string]bool{}
	for _, v := range i.Variants {
		for _, f := range v.Files {
			if !counted[f.Digest] {
				counted[f.Digest] = true
				total += f.Size
			}
		}
	}
	return total
}

// Total returns the sum of counts by state or kind.
func Total(counts map[string]int) (total int) {
	for _, n := range counts {
		total += n
	}
	return total
}

// LinkSpeed formats the speed of a network link, such as "25 Gb/s". It returns "" for 0.
func LinkSpeed(mbps int64) string {
	if mbps == 0 {
		return ""
	}
	return scale(mbps, 1000, "Mb/s", "Gb/s", "Tb/s")
}

// PCIeLink formats the width and speed of a link, such as "x16, 16 GT/s". It returns "" if they are unknown.
func PCIeLink(l api.PCIeLink) string {
	switch {
	case l.Width == 0:
		return ""
	case l.SpeedMTs == 0:
		return fmt.Sprintf("x%d", l.Width)
	}
	return fmt.Sprintf("x%d, %g GT/s", l.Width, float64(l.SpeedMTs)/1000)
}

// MemorySpeed formats the speed of a DIMM, such as "3200 MT/s". It returns "" for 0.
func MemorySpeed(mts int64) string {
	if mts == 0 {
		return ""
	}
	return fmt.Sprintf("%d MT/s", mts)
}
