package linux

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/sys/atomicfile"
)

var errUnplugged = errors.New("the disk is not plugged in")

func disksWithIdentity(disks []api.Disk, identity string) (all []api.Disk) {
	for _, d := range disks {
		if d.AnswersTo(identity) {
			all = append(all, d)
		}
	}
	return all
}

// findDisk returns the disk with this identity. If several devices have it, they must be
// paths to one disk, or one of them must hold the file system with the UUID filesystemID.
func (m *Machine) findDisk(identity, filesystemID string) (api.Disk, error) {
	all, err := ReadDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return api.Disk{}, err
	}
	if all = disksWithIdentity(all, identity); len(all) == 0 {
		return api.Disk{}, errUnplugged
	}
	if len(all) > 1 && filesystemID != "" {
		if holders := slices.DeleteFunc(slices.Clone(all), func(d api.Disk) bool { return !holdsFilesystem(d, filesystemID) }); len(holders) > 0 {
			all = holders
		}
	}
	if len(all) > 1 && !arePathsToOneDisk(all) {
		return api.Disk{}, fmt.Errorf("%d disks have the identity %q, including %s and %s; refusing to touch any of them", len(all), identity, all[0].Path, all[1].Path)
	}
	d := all[0]
	for _, other := range all[1:] { // the disk is in use if any path is
		d.Contents = append(d.Contents, other.Contents...)
	}
	return d.WithIdentity(identity), nil
}

func holdsFilesystem(d api.Disk, id string) bool {
	f, err := os.Open(d.Path)
	if err != nil {
		return false
	}
	defer f.Close()
	_, found, _ := readSuperblock(f)
	return found == id || holdsVolume(f, id)
}

func arePathsToOneDisk(devices []api.Disk) bool {
	devices = slices.Clone(devices)
	for i, d := range devices {
		var err error
		if devices[i].Contents, err = readContents(d.Path, d.Size); err != nil {
			return false
		}
	}
	disks := disklayout.Identify(devices)
	return len(disks) == 1 && disks[0].Problem == ""
}

// checkRealIdentity fails if d was found by a placeholder, which any new disk of its kind
// may report.
func checkRealIdentity(d api.Disk) error {
	reported := d
	reported.KnownAs = ""
	if id := d.Identity(); id != reported.Identity() && id != d.PreciseIdentity() {
		return fmt.Errorf("refusing to write to a disk that is known only by the placeholder %q; remove it from the fleet and adopt it again", id)
	}
	return nil
}

// recordPath returns the file that describes the disk on which the agent last found the
// file system with this UUID.
func (k *diskDriver) recordPath(id string) string { return filepath.Join(k.stateDir, "disk-"+id) }

// lastSeenOn returns the disk that last held a file system, with its declared identity.
func (k *diskDriver) lastSeenOn(id string) (d api.Disk, found bool) {
	text, err := os.ReadFile(k.recordPath(id))
	return d, err == nil && json.Unmarshal(text, &d) == nil
}

// saveRecord records which disk holds a declared file system, unless the disk has only one
// identity.
func (k *diskDriver) saveRecord(want *resource.DataDisk, d api.Disk) error {
	record := api.Disk{Serial: d.Serial, KnownAs: want.Identity}
	if len(d.Identities()) < 2 {
		return nil
	}
	if old, found := k.lastSeenOn(want.ID); found && old.Serial == record.Serial && old.KnownAs == record.KnownAs {
		return nil
	}
	text, err := json.Marshal(record)
	if err != nil {
		return err
	}
	return atomicfile.Replace(k.recordPath(want.ID), text, 0o600)
}

func (k *diskDriver) deleteRecord(id string) error { return removeIfExists(k.recordPath(id)) }

// checkDeclaredDisk fails if d has the declared identity but may be a different disk.
func (k *diskDriver) checkDeclaredDisk(want *resource.DataDisk, d api.Disk) error {
	if old, found := k.lastSeenOn(want.ID); found && old.KnownAs == want.Identity && !old.Matches(d) {
		return fmt.Errorf("refusing to write to it: disk %s has the same WWN, but the serial number %s; put that disk back", want.ID, old.Serial)
	}
	return checkRealIdentity(d)
}
