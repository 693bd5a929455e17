package control

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

// Limits of an agent's profile, several times what a real machine needs.
const (
	maxFacts     = 64
	maxProfile   = 256 << 10 // bytes; enough for a pool of a thousand disks
	maxFieldPath = 2048      // bytes in the path to a nested value
)

// checkProfile limits the size of an agent's profile, which is stored, displayed and
// used in templates.
func checkProfile(p api.Profile) error {
	if len(p.Facts) > maxFacts {
		return api.Invalid("facts", "an agent may report at most %d facts", maxFacts)
	}
	for _, name := range slices.Sorted(maps.Keys(p.Facts)) {
		if len(name) == 0 || len(name) > 64 || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789_") != "" {
			return api.Invalid("facts", "fact name %.64q must be 1 to 64 characters from a-z, 0-9 and _", name)
		}
		if err := checkReportedValue("facts."+name, p.Facts[name]); err != nil {
			return err
		}
	}
	if len(p.Profile) == 0 {
		return nil
	}
	if len(p.Profile) > maxProfile {
		return api.Invalid("profile", "is longer than %d bytes", maxProfile)
	}
	var profile inventory.Profile
	var reported any
	if err := errors.Join(json.Unmarshal(p.Profile, &profile), json.Unmarshal(p.Profile, &reported)); err != nil {
		return api.Invalid("profile", "is not a valid JSON profile: %v", err)
	}
	return checkReportedValue("profile", reported)
}

// checkReportedValue limits the length of every string in a JSON value, including
// unknown fields from newer agents. String values may contain any characters, so one
// odd value does not discard the rest.
func checkReportedValue(field string, v any) error {
	if len(field) > maxFieldPath { // the paths of all levels are in memory at once
		root, _, _ := strings.Cut(field, ".")
		return api.Invalid(root, "is nested too deeply: a field path is longer than %d bytes", maxFieldPath)
	}
	switch v := v.(type) {
	case string:
		if len(v) > maxText {
			return api.Invalid(field, "contains a string longer than %d bytes", maxText)
		}
	case []any:
		for i, e := range v {
			if err := checkReportedValue(fmt.Sprintf("%s[%d]", field, i), e); err != nil {
				return err
			}
		}
	case map[string]any:
		for _, name := range slices.Sorted(maps.Keys(v)) {
			if err := checkText(field, name); err != nil { // later errors include the name
				return err
			}
			if err := checkReportedValue(field+"."+name, v[name]); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkGeneration validates the declaration generation that an agent reports. It must
// leave room for a higher, valid generation.
func checkGeneration(field string, generation int64) error {
	if generation < 0 || generation > api.MaxGeneration {
		return api.Invalid(field, "must be a generation from 0 to %d", api.MaxGeneration)
	}
	return nil
}

// machineUUID returns the canonical form of a UUID from a request path.
func machineUUID(s string) (string, error) {
	uuid, err := api.ParseUUID(s)
	if err != nil {
		return "", api.Invalid("server_uuid", "%v", err)
	}
	return uuid, nil
}

func checkBooter(name string) error {
	if !api.ValidStamp(name) {
		return api.Invalid("booter", "must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	return nil
}

func checkSession(field, session string) error {
	if b, err := hex.DecodeString(session); err != nil || len(b) != 16 {
		return api.Invalid(field, "must be a boot bus session ID of 32 hex digits")
	}
	return nil
}

func checkSource(source string) error {
	if _, err := netip.ParseAddr(source); source != "" && err != nil {
		return api.Invalid("source", "%.64q is not an address", source)
	}
	return nil
}

func checkPublicKey(key string) error {
	if key == "" {
		return nil
	}
	if _, err := setup.ParsePublicKey(key); err != nil {
		return api.Invalid("public_key", "%v", err)
	}
	return nil
}

// maxText is the maximum length in bytes of a short string reported by a machine. Such
// strings are stored, displayed and compared.
const maxText = 256

func checkText(field, s string) error {
	if len(s) > maxText || !utf8.ValidString(s) {
		return api.Invalid(field, "must be valid UTF-8 of at most %d bytes", maxText)
	}
	for _, r := range s {
		if !unicode.IsPrint(r) {
			return api.Invalid(field, "must not contain control characters")
		}
	}
	return nil
}

// cleanDisks repairs a list of reported disks and adds to the report's warnings.
func cleanDisks(disks *[]api.Disk, warnings *[]api.InventoryWarning) error {
	clean, more, err := inventory.CleanDisks("disks", *disks)
	if err != nil {
		return api.Invalid("disks", "%v", err)
	}
	*disks, *warnings = clean, inventory.MergeWarnings(*warnings, more)
	return nil
}
