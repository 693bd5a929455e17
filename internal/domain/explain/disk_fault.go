package explain

import (
	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// NewDisk stands for a disk that has yet to be attached, in a command.
const NewDisk = "NEW_DISK"

// ReplacementCommand returns the command, without the program's name, that takes a faulty
// disk out of use. by names the new disk for a member of a pool.
func ReplacementCommand(d api.NodeDisk, by string) string {
	switch {
	case d.ReplacedBy != "", !d.Member && d.Policy != api.DiskPolicyInService:
		return "disk explain " + display.DiskRef(d) // it is on its way out
	case d.Member:
		return "disk replace " + display.DiskRef(d) + " --by " + by
	}
	return "disk remove " + display.DiskRef(d)
}
