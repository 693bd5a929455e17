package registration

import (
	"encoding/hex"
	"net/netip"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

// isHex reports whether s consists of the given even number of hexadecimal digits.
func isHex(s string, digits int) bool {
	_, err := hex.DecodeString(s)
	return err == nil && len(s) == digits
}

func checkSession(field, session string) error {
	if !isHex(session, 32) {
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

// cleanDisks replaces the invalid values in a list of reported disks, and adds a warning for each to warnings.
func cleanDisks(disks *[]api.Disk, warnings *[]api.InventoryWarning) error {
	clean, more, err := inventory.CleanDisks("disks", *disks)
	if err != nil {
		return api.Invalid("disks", "%v", err)
	}
	*disks, *warnings = clean, inventory.MergeWarnings(*warnings, more)
	return nil
}
