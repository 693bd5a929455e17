package control

import (
	"encoding/hex"
	"net/netip"
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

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

// maxText is the maximum length in bytes of a short string from a booter or in a path. Package
// admission bounds the messages of nodes.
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
