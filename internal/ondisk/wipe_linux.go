package ondisk

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"muster.internal/internal/domain/disklayout"
)

// Wipe erases the partition tables, superblocks and labels of a disk and its partitions. It does not
// erase the data in between. The callback verify checks the opened device first, since the path may
// now refer to another disk.
func Wipe(name string, size int64, verify func(*os.File) error) error {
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
	// Erase the partition table last, so that an interruption does not hide the remaining partitions.
	for _, g := range append(parts, whole) {
		if err := ZeroSuperblocks(f, g.from, g.size); err != nil {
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

// ZeroSuperblocks zeroes every place where a disk or partition may have a superblock. The disk or
// partition begins at the byte offset start in f, and is size bytes long.
func ZeroSuperblocks(f *os.File, start, size int64) error {
	const piece = 1 << 20
	zeros := make([]byte, piece)
	end := size - piece // ZFS, GPT and md keep superblocks at the end
	for _, off := range append([]int64{0, end}, superblockCopies...) {
		off = max(off, 0)
		if n := min(piece, size-off); n > 0 {
			if _, err := f.WriteAt(zeros[:n], start+off); err != nil {
				return err
			}
		}
	}
	return nil
}
