package linux

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"strconv"
	"unicode/utf16"
	"unsafe"

	"golang.org/x/sys/unix"

	"muster.internal/api"
)

// A disk of a pool that boots locally has the boot layout: a GPT with an EFI partition
// named efiPartitionName, and the pool's partition, named after the machine's UUID.
const (
	efiPartitionName = "muster-boot"
	efiLabel         = "MUSTER-BOOT"
	efiPartition     = 1
	poolPartition    = 2
	efiStart         = 1 << 20
	poolStart        = efiStart + api.EFIPartitionSize
	gptEntrySize     = 128
)

// Partition types, in the byte order of a GPT.
const (
	efiType   = "\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b"
	linuxType = "\xaf\x3d\xc6\x0f\x83\x84\x72\x47\x8e\x79\x3d\x69\xd8\x47\x7d\xe4"
)

// A bootLayout describes the partition table of a disk that has the boot layout.
type bootLayout struct {
	owner   string // the machine's UUID
	efiGUID [16]byte
	sector  int64
}

// readBootLayout returns false if the disk has any other partition table, or none.
func readBootLayout(r io.ReaderAt, size int64) (bootLayout, bool) {
	g := &region{r: r, size: size}
	if _, parts := readPartitions(g); len(parts) != 2 || parts[0].from != efiStart || parts[0].size != api.EFIPartitionSize || parts[1].from != poolStart {
		return bootLayout{}, false
	}
	for _, sector := range []int64{512, 4096} {
		e := g.read(2*sector, 2*gptEntrySize)
		if string(g.read(sector, 8)) == "EFI PART" && len(e) == 2*gptEntrySize && string(e[:16]) == efiType && decodeUTF16(e[56:gptEntrySize]) == efiPartitionName {
			return bootLayout{owner: decodeUTF16(e[gptEntrySize+56:]), efiGUID: [16]byte(e[16:32]), sector: sector}, true
		}
	}
	return bootLayout{}, false
}

func bootLayoutOf(d api.Disk) (bootLayout, bool) {
	f, err := os.Open(d.Path)
	if err != nil {
		return bootLayout{}, false
	}
	defer f.Close()
	return readBootLayout(f, d.Size)
}

// partitionPath returns the device of a disk's nth partition, such as sda1 or nvme0n1p1.
func partitionPath(disk string, n int) string {
	if last := disk[len(disk)-1]; last >= '0' && last <= '9' {
		disk += "p"
	}
	return disk + strconv.Itoa(n)
}

// poolDevice returns the device on which a disk holds its part of a btrfs pool.
func poolDevice(d api.Disk) string {
	if _, ok := bootLayoutOf(d); ok {
		return partitionPath(d.Path, poolPartition)
	}
	return d.Path
}

// partitionForBoot gives a wiped disk the boot layout, and returns the pool's partition. The
// EFI partition stays empty.
func (m *Machine) partitionForBoot(d api.Disk, owner string) (string, error) {
	failed := func(err error) (string, error) {
		return "", fmt.Errorf("partitioning %s (%s): %w", d.Path, d.Describe(), err)
	}
	f, err := os.OpenFile(d.Path, os.O_RDWR|unix.O_EXCL|unix.O_NOFOLLOW, 0)
	if err != nil {
		return failed(err)
	}
	err = m.sameDiskCheck(d)(f)
	var sector int
	if err == nil {
		sector, err = unix.IoctlGetInt(int(f.Fd()), unix.BLKSSZGET)
	}
	if err == nil {
		err = writeBootLayout(f, d.Size, int64(sector), owner)
	}
	if err == nil {
		err = announcePartitions(f, d.Size)
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return failed(err)
	}
	// udev reads the table again after the close, which briefly removes the partitions. An
	// initrd has no udev.
	_, _ = m.run("udevadm", "settle", "--timeout=30")
	return partitionPath(d.Path, poolPartition), nil
}

// announcePartitions makes the kernel create the devices of the boot layout, even if it was built
// without a reader for GPTs.
func announcePartitions(f *os.File, size int64) error {
	if err := unix.IoctlSetInt(int(f.Fd()), unix.BLKRRPART, 0); err != nil {
		return err
	}
	for _, p := range []unix.BlkpgPartition{
		{Pno: efiPartition, Start: efiStart, Length: api.EFIPartitionSize},
		{Pno: poolPartition, Start: poolStart, Length: poolPartitionEnd(size) - poolStart},
	} {
		arg := unix.BlkpgIoctlArg{Op: unix.BLKPG_ADD_PARTITION, Datalen: int32(unsafe.Sizeof(p)), Data: (*byte)(unsafe.Pointer(&p))}
		if _, _, e := unix.Syscall(unix.SYS_IOCTL, f.Fd(), unix.BLKPG, uintptr(unsafe.Pointer(&arg))); e != 0 && e != unix.EBUSY { // it exists
			return e
		}
	}
	return nil
}

// poolPartitionEnd leaves the last full MiB of a disk to the backup table.
func poolPartitionEnd(size int64) int64 { return size>>20<<20 - 1<<20 }

