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

func (d *redfishDriver) inventory(ctx context.Context) Inventory {
	w, err := d.startWalk(ctx)
	var system resource
	if err == nil {
		system, err = w.resolve(link{d.found.Path})
	}
	if err != nil {
		return Inventory{}
	}
	return Inventory{w.readSettings(system), w.readFirmware(system)}
}

// isMissing reports whether the BMC lacks a resource, as opposed to failing to serve it.
func isMissing(err error) bool {
	return errors.Is(err, errNotOffered) || hasStatus(err, http.StatusNotFound, http.StatusNotImplemented) ||
		statusOf(err) != nil && statusOf(err).mentions("License")
}

func (w *walk) readSettings(system resource) map[string]string {
	bios, err := w.resolve(system.Bios)
	if err != nil && !isMissing(err) {
		return nil
	}
	settings := map[string]string{}
	for name, raw := range bios.Attributes {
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
	// spareFirmware matches the names of copies that do not run.
	spareFirmware = regexp.MustCompile(
		`(?i)^(previous|available)-|backup|golden|staging|pending|redundant|recovery|inactive`)
	spareStates = []string{"Absent", "Disabled", "StandbySpare", "StandbyOffline", "UnavailableOffline"}
	// versionHash matches the ID of an image in OpenBMC, which changes with its version.
	versionHash = regexp.MustCompile(`^[0-9a-f]{8}$`)
)

func (w *walk) readFirmware(system resource) []inventory.Firmware {
	var members []resource
	service, err := w.resolve(w.root.UpdateService)
	if err == nil {
		members, err = w.members(service.FirmwareInventory, nil)
	}
	if err != nil && !isMissing(err) || w.failure != nil {
		return nil // a partial list would look like missing parts
	}
	all := []inventory.Firmware{}
	for _, m := range members {
		id, name := cmp.Or(m.ID, baseName(m.Path)), m.Name
		if spareFirmware.MatchString(id) || spareFirmware.MatchString(name) || slices.Contains(spareStates, m.Status.State) ||
			w.namesOtherHost(id) || strings.TrimSpace(m.Version) == "" {
			continue
		}
		if versionHash.MatchString(id) {
			name = cmp.Or(m.Description, name)
		} else if name == "" || name == "Software Inventory" { // OpenBMC's name for everything
			name = id
		}
		// The nodes of one board are comparable without their own names.
		all = append(all, inventory.Firmware{Name: strings.TrimPrefix(name, baseName(w.found.Path)+"."), Version: m.Version})
	}
	if len(members) > 0 {
		return all
	}
	manager, err := w.manager()
	if err != nil && !isMissing(err) {
		return nil
	}
	all = append(all, inventory.Firmware{Name: "BMC", Version: manager.FirmwareVersion},
		inventory.Firmware{Name: "BIOS", Version: system.BiosVersion})
	return slices.DeleteFunc(all, func(f inventory.Firmware) bool { return f.Version == "" })
}
