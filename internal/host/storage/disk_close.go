package storage

import (
	"errors"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
)

// IsVolumeOpen reports whether the encrypted disk with this ID is unlocked, that is, has a dm-crypt mapping.
func (m *DataDisks) IsVolumeOpen(id string) bool {
	_, open := m.findMapping(func(p hardware.Mapping) bool { return p.ID == id })
	return open
}

// CloseEncryptedDisks unmounts and closes the encrypted disks among the agent's resources. A disk
// that is in use is unmounted lazily (MNT_DETACH), and closed once no process uses it any more.
func (m *DataDisks) CloseEncryptedDisks(all []resource.Owned) (err error) {
	driver := &DiskDriver{m: m}
	for _, o := range all {
		if o.Ref.Kind() == resource.KindDisk && o.Applied[resource.FieldEncrypted] == resource.Yes {
			unmountErr := driver.unmount(o.Ref.Key(), unix.MNT_DETACH)
			closeErr := m.closeWhenIdle(o.Applied[resource.FieldID]) // the volume may be open without a mount
			err = errors.Join(err, unmountErr, closeErr)
		}
	}
	return err
}
