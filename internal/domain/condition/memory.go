package condition

import (
	"fmt"
	"math/bits"
	"strconv"

	"muster.internal/api"
)

// correctedLimit is the number of corrected errors in one boot from which a DIMM is suspect. A few are normal.
const correctedLimit = 100

// OfMemory returns the conditions that follow from a kernel's error counters. All are one-time events,
// because a reboot resets the counters and repairs nothing.
func OfMemory(e api.MemoryErrors) Report {
	r := Report{Source: api.SourceMemory}
	if e.Controllers <= 0 {
		r.Unchecked = map[string]string{
			"mc": "the kernel counts no memory errors: it has no EDAC driver, or the memory has no ECC",
		}
	}
	add := func(key string, s api.Severity, step int64, message, remedy string) {
		r.Findings = append(r.Findings, Finding{
			Key: key, Severity: s, OneTime: true, Message: message, Remedy: remedy, Occurrence: fmt.Sprint(step, " ", e.BootID),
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
		if c.Corrected >= correctedLimit { // it is news again at ten times the count
			add(c.Location+"/corrected", api.SeverityWarning, int64(len(strconv.FormatInt(c.Corrected, 10))),
				part+" had "+api.Count(c.Corrected, "corrected error")+" in one boot", replace+" at the next opportunity")
		}
	}
	if e.RetiredKiB > 0 { // it is news again at twice the size
		add("retired", api.SeverityWarning, int64(bits.Len64(uint64(e.RetiredKiB))),
			fmt.Sprintf("the kernel stopped using %d KiB of memory that had errors", e.RetiredKiB), findDIMM)
	}
	return r
}

// Occurrences returns a text that changes when r would raise a condition, and not with every count in a message.
func (r Report) Occurrences() (text string) {
	for _, f := range r.Findings {
		text += f.Key + " " + f.Occurrence + "\n"
	}
	return text
}
