package bmc

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
)

// maxDrives limits how many drives one health check reads, because each takes a request to the BMC.
const maxDrives = 128

// checkDrives reports the faulty drives and storage controllers that the BMC knows. The BMC is muster's
// only source for the drives behind a RAID controller.
func (w *walk) checkDrives(h *healthCheck, system resource) {
	subsystems, err := w.members(system.Storage, nil)
	listsDrives := slices.ContainsFunc(subsystems, func(s resource) bool { return len(s.Drives) > 0 })
	readFailed := err != nil && !isMissing(err)
	if !listsDrives && !readFailed {
		// Some BMCs list their drives only in SimpleStorage.
		var simple []resource
		simple, err = w.members(system.SimpleStorage, nil)
		subsystems = append(subsystems, simple...)
	}
	if err != nil && !errors.Is(err, errNotOffered) {
		h.skip(keyDrive, "the drives", err)
	}

	seen, listed := map[link]bool{}, 0
	for _, s := range subsystems {
		key := keyDrive + baseName(s.Path) + "/"
		drives := s.Devices // SimpleStorage contains its drives, whereas Storage links to them
		for _, l := range s.Drives {
			if seen[l] {
				continue
			}
			if len(seen) == maxDrives {
				h.skip(key, "some drives", fmt.Errorf("the BMC lists more than %d", maxDrives))
				break
			}
			seen[l] = true
			if drive, err := w.resolve(l); err != nil {
				h.skip(key+baseName(l.Path)+"/", "some drives", err)
			} else {
				drives = append(drives, drive)
			}
		}
		findingsBefore := len(h.Findings)
		for i, drive := range drives {
			h.addDrive(key+baseName(cmp.Or(drive.Path, fmt.Sprint(i)))+"/", drive)
		}
		// If the BMC rates the storage subsystem as faulty but none of its drives, report the subsystem.
		// Its rating is the only sign that a drive was pulled from a RAID array.
		hasFaultyDrive := len(h.Findings) > findingsBefore
		if severity := s.Status.severity(); severity != "" && s.Status.isInUse() && !hasFaultyDrive {
			name := cleanText(cmp.Or(s.Name, baseName(s.Path)))
			h.add(condition.Finding{
				Key: key + "controller", Severity: severity,
				Message: fmt.Sprintf("the BMC rates storage %q as %s", name, describeSeverity(severity)),
				Remedy:  "check the controller, its battery and its arrays in the BMC's console",
			})
		}
		listed += len(drives)
	}
	if listed+len(seen) == 0 { // many BMCs know the drives only while the machine runs
		h.skip(keyDrive, "the drives", errors.New("the BMC lists none"))
	}
}

// addDrive adds a finding to h if drive d is faulty or predicts its failure. The argument key identifies
// the drive, and is the prefix of the finding's Key.
func (h *healthCheck) addDrive(key string, d resource) {
	severity := d.Status.severity()
	state := "is " + describeSeverity(severity)
	switch predicted := d.FailurePredicted != nil && *d.FailurePredicted; {
	case d.Status.isAbsent():
		// Skip only an empty bay. A disabled drive is still checked, because a controller may disable a
		// drive that has failed.
		return
	case d.Status.Health == "" && d.FailurePredicted == nil:
		h.skip(key, "some drives", errors.New("the BMC does not rate them"))
		return
	case predicted:
		severity, state = cmp.Or(severity, api.SeverityWarning), "predicts its failure"
	case severity == "":
		return
	}
	name := cleanText(cmp.Or(d.PhysicalLocation.PartLocation.ServiceLabel, d.Name, baseName(key)))
	message, serial := fmt.Sprintf("drive %q %s", name, state), cleanText(d.SerialNumber)
	if serial != "" {
		message += fmt.Sprintf("; its serial number is %q", serial)
	}
	// A change of Occurrence withdraws an operator's acknowledgement of the fault. Using the serial number
	// thus keeps an acknowledgement from carrying over to a replacement drive.
	h.add(condition.Finding{
		Key: key + "health", Severity: severity, Occurrence: serial, Message: message, Remedy: remedies[kindDrive],
	})
}
