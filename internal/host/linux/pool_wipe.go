package linux

import (
	"errors"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
)

// checkUnused fails if the kernel is using the disk or one of its partitions.
func checkUnused(path string) error {
	f, err := os.OpenFile(path, os.O_RDONLY|unix.O_EXCL, 0)
	if err != nil {
		return err
	}
	return f.Close()
}

// wipeDisk erases the partition tables, superblocks and labels of a disk and its
// partitions. It does not erase the data in between. verify checks the opened device
// first, since the path may now refer to another disk.
func wipeDisk(name string, size int64, verify func(*os.File) error) error {
	f, err := os.OpenFile(name, os.O_RDWR|unix.O_EXCL|unix.O_NOFOLLOW, 0)
	if errors.Is(err, unix.EBUSY) {
		return errors.New("the disk is in use")
	}
	if err != nil {
		return err
	}
	defer f.Close()
	if err := verify(f); err != nil {
		return err
	}
	whole := &region{r: f, size: size}
	_, parts := readPartitions(whole)
	if whole.err != nil {
		return whole.err
	}
	for _, g := range append(parts, whole) { // the table goes last, so that an interruption does not hide the remaining partitions
		if err := zeroSuperblocks(f, g); err != nil {
			return err
		}
	}
	if err := f.Sync(); err != nil {
		return err
	}
	left, err := Contents(f, size)
	if err == nil && len(left) > 0 {
		err = fmt.Errorf("it still contains %s", disklayout.DescribeContent(left[0]))
	}
	if len(parts) > 0 {
		// Make the kernel drop the partitions. This fails harmlessly on a regular file.
		unix.IoctlSetInt(int(f.Fd()), unix.BLKRRPART, 0)
	}
	return err
}

// sameDiskCheck returns a function that verifies, from the kernel's current view, that
// an open device is the planned disk d.
func (m *Machine) sameDiskCheck(d api.Disk) func(*os.File) error {
	return func(f *os.File) error {
		now, err := ReadDisks(m.Sys, m.Proc, m.Dev)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(now, func(n api.Disk) bool { return n.Path == d.Path })
		switch {
		case i < 0:
			return errors.New("the disk is gone")
		case !d.Recorded().Matches(now[i]) || now[i].Size != d.Size:
			return fmt.Errorf("this path now leads to another disk: %s, %d bytes", now[i].Describe(), now[i].Size)
		}
		var st unix.Stat_t
		if err := unix.Fstat(int(f.Fd()), &st); err != nil {
			return err
		}
		name := strings.ReplaceAll(strings.TrimPrefix(d.Path, m.Dev+"/"), "/", "!")
		number := fmt.Sprintf("%d:%d", unix.Major(st.Rdev), unix.Minor(st.Rdev))
		if want := readAttribute(m.Sys, path.Join("block", name, "dev")); want != "" && want != number {
			return fmt.Errorf("%s is device %s, but the disk is %s", d.Path, number, want)
		}
		return nil
	}
}

// zeroSuperblocks writes zeros at every offset where a superblock may be.
func zeroSuperblocks(f *os.File, g *region) error {
	const piece = 1 << 20
	zeros := make([]byte, piece)
	for _, off := range []int64{
		0,
		64 << 20, 256 << 30, // btrfs keeps copies here
		g.size - piece, // ZFS, GPT and md keep theirs at the end
	} {
		off = max(off, 0)
		if n := min(piece, g.size-off); n > 0 {
			if _, err := f.WriteAt(zeros[:n], g.from+off); err != nil {
				return err
			}
		}
	}
	return nil
}
