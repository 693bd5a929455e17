package storage

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"strconv"
	"unsafe"

	"github.com/google/uuid"
	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/proto/gpt"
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
)

// A bootLayout describes the partition table of a disk that has the boot layout.
type bootLayout struct {
	owner   string // the machine's UUID
	efiGUID gpt.GUID
	sector  int64
}

// readBootLayout returns false if the disk has any other partition table, or none.
func readBootLayout(r io.ReaderAt, size int64) (bootLayout, bool) {
	table, err := gpt.Read(io.NewSectionReader(r, 0, size))
	if err != nil {
		return bootLayout{}, false
	}
	sector := table.SectorSize
	parts := slices.DeleteFunc(table.Partitions(), func(p gpt.Partition) bool { return !p.Within(uint64(size / sector)) })
	if len(parts) != 2 {
		return bootLayout{}, false
	}
	efi, pool := parts[0], parts[1]
	if efi != newEFIPartition(sector, efi.ID) || pool.Number != poolPartition || pool.First != efi.Last+1 {
		return bootLayout{}, false
	}
	return bootLayout{owner: pool.Name, efiGUID: efi.ID, sector: sector}, true
}

// newEFIPartition returns the EFI partition of the boot layout.
func newEFIPartition(sector int64, id gpt.GUID) gpt.Partition {
	return gpt.Partition{
		Number: efiPartition, Type: gpt.EFISystem, ID: id, Name: efiPartitionName,
		First: uint64(efiStart / sector), Last: uint64(poolStart/sector - 1),
	}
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
func (m *PoolManager) partitionForBoot(d api.Disk, owner string) (string, error) {
	failed := func(err error) (string, error) {
		return "", fmt.Errorf("partitioning %s (%s): %w", d.Path, d.Describe(), err)
	}
	f, err := os.OpenFile(d.Path, os.O_RDWR|unix.O_EXCL|unix.O_NOFOLLOW, 0)
	if err != nil {
		return failed(err)
	}
	err = m.CheckOpenDisk(d, f)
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
	_, _ = tool.Output(m.Log, "udevadm", "settle", "--timeout=30")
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

// writeBootLayout writes the partition table, after clearing what
// earlier contents left at the places of the new partitions' superblocks.
func writeBootLayout(f *os.File, size, sector int64, owner string) error {
	poolEnd := poolPartitionEnd(size)
	if poolEnd <= poolStart || sector != 512 && sector != 4096 {
		return fmt.Errorf("a disk of %d bytes with sectors of %d bytes cannot hold an EFI partition and a pool", size, sector)
	}
	table, sectors := gpt.New(sector, gpt.FromUUID(uuid.New())), uint64(size/sector)
	efi := newEFIPartition(sector, gpt.FromUUID(uuid.New()))
	pool := gpt.Partition{
		Type: gpt.LinuxData, ID: gpt.FromUUID(uuid.New()), Name: owner,
		First: efi.Last + 1, Last: uint64(poolEnd/sector - 1),
	}
	for _, p := range []gpt.Partition{efi, pool} {
		if err := ondisk.ZeroSuperblocks(f, int64(p.First)*sector, int64(p.Last-p.First+1)*sector); err != nil {
			return err
		}
		table.Add(p)
	}
	header, entries, backup := table.Encode(sectors)
	if _, err := f.WriteAt(slices.Concat(gpt.ProtectiveMBR(sector, sectors), header, entries), 0); err != nil {
		return err
	}
	if _, err := f.WriteAt(backup, int64(sectors)*sector-int64(len(backup))); err != nil {
		return err
	}
	return f.Sync()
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

// A bootDisk is an attached disk that has this machine's boot layout.
type bootDisk struct {
	api.Disk
	bootLayout
}

// bootDisks asks the kernel for the partitions' names first, so that other disks stay asleep.
func (m *PoolManager) bootDisks() (all []bootDisk, err error) {
	disks, err := hardware.ReadDisks(m.Sys, m.Proc, m.Dev)
	for _, d := range disks {
		name := path.Base(d.Path)
		event, _ := fs.ReadFile(m.Sys, path.Join("block", name, partitionPath(name, efiPartition), "uevent"))
		if !bytes.Contains(event, []byte("PARTNAME="+efiPartitionName+"\n")) || m.IsErasing != nil && m.IsErasing(d) {
			continue
		}
		if l, ok := bootLayoutOf(d); ok && m.ownsStamp(l.owner) {
			all = append(all, bootDisk{d, l})
		}
	}
	return all, err
}

// HasBootDisks reports whether setup gave the pool's disks EFI partitions.
func (m *PoolManager) HasBootDisks(p *inventory.Pool) bool {
	if p == nil || p.Kind != api.Btrfs {
		return false
	}
	disks, _ := m.bootDisks()
	return slices.ContainsFunc(disks, func(d bootDisk) bool { return memberOn(p, d.Disk) != nil })
}

func memberOn(p *inventory.Pool, d api.Disk) *inventory.PoolMember {
	for _, g := range p.Groups {
		for i, member := range g.Members {
			if member.Name == partitionPath(d.Path, poolPartition) || member.Is(d.PreciseIdentity()) {
				return &g.Members[i]
			}
		}
	}
	return nil
}