// writeBootLayout writes the partition table (UEFI 2.10, section 5.3), after clearing what
// earlier contents left at the places of the new partitions' superblocks.
func writeBootLayout(f *os.File, size, sector int64, owner string) error {
	poolEnd := poolPartitionEnd(size)
	if poolEnd <= poolStart || sector != 512 && sector != 4096 {
		return fmt.Errorf("a disk of %d bytes with sectors of %d bytes cannot hold an EFI partition and a pool", size, sector)
	}
	le := binary.LittleEndian
	entries := make([]byte, maxPartitions*gptEntrySize)
	for i, p := range []struct {
		kind, name string
		from, to   int64
	}{{efiType, efiPartitionName, efiStart, poolStart}, {linuxType, owner, poolStart, poolEnd}} {
		if err := zeroSuperblocks(f, &region{from: p.from, size: p.to - p.from}); err != nil {
			return err
		}
		e := entries[i*gptEntrySize:][:gptEntrySize]
		copy(e, p.kind)
		copy(e[16:], randomGUID())
		le.PutUint64(e[32:], uint64(p.from/sector))
		le.PutUint64(e[40:], uint64(p.to/sector-1))
		copy(e[56:], encodeUTF16(p.name))
	}
	last, entrySectors, diskGUID := size/sector-1, int64(len(entries))/sector, randomGUID()
	header := func(at, other, entriesAt int64) []byte {
		h := make([]byte, sector)
		copy(h, "EFI PART\x00\x00\x01\x00\x5c")
		for off, lba := range map[int]int64{24: at, 32: other, 40: 2 + entrySectors, 48: last - entrySectors - 1, 72: entriesAt} {
			le.PutUint64(h[off:], uint64(lba))
		}
		copy(h[56:], diskGUID)
		le.PutUint32(h[80:], maxPartitions)
		le.PutUint32(h[84:], gptEntrySize)
		le.PutUint32(h[88:], crc32.ChecksumIEEE(entries))
		le.PutUint32(h[16:], crc32.ChecksumIEEE(h[:92]))
		return h
	}
	mbr := make([]byte, sector)
	copy(mbr[446:], "\x00\x00\x02\x00\xee\xff\xff\xff\x01")
	le.PutUint32(mbr[458:], uint32(min(last, 1<<32-1)))
	copy(mbr[510:], "\x55\xaa")
	if _, err := f.WriteAt(bytes.Join([][]byte{mbr, header(1, last, 2), entries}, nil), 0); err != nil {
		return err
	}
	if _, err := f.WriteAt(append(entries, header(last, 1, last-entrySectors)...), (last-entrySectors)*sector); err != nil {
		return err
	}
	return f.Sync()
}

// randomGUID returns a version 4 GUID in the byte order of a GPT.
func randomGUID() []byte {
	b := make([]byte, 16)
	rand.Read(b)
	b[7], b[8] = b[7]&0x0f|0x40, b[8]&0x3f|0x80
	return b
}

// formatEFI writes an empty FAT32 file system to an EFI partition. Its clusters have 4 KiB,
// which gives the 65,525 that FAT32 needs with either sector size.
func formatEFI(f *os.File, sector int64) error {
	const cluster, reserved = 4096, 32
	const tableSize = api.EFIPartitionSize / cluster * 4
	le := binary.LittleEndian
	b := make([]byte, reserved*sector+2*tableSize+cluster)
	copy(b, "\xeb\x58\x90muster  ")
	le.PutUint16(b[11:], uint16(sector))
	b[13], b[14], b[16], b[21] = byte(cluster/sector), reserved, 2, 0xf8 // two tables on a fixed disk
	b[24], b[26] = 63, 255                                               // a geometry, which some readers require
	le.PutUint32(b[28:], uint32(efiStart/sector))
	le.PutUint32(b[32:], uint32(api.EFIPartitionSize/sector))
	le.PutUint32(b[36:], uint32(tableSize/sector))
	b[44], b[48], b[50] = 2, 1, 6 // the root's cluster; the sectors of FSInfo and of the backup
	b[64], b[66] = 0x80, 0x29
	rand.Read(b[67:71])
	copy(b[71:], efiLabel+"FAT32   ")
	copy(b[510:], "\x55\xaa")
	copy(b[sector:], "RRaA")
	copy(b[sector+484:], "rrAa\xff\xff\xff\xff\xff\xff\xff\xff") // the free space is unknown
	copy(b[sector+510:], "\x55\xaa")
	copy(b[6*sector:], b[:2*sector])
	for i := range int64(2) {
		copy(b[reserved*sector+i*tableSize:], "\xf8\xff\xff\x0f\xff\xff\xff\x0f\xff\xff\xff\x0f")
	}
	copy(b[len(b)-cluster:], efiLabel+"\x08")
	if _, err := f.WriteAt(b, 0); err != nil {
		return err
	}
	return f.Sync()
}

func encodeUTF16(s string) (b []byte) {
	for _, c := range utf16.Encode([]rune(s)) {
		b = binary.LittleEndian.AppendUint16(b, c)
	}
	return b
}

// decodeUTF16 decodes little-endian text up to its first NUL.
func decodeUTF16(b []byte) string {
	var units []uint16
	for ; len(b) >= 2 && le16(b) != 0; b = b[2:] {
		units = append(units, le16(b))
	}
	return string(utf16.Decode(units))
}
