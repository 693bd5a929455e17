package admission

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
)

// repair cleans up or rejects one struct within an incoming message, if the struct's type has rules of its
// own. The argument part points to the struct, which is changed in place. skipFields is true if the
// caller must not go on to apply its usual limits to the struct's fields.
//
// Hardware goes through package inventory, so that an odd value is repaired with a warning, and
// in the same way as in the reports that a booter relays.
func repair(part any) (skipFields bool, _ *violation) {
	switch p := part.(type) {
	case *api.Load:
		*p = p.Sanitized()
		return true, nil
	case *api.LogLine: // a log message may keep its line breaks
		*p = p.Sanitized()
		return true, nil
	case *resource.Revert:
		// The reason may quote hashes of secrets. Hide them before the caller truncates the reason,
		// because a partial hash would not be recognized.
		p.Reason = resource.HideStateHashes(p.Reason)
	case *resource.Line:
		p.Reason = resource.HideStateHashes(p.Reason)
	case *api.Profile:
		if len(p.Profile) > 0 && json.Unmarshal(p.Profile, new(inventory.Profile)) != nil {
			return false, &violation{"profile", "is not a valid profile"}
		}
	case *api.Hardware:
		if err := inventory.CleanHardware(p); err != nil {
			return false, &violation{"hardware", err.Error()}
		}
	case *api.RefreshRequest:
		disks, warnings, err := inventory.CleanDisks("disks", p.Disks)
		if err != nil {
			return false, &violation{"disks", err.Error()}
		}
		p.Disks, p.Warnings = disks, inventory.MergeWarnings(p.Warnings, warnings)
	case *api.ErasingMachine:
		p.Disks = normalizeDisks(p.Disks...)
	case *api.ErasureReport:
		if p.Start == nil || p.Start.Path == "" {
			break
		}
		if d := normalizeDisks(*p.Start); len(d) == 1 {
			d[0].Paths = p.Start.Paths
			p.Start = &d[0]
		}
	}
	return false, nil
}

// normalizeDisks cleans the given disks in the same way as the disks in a machine's inventory, so that they
// can be compared with those. It returns nil if the given disks are invalid.
func normalizeDisks(disks ...api.Disk) (cleaned []api.Disk) {
	var h api.Hardware
	for _, d := range disks {
		h.Disks = append(h.Disks, api.HardwareDisk{Disk: d})
	}
	if inventory.CleanHardware(&h) != nil {
		return nil
	}
	for _, d := range h.Disks {
		cleaned = append(cleaned, d.Disk)
	}
	return cleaned
}
