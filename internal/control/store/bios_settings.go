package store

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/comparison"
	"muster.internal/internal/domain/inventory"
)

var (
	settingSetQuery    = db.Define("setting-sets/get", `SELECT document FROM setting_sets WHERE set_id = $1`)
	addSettingSetQuery = db.Define("setting-sets/add", `INSERT INTO setting_sets (set_id, document) VALUES ($1, $2)`)
	// dropSettingSetQuery deletes a baseline of settings that several machines can share (see
	// SaveSettings), unless a machine still uses it.
	dropSettingSetQuery = db.Define("setting-sets/drop", `
DELETE FROM setting_sets WHERE set_id = $1 AND NOT EXISTS (SELECT 1 FROM machine_settings m WHERE m.set_id = $1)`)

	// settingsDigestQuery selects the ID of the baseline and the digest of a machine's settings of one
	// kind. It selects no row for a machine without a registration.
	settingsDigestQuery = db.Define("machine-settings/get", `
SELECT COALESCE(m.set_id, ''), COALESCE(m.digest, '') FROM registrations r
LEFT JOIN machine_settings m ON m.server_uuid = r.server_uuid AND m.kind = $2 WHERE r.server_uuid = $1`)
	putSettingsQuery = db.Define("machine-settings/put", `
INSERT INTO machine_settings (server_uuid, kind, set_id, digest, own) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (server_uuid, kind) DO UPDATE SET set_id = $3, digest = $4, own = $5`)
	dropSettingsQuery = db.Define("machine-settings/drop",
		`DELETE FROM machine_settings WHERE server_uuid = $1 AND kind = $2`)
)

// SaveBMCInventory stores the BIOS settings and firmware versions that a machine's BMC reports,
// without secrets. If settings or firmware is nil, the BMC could not be read, and the stored values
// are kept. It writes nothing if the values are unchanged, or if the machine has no registration.
func (t *Tx) SaveBMCInventory(uuid string, settings map[string]string, firmware []inventory.Firmware) error {
	if settings != nil {
		if err := t.SaveSettings(uuid, comparison.BMCSettings, inventory.CleanSettings(settings)); err != nil {
			return err
		}
	}
	if firmware == nil {
		return nil
	}
	return t.SaveSettings(uuid, comparison.BMCFirmware, inventory.FirmwareVersions(firmware))
}

// SaveSettings replaces a machine's settings of one kind, such as its BIOS settings. values must have
// passed inventory.CleanSettings.
//
// To save space, machines whose settings have the same names share one baseline (a row of
// setting_sets), which holds the values of the first such machine. Each machine stores only the values
// in which it differs from that baseline.
// Sharing only identical settings would save nothing, because most contain a serial number.
func (t *Tx) SaveSettings(uuid string, kind comparison.Source, values map[string]string) error {
	var previousSet, previousDigest string
	digest := settingsDigest(values)
	registered, err := t.Get(settingsDigestQuery, []any{uuid, string(kind)}, &previousSet, &previousDigest)
	if err != nil {
		return err
	}
	if !registered || digest == previousDigest {
		return nil
	}
	if len(values) == 0 {
		_, err = t.Exec(dropSettingsQuery, uuid, string(kind))
	} else {
		err = t.putSettings(uuid, kind, digest, values)
	}
	if err != nil {
		return err
	}
	if previousSet != "" {
		_, err = t.Exec(dropSettingSetQuery, previousSet)
	}
	return err
}

// putSettings stores a machine's settings as their differences from the baseline that all machines
// with the same setting names share. If there is no such baseline yet, these settings become it.
func (t *Tx) putSettings(uuid string, kind comparison.Source, digest string, values map[string]string) error {
	id := digestOfJSON(slices.Sorted(maps.Keys(values)))
	shared, err := FindSettingSet(t, id)
	if err != nil {
		return err
	}
	if shared == nil {
		shared = values
		if _, err := t.Exec(addSettingSetQuery, id, encodeSettings(shared)); err != nil {
			return err
		}
	}
	own := maps.Clone(values)
	maps.DeleteFunc(own, func(name, value string) bool { return shared[name] == value })
	_, err = t.Exec(putSettingsQuery, uuid, string(kind), id, digest, encodeSettings(own))
	return err
}

// SettingsDiffer reports whether SaveSettings would write anything.
func SettingsDiffer(from db.Querier, uuid string, kind comparison.Source, values map[string]string) (bool, error) {
	var digest string
	registered, err := from.Get(settingsDigestQuery, []any{uuid, string(kind)}, new(string), &digest)
	return registered && digest != settingsDigest(values), err
}

// FindSettingSet returns the baseline of settings with the given ID, or nil if there is none. Machines
// store only their differences from such a baseline; see SaveSettings.
func FindSettingSet(from db.Querier, id string) (values map[string]string, err error) {
	var document string
	found, err := from.Get(settingSetQuery, []any{id}, &document)
	if err != nil {
		return nil, err
	}
	if !found {
		return nil, nil
	}
	if err := json.Unmarshal([]byte(document), &values); err != nil {
		return nil, fmt.Errorf("set of settings %s: %w", id, err)
	}
	return values, nil
}

// dropSettings deletes a machine's settings of every kind. Call it before the registration is deleted,
// because SaveSettings ignores a machine without a registration.
func (t *Tx) dropSettings(uuid string) error {
	for _, kind := range comparison.Sources {
		if err := t.SaveSettings(uuid, kind, nil); err != nil {
			return err
		}
	}
	return nil
}

func encodeSettings(values map[string]string) string {
	b, _ := json.Marshal(values) // strings always encode
	return string(b)
}

// settingsDigest returns a digest of values for detecting changes, or "" if there are no values.
func settingsDigest(values map[string]string) string {
	if len(values) == 0 {
		return ""
	}
	return digestOfJSON(values)
}

func digestOfJSON(strings any) string {
	b, _ := json.Marshal(strings) // strings always encode
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:16])
}
