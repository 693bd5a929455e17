package display

import (
	"regexp"

	"muster.internal/api"
)

var shellWord = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._:-]*$`)

// DiskRef returns the argument that selects a disk in a command that muster suggests. That is the disk's
// name if it is safe to use, and otherwise its ID. A name is unsafe in three cases: it is a path or
// a placeholder, which many disks share; the disk is out of service, so another disk may take the name;
// or it has characters that a shell would interpret.
func DiskRef(d api.NodeDisk) string {
	name := d.Disk.Name()
	isOwnName := d.Disk.RealSerial() != "" || (name == d.Disk.WWN && d.Disk.RealWWN() != "")
	if isOwnName && d.State == api.DiskInService && shellWord.MatchString(name) {
		return name
	}
	return d.ID
}
