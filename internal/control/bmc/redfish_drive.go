package bmc

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
)

// maxDrives limits the drives of one check, each of which takes a request.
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
		// Report the subsystem's own rating if no drive explains it. That is the only sign of an array
		// from which a drive was pulled.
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

// addDrive reports drive d if it is faulty or predicts its failure. key is the prefix of the keys of the
// drive's conditions.
func (h *healthCheck) addDrive(key string, d resource) {
	severity := d.Status.severity()
	state := "is " + describeSeverity(severity)
	switch predicted := d.FailurePredicted != nil && *d.FailurePredicted; {
	case d.Status.isAbsent():
		// A disabled drive is still checked, because a controller may disable a drive that has failed.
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
	// The serial number is the occurrence, so that an acknowledgement does not carry over to a replacement drive.
	h.add(condition.Finding{
		Key: key + "health", Severity: severity, Occurrence: serial, Message: message, Remedy: remedies[kindDrive],
	})
}
