package inventory

import (
	"cmp"
	"fmt"
	"strings"

	"muster.internal/api"
)

// CompareVersions returns -1, 0 or +1 as firmware version a is older than, equal to or
// newer than b. It compares segment by segment: digits numerically, and other text
// ignoring case. A version with extra segments is newer. For example, 2.10 is newer
// than 2.9, and GDC5602Q is newer than GDC5302Q.
func CompareVersions(a, b string) int {
	for {
		a, b = strings.TrimLeft(a, separators), strings.TrimLeft(b, separators)
		if a == "" || b == "" {
			return cmp.Compare(len(a), len(b))
		}
		var x, y string
		x, a = cutSegment(a)
		y, b = cutSegment(b)
		if c := compareSegments(x, y); c != 0 {
			return c
		}
	}
}

const separators = " .-_/:,+()"

// cutSegment splits s after its leading run of digits or of non-digits. A separator also ends the run.
func cutSegment(s string) (first, rest string) {
	digits := isDigit(s[0])
	for i := range len(s) {
		if isDigit(s[i]) != digits || strings.IndexByte(separators, s[i]) >= 0 {
			return s[:i], s[i:]
		}
	}
	return s, ""
}

func isDigit(c byte) bool { return '0' <= c && c <= '9' }

// compareSegments compares two non-empty segments of versions. Numbers of any length compare by value.
func compareSegments(x, y string) int {
	switch {
	case isDigit(x[0]) && isDigit(y[0]):
		x, y = strings.TrimLeft(x, "0"), strings.TrimLeft(y, "0")
		return cmp.Or(cmp.Compare(len(x), len(y)), strings.Compare(x, y))
	case isDigit(x[0]): // numbers sort after text: 1.0 is newer than 1.rc
		return +1
	case isDigit(y[0]):
		return -1
	}
	return strings.Compare(strings.ToLower(x), strings.ToLower(y))
}

// BelowMinimum returns a warning for each part that has a minimum firmware version and
// whose firmware is older or unknown.
func BelowMinimum(h api.Hardware, minimums []api.FirmwareMinimum) []string {
	var all []string
	check := func(what, vendor, part, version string) {
		for _, m := range minimums {
			if !equalNames(m.Part, part) || VendorKey(m.Vendor) != VendorKey(vendor) {
				continue
			}
			switch {
			case version == "":
				all = append(all, fmt.Sprintf("the firmware of %s is unknown; %s is the minimum", what, m.Version))
			case CompareVersions(version, m.Version) < 0:
				all = append(all, fmt.Sprintf("the firmware of %s is %s; %s is the minimum", what, version, m.Version))
			}
		}
	}
	if h.BIOS.Version != "" {
		check(strings.TrimSpace("the machine, a "+h.Vendor+" "+h.Product)+",", h.Vendor, h.Product, h.BIOS.Version)
	}
	for _, n := range h.NICs {
		check("NIC "+n.MAC, n.Vendor, n.Part, n.Firmware)
	}
	for _, d := range h.Disks {
		check("disk "+d.Describe(), d.Vendor, d.Model, d.Firmware)
	}
	return all
}

// equalNames compares part names, ignoring case and extra whitespace.
func equalNames(a, b string) bool {
	return strings.EqualFold(strings.Join(strings.Fields(a), " "), strings.Join(strings.Fields(b), " "))
}
