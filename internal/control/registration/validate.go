package registration

import (
	"encoding/hex"
	"net/netip"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/proto/setup"
)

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

// cleanDisks repairs a list of reported disks and adds to the report's warnings.
func cleanDisks(disks *[]api.Disk, warnings *[]api.InventoryWarning) error {
	clean, more, err := inventory.CleanDisks("disks", *disks)
	if err != nil {
		return api.Invalid("disks", "%v", err)
	}
	*disks, *warnings = clean, inventory.MergeWarnings(*warnings, more)
	return nil
}
