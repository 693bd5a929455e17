package hardware

import (
	"io/fs"
	"path"
	"strings"
)

// MappingPrefix and a disk's ID form the device-mapper name of its open volume.
const MappingPrefix = "muster-"

// A Mapping is an open volume.
type Mapping struct {
	ID     string // of the disk
	Device string // as in dm-0
	Number string // major:minor
}

// ReadMapping returns the block device with this name, if it is one of muster's volumes.
func ReadMapping(sys fs.FS, device string) (Mapping, bool) {
	dir := path.Join("block", device)
	id, is := strings.CutPrefix(ReadAttribute(sys, dir+"/dm/name"), MappingPrefix)
	return Mapping{id, device, ReadAttribute(sys, dir+"/dev")}, is && strings.HasPrefix(ReadAttribute(sys, dir+"/dm/uuid"), "CRYPT-LUKS2-")
}
