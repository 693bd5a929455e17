package storage

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/sys/atomicfile"
)

var errUnplugged = errors.New("the disk is not plugged in")

func disksWithIdentity(disks []api.Disk, identity string) (all []api.Disk) {
	for _, d := range disks {
		if d.IsNamedBy(identity) {
			all = append(all, d)
		}
	}
	return all
}

// findDisk returns the disk with the given identity, a name based on its serial number or WWN. If
// several devices have that identity, they must be paths to one disk, or one of them must hold the
// file system with the UUID filesystemID.
func findDisk(m *hardware.System, identity, filesystemID string) (api.Disk, error) {
	all, err := hardware.ReadDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return api.Disk{}, err
	}
	all = disksWithIdentity(all, identity)
	if len(all) == 0 {
		return api.Disk{}, errUnplugged
	}
	if len(all) > 1 && filesystemID != "" {
		holders := slices.DeleteFunc(slices.Clone(all), func(d api.Disk) bool { return !holdsFilesystem(d, filesystemID) })
		if len(holders) > 0 {
			all = holders
		}
	}
	if len(all) > 1 && !arePathsToOneDisk(all) {
		return api.Disk{}, fmt.Errorf("%d disks have the identity %q, including %s and %s; refusing to touch any of them",
			len(all), identity, all[0].Path, all[1].Path)
	}
	d := all[0]
	// Contents lists the current uses of a device. The disk is in use if any path to it is in use.
	for _, other := range all[1:] {
		d.Contents = append(d.Contents, other.Contents...)
	}
	if !d.AnswersTo(identity) {
		// The argument identity is only a loose name for the disk, such as a serial number without
		// vendor and model, so do not record it as the disk's identity.
		return d, nil
	}
	return d.WithIdentity(identity), nil
}

func holdsFilesystem(d api.Disk, id string) bool {
	holds, _ := ondisk.Inspect(d.Path, func(f *os.File) (bool, error) {
		_, found, _ := ondisk.ReadSuperblock(f)
		return found == id || holdsVolume(f, id), nil
	})
	return holds
}

// arePathsToOneDisk reports whether the devices are several paths to the same disk, as with multipath SAS.
func arePathsToOneDisk(devices []api.Disk) bool {
	devices = slices.Clone(devices)
	for i, d := range devices {
		var err error
		if devices[i].Contents, err = ondisk.ReadContents(d.Path, d.Size); err != nil {
			return false
		}
	}
	disks := disklayout.Identify(devices)
	return len(disks) == 1 && disks[0].Problem == ""
}

// recordPath returns the file that describes the disk on which the agent last found the
// file system with this UUID.
func (k *DiskDriver) recordPath(id string) string { return filepath.Join(k.stateDir, "disk-"+id) }

// lastSeenOn returns the saved description of the disk that last held the file system with this UUID. The
// field KnownAs of the result is the identity under which that disk was declared.
func (k *DiskDriver) lastSeenOn(id string) (d api.Disk, found bool) {
	text, err := os.ReadFile(k.recordPath(id))
	if err != nil {
		return d, false
	}
	err = json.Unmarshal(text, &d)
	return d, err == nil
}

// currentIdentity returns the identity by which to find a declared disk. That is the declared identity, unless
// the drive now reports another WWN or none, as after a change of its firmware or of the kernel's driver. The drive
// must still have its serial number and the declared file system, so neither a copy nor a blank disk is taken for it.
func (k *DiskDriver) currentIdentity(want *resource.DataDisk) string {
	old, found := k.lastSeenOn(want.ID)
	if !found || old.KnownAs != want.Identity {
		return want.Identity
	}
	disks, _ := hardware.ReadDisks(k.m.Sys, k.m.Proc, k.m.Dev) // findDisk reports the error
	if len(disksWithIdentity(disks, want.Identity)) > 0 {
		return want.Identity
	}
	for _, d := range disks {
		if disklayout.SameDrive(old, d) && holdsFilesystem(d, want.ID) {
			return d.PreciseIdentity()
		}
	}
	return want.Identity
}

// saveRecord records which disk holds a declared file system. The declaration names the disk by only one
// identifier, its serial number or its WWN. With the record, the agent can notice a different disk that
// shares that identifier, and can find the same disk again after its WWN has changed.
func (k *DiskDriver) saveRecord(want *resource.DataDisk, d api.Disk) error {
	record := api.Disk{Vendor: d.Vendor, Model: d.Model, Serial: d.Serial, WWN: d.WWN, KnownAs: want.Identity}
	if old, found := k.lastSeenOn(want.ID); found && reflect.DeepEqual(old, record) {
		return nil
	}
	text, err := json.Marshal(record)
	if err != nil {
		return err
	}
	return atomicfile.Replace(k.recordPath(want.ID), text, 0o600)
}

func (k *DiskDriver) deleteRecord(id string) error {
	return atomicfile.RemoveIfExists(k.recordPath(id))
}

// checkDeclaredDisk fails if d has the declared identity, but differs in its other identifiers from the disk
// that last held the declared file system.
func (k *DiskDriver) checkDeclaredDisk(want *resource.DataDisk, d api.Disk) error {
	old, found := k.lastSeenOn(want.ID)
	if !found || old.KnownAs != want.Identity {
		return nil
	}
	old.KnownAs = "" // compare by the identifiers that the disks report, not by the declared one
	if old.Matches(d) {
		return nil
	}
	if old.RealSerial() == d.RealSerial() {
		return fmt.Errorf("refusing to write to it: disk %s has the same serial number, but the identity %q; put that disk back",
			want.ID, old.Identity())
	}
	return fmt.Errorf("refusing to write to it: disk %s has the same WWN, but the serial number %s; put that disk back", want.ID, old.Serial)
}

// openUnused opens the disk that findDisk returns, read-only and exclusively. It fails if
// the disk is in use.
func openUnused(m *hardware.System, identity, filesystemID string) (api.Disk, *os.File, error) {
	d, err := findDisk(m, identity, filesystemID)
	if err != nil {
		return d, nil, err
	}
	if len(d.Contents) > 0 {
		return d, nil, fmt.Errorf("disk %s (%s) is in use: %s", d.Path, d.Describe(), d.Contents[0].Name)
	}
	if err := ondisk.CheckAnswers(d.Path); err != nil {
		return d, nil, err
	}
	f, err := os.OpenFile(d.Path, os.O_RDONLY|unix.O_EXCL|unix.O_NOFOLLOW, 0)
	if err != nil {
		return d, nil, fmt.Errorf("cannot open disk %s (%s) exclusively: %w", d.Path, d.Describe(), err)
	}
	if err := m.CheckOpenDisk(d, f); err != nil {
		f.Close()
		return d, nil, fmt.Errorf("disk %s: %w", d.Path, err)
	}
	return d, f, nil
}
