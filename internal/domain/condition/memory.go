package condition

import (
	"fmt"
	"math/bits"
	"strconv"

	"muster.internal/api"
)

// correctedLimit is the number of corrected errors in one boot at which a DIMM gets a warning. A few
// corrected errors are normal.
const correctedLimit = 100

// OfMemory returns the conditions that follow from a kernel's error counters. All are marked OneTime, so
// that they do not clear when a later report lacks them: a reboot resets the counters but repairs nothing.
func OfMemory(e api.MemoryErrors) Report {
	r := Report{Source: api.SourceMemory}
	if e.Controllers <= 0 {
		r.Unchecked = map[string]string{
			"mc": "the kernel counts no memory errors: it has no EDAC driver, or the memory has no ECC",
		}
	}
	// A condition that an operator has acknowledged is raised again when its Occurrence changes: when it
	// appears in a later boot, or when level, a measure of the number of errors, changes.
	add := func(key string, s api.Severity, level int64, message, remedy string) {
		r.Findings = append(r.Findings, Finding{
			Key: key, Severity: s, OneTime: true, Message: message, Remedy: remedy, Occurrence: fmt.Sprint(level, " ", e.BootID),
		})
	}
	const findDIMM = "find the DIMM in the kernel's log or the BMC's event log"
	for _, c := range e.Counters {
		part, replace := "DIMM "+c.Label, "replace the DIMM"
		if c.Label == "" {
			part, replace = "the memory at "+c.Location, findDIMM+", and replace it"
		}
		if c.Uncorrected > 0 {
			add(c.Location+"/uncorrected", api.SeverityCritical, c.Uncorrected,
				part+" had "+api.Count(c.Uncorrected, "uncorrectable error"), "drain the machine, then "+replace)
		}
		if c.Corrected >= correctedLimit {
			level := len(strconv.FormatInt(c.Corrected, 10)) // rises with each power of ten
			add(c.Location+"/corrected", api.SeverityWarning, int64(level),
				part+" had "+api.Count(c.Corrected, "corrected error")+" in one boot", replace+" at the next opportunity")
		}
	}
	if e.RetiredKiB > 0 {
		level := bits.Len64(uint64(e.RetiredKiB)) // rises with each power of two
		add("retired", api.SeverityWarning, int64(level),
			fmt.Sprintf("the kernel stopped using %d KiB of memory that had errors", e.RetiredKiB), findDIMM)
	}
	return r
}

// Occurrences returns a fingerprint of the report's findings, for deciding whether a new report matters.
// It changes when a fault appears or recurs, but not when only a count in a message changes.
func (r Report) Occurrences() (text string) {
	for _, f := range r.Findings {
		text += f.Key + " " + f.Occurrence + "\n"
	}
	return text
}
