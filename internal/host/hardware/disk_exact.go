package hardware

import (
	"errors"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api"
)

// ErrDiskNotFound is returned by FindExactDisk if no attached disk has the identity.
var ErrDiskNotFound = errors.New("the disk is not attached")

// FindExactDisk returns the only attached disk that matches the description want, and the other disks
// on the same physical device. It is stricter than the lookup of a data disk: the size and every
// identifier in the description must match, and a disk that is visible under several paths is refused
// as ambiguous.
func (m *System) FindExactDisk(want api.Disk) (d api.Disk, siblings []api.Disk, err error) {
	if want.Identity() == "" {
		return d, nil, errors.New("the disk has no serial number or WWN that identifies it")
	}
	all, err := ReadAllDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return d, nil, err
	}
	found := slices.DeleteFunc(slices.Clone(all), func(d api.Disk) bool { return !want.Matches(d) || d.Unusable != "" })
	switch {
	case len(found) == 0:
		return d, nil, ErrDiskNotFound
	case len(found) > 1:
		return d, nil, fmt.Errorf("%d devices have the identity %q, including %s and %s", len(found), want.Identity(), found[0].Path, found[1].Path)
	}
	d = found[0].WithIdentity(want.Identity())
	differs := func(want, got string) bool { return want != "" && want != got }
	if d.Size != want.Size || differs(want.RealSerial(), d.RealSerial()) || differs(want.RealWWN(), d.RealWWN()) {
		return api.Disk{}, nil, fmt.Errorf("%s (%s, %d bytes) differs from the approved disk in its size, serial number or WWN", d.Path, d.Describe(), d.Size)
	}
	return d, slices.DeleteFunc(all, func(o api.Disk) bool { return o.Path == d.Path || !d.SharesDevice(o) }), nil
}

// CheckOpenDisk verifies that the open device f is still the disk d. It reads the disks again and compares
// identity, size and device number, because a path can lead to another disk after hot-plugging.
func (m *System) CheckOpenDisk(d api.Disk, f *os.File) error {
	now, err := ReadDisks(m.Sys, m.Proc, m.Dev)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(now, func(n api.Disk) bool { return n.Path == d.Path })
	switch {
	case i < 0:
		return errors.New("the disk is gone")
	case !d.Matches(now[i]) || now[i].Size != d.Size:
		return fmt.Errorf("this path now leads to another disk: %s, %d bytes", now[i].Describe(), now[i].Size)
	}
	var st unix.Stat_t
	if err := unix.Fstat(int(f.Fd()), &st); err != nil {
		return err
	}
	name := strings.ReplaceAll(strings.TrimPrefix(d.Path, m.Dev+"/"), "/", "!") // sysfs writes "!" for "/"
	number := fmt.Sprintf("%d:%d", unix.Major(st.Rdev), unix.Minor(st.Rdev))
	if want := ReadAttribute(m.Sys, path.Join("block", name, "dev")); want != "" && want != number {
		return fmt.Errorf("%s is device %s, but the disk is %s", d.Path, number, want)
	}
	return nil
}

// DeviceUse returns the mount or swap area on the block device with this sysfs directory.
func (m *System) DeviceUse(dir string) (c api.Content, used bool) {
	users := readDeviceUsers(m.Proc)
	number := ReadAttribute(m.Sys, path.Join(dir, "dev"))
	mapperName := ReadAttribute(m.Sys, path.Join(dir, "dm/name"))
	// A device may be listed by its number, its kernel name or its device-mapper name.
	for _, key := range []string{number, path.Base(dir), mapperName} {
		if c, ok := users[key]; ok {
			return c, true
		}
	}
	return api.Content{}, false
}
