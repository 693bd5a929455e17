package explain

import (
	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// NewDisk is the placeholder in a suggested command for a replacement disk that is not attached yet.
const NewDisk = "NEW_DISK"

// ReplacementCommand returns the command, without the program's name, that takes a faulty disk out of use. If
// the disk is a member of a pool, it must be replaced, and the argument newDisk names its replacement.
func ReplacementCommand(d api.NodeDisk, newDisk string) string {
	switch {
	case d.ReplacedBy != "", !d.Member && d.Policy != api.DiskPolicyInService:
		return "disk explain " + display.DiskRef(d) // the disk is already being replaced or removed
	case d.Member:
		return "disk replace " + display.DiskRef(d) + " --by " + newDisk
	}
	return "disk remove " + display.DiskRef(d)
}
