package hardware

import (
	"io/fs"
	"path"
	"strings"
)

// MappingPrefix, followed by the disk's ID, is the device-mapper name of an unlocked encrypted disk.
const MappingPrefix = "muster-"

// A Mapping is the device-mapper device of an encrypted disk that has been unlocked.
type Mapping struct {
	ID     string // the disk's ID
	Device string // the kernel's name, such as dm-0
	Number string // major:minor
}

// ReadMapping describes the block device with the given name, such as dm-0. The second result reports
// whether the device is one of muster's unlocked encrypted disks.
func ReadMapping(sys fs.FS, device string) (Mapping, bool) {
	dir := path.Join("block", device)
	id, hasPrefix := strings.CutPrefix(ReadAttribute(sys, dir+"/dm/name"), MappingPrefix)
	mapping := Mapping{ID: id, Device: device, Number: ReadAttribute(sys, dir+"/dev")}
	return mapping, hasPrefix && strings.HasPrefix(ReadAttribute(sys, dir+"/dm/uuid"), "CRYPT-LUKS2-")
}
