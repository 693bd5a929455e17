package display

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
)

// ModelVerdict summarizes the hardware comparison of the machines of one model, as in "2 differ".
func ModelVerdict(m api.ModelComparison) string {
	switch {
	case m.Differing == 1:
		return "1 differs"
	case m.Differing > 1:
		return fmt.Sprint(m.Differing, " differ")
	case m.Compared == 0:
		return "unchecked"
	case m.DifferenceTotal > 0:
		return "differences acknowledged"
	}
	return "none differs"
}

// Unread lists the properties that machines of a model did not report, each with the number of such machines.
func Unread(m api.ModelComparison) string {
	var all []string
	for _, what := range slices.Sorted(maps.Keys(m.Unread)) {
		all = append(all, fmt.Sprintf("%s (%d)", what, m.Unread[what]))
	}
	return strings.Join(all, ", ")
}

// DifferingMachines returns the names of the machines that have the hardware difference d, separated by commas.
func DifferingMachines(d api.HardwareDifference) string {
	var names []string
	for _, m := range d.Machines {
		names = append(names, m.Name)
	}
	if more := d.MachineTotal - len(names); more > 0 {
		names = append(names, fmt.Sprint("and ", more, " more"))
	}
	return strings.Join(names, ", ")
}

// IsNotable reports whether p belongs in the short list of a machine's properties. That list has the
// properties that differ from other machines of the same model. It also has those that could not be read,
// except for settings, and unless the machine was not compared at all.
func IsNotable(m api.MachineComparison, p api.ComparedProperty) bool {
	if p.Verdict == api.ComparedUnchecked {
		wasNotRead := p.Value == "" && !p.Setting
		return wasNotRead && m.Unchecked == ""
	}
	return p.Verdict == api.ComparedDiffers || p.Verdict == api.ComparedAccepted
}

// UsualValue returns the value of a property that is usual for machines of the model, and how many of them
// have that value. It returns "" if no value is usual.
func UsualValue(p api.ComparedProperty) string {
	if p.UsualCount == 0 {
		return ""
	}
	return fmt.Sprintf("%s (%d of %d)", p.Usual, p.UsualCount, p.Compared)
}

// ComparisonNote returns the remark to show beside a property's value and usual value: who accepted the
// difference, which parts are missing, or why the property was not compared.
func ComparisonNote(p api.ComparedProperty) string {
	switch {
	case p.Acceptance != nil:
		return "by " + p.Acceptance.By
	case p.Verdict == api.ComparedDiffers:
		return p.Detail
	}
	return p.Message
}
