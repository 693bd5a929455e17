// Package step holds the rules of an operator's step, a program in the enrollment image that prepares a
// machine before its approval: which hardware it applies to, what its start is bound to, and what a
// machine's report means.
package step

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
)

// Where an image keeps its steps.
const (
	// ListFile is the file in the initrd that holds the image's []api.Step as JSON.
	ListFile = "/steps.json"
	// Dir is the directory in the root file system that has a directory for each step.
	Dir = "/usr/lib/muster/steps"
)

// The programs in a step's directory.
const (
	CheckProgram = "check" // exits with 0 if the step is done, and with ExitNeeded if it is not
	RunProgram   = "run"   // exits with 0 if it succeeds
)

// ExitNeeded is the exit status with which a check says that its step is not done. Any other failure is no
// answer, so that a missing or crashing tool never causes a step to run.
const ExitNeeded = 1

// CheckHardware returns an error unless h names some hardware, and all its patterns are well formed.
func CheckHardware(h api.StepHardware) error {
	if h == (api.StepHardware{}) {
		return errors.New(`it names no hardware; set vendor, product, pci or disk, or vendor: "*" for every machine`)
	}
	for _, pattern := range []string{h.Vendor, h.Product, h.PCI, h.Disk} {
		if _, err := path.Match(normalize(pattern), ""); err != nil {
			return fmt.Errorf("%q is not a valid pattern: %w", pattern, err)
		}
	}
	if colons := strings.Count(h.PCI, ":"); h.PCI != "" && colons != 1 && colons != fullIDColons {
		return fmt.Errorf("pci: %q is neither vendor:device nor vendor:device:subvendor:subdevice; write * for an ID that does not matter", h.PCI)
	}
	return nil
}

// fullIDColons is the number of colons in vendor:device:subvendor:subdevice.
const fullIDColons = 3

// normalize prepares a pattern or a name for path.Match, whose * would stop at a slash.
func normalize(s string) string {
	return strings.ReplaceAll(strings.ToLower(strings.TrimSpace(s)), "/", "\x00")
}

// matchesAny reports whether the pattern is empty or matches one of the names.
func matchesAny(pattern string, names ...string) bool {
	if pattern == "" {
		return true
	}
	return slices.ContainsFunc(names, func(name string) bool {
		matches, _ := path.Match(normalize(pattern), normalize(name)) // a malformed pattern matches nothing
		return matches
	})
}

// Applies reports whether the machine that f describes has the hardware h.
func Applies(h api.StepHardware, f inventory.Facts) bool {
	var devices, models []string
	if f.Revisions != nil {
		for _, d := range f.Revisions.PCI {
			id := d.Part
			if strings.Count(h.PCI, ":") == fullIDColons {
				id = d.FullID()
			}
			devices = append(devices, id)
		}
	}
	for _, d := range f.Disks {
		models = append(models, d.Model)
	}
	isModel := matchesAny(h.Vendor, f.Manufacturer) && matchesAny(h.Product, f.Product)
	hasParts := matchesAny(h.PCI, devices...) && matchesAny(h.Disk, models...)
	return isModel && hasParts
}

// DescribeHardware returns the patterns of h in one line, as in "vendor Dell*, pci 1000:005d".
func DescribeHardware(h api.StepHardware) string {
	var parts []string
	for _, field := range [][2]string{{"vendor", h.Vendor}, {"product", h.Product}, {"pci", h.PCI}, {"disk", h.Disk}} {
		if name, pattern := field[0], field[1]; pattern != "" {
			parts = append(parts, name+" "+pattern)
		}
	}
	return strings.Join(parts, ", ")
}

// Find returns the step with the given name, and whether there is one.
func Find(steps []api.Step, name string) (api.Step, bool) {
	i := slices.IndexFunc(steps, func(s api.Step) bool { return s.Name == name })
	if i < 0 {
		return api.Step{}, false
	}
	return steps[i], true
}

// Digest returns the api.MachineSteps.Digest of m. boot is the public key that the machine has announced.
func Digest(m api.MachineSteps, boot string) string {
	newestRun := ""
	if len(m.Runs) > 0 {
		newestRun = m.Runs[0].ID
	}
	return digestOf(m.ServerUUID, boot, newestRun, m.Steps, m.Disks)
}

// ReviewDigest returns one digest for running the named step on all the machines, in any order.
func ReviewDigest(name string, machines []api.MachineSteps) string {
	var digests []string
	for _, m := range machines {
		digests = append(digests, m.Digest)
	}
	slices.Sort(digests)
	return digestOf(name, digests)
}

func digestOf(values ...any) string {
	text, _ := json.Marshal(values) // cannot fail, because the values hold no floats, maps or functions
	return fmt.Sprintf("sha256:%x", sha256.Sum256(text))
}

// HasData reports whether one of the disks holds data or could not be read. An unreadable removable disk
// does not count, because the empty virtual drives of a BMC are such disks.
func HasData(disks []api.Disk) bool {
	for _, d := range disks {
		for _, c := range d.Contents {
			isEmptyDrive := d.Removable && c.Kind == disklayout.ContentHidden
			if !isEmptyDrive {
				return true
			}
		}
	}
	return false
}

// Confirmation returns what an operator types to confirm a step on m: its serial number, or else its UUID.
func Confirmation(m api.MachineSteps) string { return cmp.Or(m.Serial, m.ServerUUID) }

// DiskChange describes the first difference between the disks that an operator reviewed and those that
// the machine has now, or returns "" if there is none. Both lists must be from the same boot.
func DiskChange(reviewed, found []api.Disk) string {
	for _, d := range found {
		i := slices.IndexFunc(reviewed, func(o api.Disk) bool { return o.Path == d.Path })
		if i < 0 {
			return "disk " + d.Path + " has appeared"
		}
		if mismatch := disklayout.Mismatch(reviewed[i], d); mismatch != "" {
			return "disk " + d.Path + " has changed: " + mismatch
		}
	}
	for _, d := range reviewed {
		if !slices.ContainsFunc(found, func(o api.Disk) bool { return o.Path == d.Path }) {
			return "disk " + d.Path + " is gone"
		}
	}
	return ""
}
