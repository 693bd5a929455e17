package hardware

import (
	"io/fs"
	"path"
	"strings"
)

// MappingPrefix and a disk's ID form the device-mapper name of its open volume.
const MappingPrefix = "muster-"

// A Mapping is the device-mapper device of an encrypted disk that has been unlocked.
type Mapping struct {
	ID     string // the disk's ID
	Device string // the kernel's name, such as dm-0
	Number string // major:minor
}

// ReadMapping returns the block device with this name, if it is one of muster's volumes.
func ReadMapping(sys fs.FS, device string) (Mapping, bool) {
	dir := path.Join("block", device)
	id, hasPrefix := strings.CutPrefix(ReadAttribute(sys, dir+"/dm/name"), MappingPrefix)
	mapping := Mapping{ID: id, Device: device, Number: ReadAttribute(sys, dir+"/dev")}
	return mapping, hasPrefix && strings.HasPrefix(ReadAttribute(sys, dir+"/dm/uuid"), "CRYPT-LUKS2-")
}
