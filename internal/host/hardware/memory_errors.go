package hardware

import (
	"io/fs"
	"path"
	"strconv"
	"strings"

	"muster.internal/api"
)

const edacControllers = "devices/system/edac/mc"

// MemoryErrors returns the kernel's counters of memory errors. It reads only sysfs and procfs, and the
// counters of DIMMs only if their controller has seen an error.
func (m *System) MemoryErrors() api.MemoryErrors {
	text := func(from fs.FS, name string) string {
		b, _ := fs.ReadFile(from, name) // a missing file yields no counter
		return strings.TrimSpace(string(b))
	}
	counter := func(location, prefix string) (c api.MemoryCounter, found bool) {
		dir := path.Join(edacControllers, location)
		corrected, err1 := strconv.ParseInt(text(m.Sys, dir+"/"+prefix+"ce_count"), 10, 64)
		uncorrected, err2 := strconv.ParseInt(text(m.Sys, dir+"/"+prefix+"ue_count"), 10, 64)
		c = api.MemoryCounter{Location: location, Corrected: corrected, Uncorrected: uncorrected}
		return c, err1 == nil && err2 == nil
	}
	e := api.MemoryErrors{BootID: text(m.Proc, "sys/kernel/random/boot_id")}
	controllers, _ := fs.ReadDir(m.Sys, edacControllers)
	for _, mc := range controllers {
		rest, found := counter(mc.Name(), "")
		if !found {
			continue
		}
		e.Controllers++
		if rest.Corrected+rest.Uncorrected == 0 {
			continue
		}
		// Subtract each DIMM's errors from the controller's, so that the variable rest is left with the
		// errors that the kernel could not attribute to a DIMM.
		parts, _ := fs.ReadDir(m.Sys, path.Join(edacControllers, mc.Name()))
		for _, part := range parts { // a DIMM's directory is named dimmN, or rankN if the controller addresses ranks
			if c, found := counter(mc.Name()+"/"+part.Name(), "dimm_"); found && c.Corrected+c.Uncorrected > 0 {
				c.Label = text(m.Sys, path.Join(edacControllers, c.Location, "dimm_label"))
				rest.Corrected, rest.Uncorrected = max(rest.Corrected-c.Corrected, 0), max(rest.Uncorrected-c.Uncorrected, 0)
				e.Counters = append(e.Counters, c)
			}
		}
		if rest.Corrected+rest.Uncorrected > 0 {
			e.Counters = append(e.Counters, rest)
		}
	}
	if _, after, found := strings.Cut(text(m.Proc, "meminfo"), "HardwareCorrupted:"); found {
		size, _, _ := strings.Cut(after, "kB")
		e.RetiredKiB, _ = strconv.ParseInt(strings.TrimSpace(size), 10, 64)
	}
	return e
}
