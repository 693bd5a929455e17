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

// checkDrives reads the drives that the BMC knows. Nothing else sees those behind a RAID controller.
func (w *walk) checkDrives(h *healthCheck, system resource) {
	subsystems, err := w.members(system.Storage, nil)
	if !slices.ContainsFunc(subsystems, func(s resource) bool { return len(s.Drives) > 0 }) &&
		(err == nil || isMissing(err)) {
		var simple []resource
		simple, err = w.members(system.SimpleStorage, nil)
		subsystems = append(subsystems, simple...)
	}
	if err != nil && !errors.Is(err, errNotOffered) {
		h.skip(keyDrive, "the drives", err)
	}
	seen, listed := map[link]bool{}, 0
	for _, s := range subsystems {
		key, drives, found := keyDrive+baseName(s.Path)+"/", s.Devices, len(h.Findings)
		for _, l := range s.Drives {
			if seen[l] {
				continue
			} else if len(seen) == maxDrives {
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
		for i, drive := range drives {
			h.addDrive(key+baseName(cmp.Or(drive.Path, fmt.Sprint(i)))+"/", drive)
		}
		// An array whose drive was pulled out shows only here.
		if severity := s.Status.severity(); severity != "" && s.Status.isInUse() && len(h.Findings) == found {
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

// addDrive reports a drive that has failed or expects to. key is the prefix of its conditions.
func (h *healthCheck) addDrive(key string, d resource) {
	severity := d.Status.severity()
	state := "is " + describeSeverity(severity)
	switch predicted := d.FailurePredicted != nil && *d.FailurePredicted; {
	case d.Status.isAbsent(): // a controller may disable a drive because it has failed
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
	// Another drive in the same bay withdraws an acknowledgement.
	h.add(condition.Finding{
		Key: key + "health", Severity: severity, Occurrence: serial, Message: message, Remedy: remedies[kindDrive],
	})
}
