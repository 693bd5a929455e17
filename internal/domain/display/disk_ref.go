package display

import (
	"regexp"

	"muster.internal/api"
)

var shellWord = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._:-]*$`)

// DiskRef returns how a suggested command names a disk: by its name, or else by its ID. A path or a
// placeholder is the name of many disks, a disk that has left can lose its name to another, and a
// node can report a serial number that a shell would interpret.
func DiskRef(d api.NodeDisk) string {
	name := d.Disk.Name()
	isOwnName := d.Disk.RealSerial() != "" || name == d.Disk.WWN && d.Disk.RealWWN() != ""
	if isOwnName && d.State == api.DiskInService && shellWord.MatchString(name) {
		return name
	}
	return d.ID
}
