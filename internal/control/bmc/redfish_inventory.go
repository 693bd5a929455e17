package bmc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"muster.internal/internal/domain/inventory"
)

// inventory reads the machine's BIOS settings and firmware versions. A part that cannot be read is nil.
func (d *redfishDriver) inventory(ctx context.Context) Inventory {
	w, err := d.startWalk(ctx)
	if err != nil {
		return Inventory{}
	}
	system, err := w.resolve(link{d.found.Path})
	if err != nil {
		return Inventory{}
	}
	return Inventory{w.readSettings(system), w.readFirmware(system)}
}

// isMissing reports whether err means that the BMC lacks a Redfish resource or the license for it, as
// opposed to failing to serve it.
func isMissing(err error) bool {
	s := statusOf(err)
	needsLicense := s != nil && s.mentions("License")
	return errors.Is(err, errNotOffered) || hasStatus(err, http.StatusNotFound, http.StatusNotImplemented) || needsLicense
}

// readSettings returns the machine's BIOS settings that have scalar values, or nil if they could not be
// read. The argument system is the machine's Redfish ComputerSystem.
func (w *walk) readSettings(system resource) map[string]string {
	bios, err := w.resolve(system.Bios)
	if err != nil && !isMissing(err) {
		return nil
	}
	settings := map[string]string{}
	for name, raw := range bios.Attributes {
		// Cray wraps each value in an object.
		var cray struct {
			Value json.RawMessage `json:"current_value"`
		}
		if json.Unmarshal(raw, &cray) == nil && cray.Value != nil {
			raw = cray.Value
		}
		var text string
		switch {
		case string(raw) == "null" || raw[0] == '{' || raw[0] == '[':
		case json.Unmarshal(raw, &text) == nil:
			settings[name] = text
		default:
			settings[name] = string(raw)
		}
	}
	return settings
}

var (
	// spareFirmware matches the names of firmware images that are stored, but not running.
	spareFirmware = regexp.MustCompile(
		`(?i)^(previous|available)-|backup|golden|staging|pending|redundant|recovery|inactive`)
	spareStates = []string{"Absent", "Disabled", "StandbySpare", "StandbyOffline", "UnavailableOffline"}
	// versionHash matches the ID that OpenBMC gives a firmware image. That ID changes with each version,
	// so it cannot serve as the firmware's name.
	versionHash = regexp.MustCompile(`^[0-9a-f]{8}$`)
)

// readFirmware returns the versions of the machine's running firmware, or nil if they could not all be
// read. The argument system is the machine's Redfish ComputerSystem.
func (w *walk) readFirmware(system resource) []inventory.Firmware {
	var members []resource
	service, err := w.resolve(w.root.UpdateService)
	if err == nil {
		members, err = w.members(service.FirmwareInventory, nil)
	}
	// Return no partial list, because it would look as if parts had been removed from the machine.
	if err != nil && !isMissing(err) {
		return nil
	}
	if w.failure != nil {
		return nil
	}

	all := []inventory.Firmware{}
	for _, m := range members {
		id, name := cmp.Or(m.ID, baseName(m.Path)), m.Name
		isSpare := spareFirmware.MatchString(id) || spareFirmware.MatchString(name) ||
			slices.Contains(spareStates, m.Status.State)
		if isSpare || w.namesOtherHost(id) || strings.TrimSpace(m.Version) == "" {
			continue
		}
		if versionHash.MatchString(id) {
			name = cmp.Or(m.Description, name)
		} else if name == "" || name == "Software Inventory" { // OpenBMC's name for everything
			name = id
		}
		// Shorten "Node1.BIOS" to "BIOS", so that the machines of one BMC can be compared with each other.
		name = strings.TrimPrefix(name, baseName(w.found.Path)+".")
		all = append(all, inventory.Firmware{Name: name, Version: m.Version})
	}
	if len(members) > 0 {
		return all
	}

	// The BMC has no firmware inventory, so only its own version and that of the BIOS are known.
	manager, err := w.manager()
	if err != nil && !isMissing(err) {
		return nil
	}
	all = append(all, inventory.Firmware{Name: "BMC", Version: manager.FirmwareVersion},
		inventory.Firmware{Name: "BIOS", Version: system.BiosVersion})
	return slices.DeleteFunc(all, func(f inventory.Firmware) bool { return f.Version == "" })
}
