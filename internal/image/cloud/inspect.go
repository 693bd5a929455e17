package cloud

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/ondisk"
	"muster.internal/internal/proto/gpt"
)

const sectorSize = 512

// A bootSupport describes the boot loaders on a disk.
type bootSupport struct {
	sectorSize int64
	firmware   []string // see api.DiskImage
	efiVolume  string
	arches     []string
}

// A partition is an entry of a GPT or an MBR. It covers the sectors in the range [start, end).
type partition struct {
	start, end uint64
	efiSystem  bool
}

// inspectDisk checks that a disk is complete and can boot.
func inspectDisk(disk *io.SectionReader) (b bootSupport, err error) {
	head := make([]byte, 16*sectorSize)
	if _, err := disk.ReadAt(head, 0); err != nil && err != io.EOF {
		return b, err
	}
	partitions, sectors, err := b.readPartitionTable(disk, head)
	if err != nil {
		return b, err
	}
	for _, p := range partitions {
		sectors = max(sectors, p.end)
	}
	switch {
	case sectors > uint64(disk.Size()/b.sectorSize):
		return b, fmt.Errorf("it is truncated: its partition table describes %d bytes, but the disk has %d; "+
			"download it again", int64(sectors)*b.sectorSize, disk.Size())
	case disk.Size()%b.sectorSize != 0:
		return b, fmt.Errorf("its size of %d bytes is not a multiple of %d, so it is truncated or damaged; "+
			"download it again", disk.Size(), b.sectorSize)
	}
	if hasBootCode(head) && b.sectorSize == sectorSize { // a BIOS cannot boot from larger sectors
		b.firmware = []string{"bios"}
	}
	if i := slices.IndexFunc(partitions, func(p partition) bool { return p.efiSystem }); i >= 0 {
		p := partitions[i]
		esp := io.NewSectionReader(disk, int64(p.start)*b.sectorSize, int64(p.end-p.start)*b.sectorSize)
		if err := b.inspectEFI(esp); err != nil {
			return b, err
		}
	}
	if len(b.firmware) == 0 && b.sectorSize != sectorSize {
		return b, errors.New(`it has 4096-byte sectors, from which only UEFI boots, ` +
			`but no loader in \EFI\BOOT on an EFI system partition`)
	}
	if len(b.firmware) == 0 {
		return b, errors.New(`it has no boot loader, neither in its first sector nor in \EFI\BOOT on an EFI system partition; ` +
			`use an image that boots by itself`)
	}
	if len(b.arches) == 0 && b.firmware[0] == "bios" {
		b.arches = []string{"amd64"}
	}
	return b, nil
}

// listContents returns the pools, file systems and partition tables that a machine would report on a disk to
// which this image was written. It adds the file systems in the image's logical volumes.
func listContents(disk *io.SectionReader) ([]api.Content, error) {
	all, err := ondisk.Contents(disk, disk.Size())
	if err != nil {
		return nil, err
	}
	volumes, err := ondisk.Volumes(disk)
	for _, v := range volumes {
		if v.Logical != "" && v.Kind != "" {
			all = append(all, v.Content)
		}
	}
	if len(all) > image.MaxContents {
		return nil, fmt.Errorf("it has %d file systems and volumes, but the limit is %d", len(all), image.MaxContents)
	}
	return all, err
}

// hasBootCode reports whether an MBR has a BIOS boot loader in its first 440 bytes. GNU Parted puts a stub of
// 75 bytes on every disk, so only longer code counts.
func hasBootCode(mbr []byte) bool { return len(bytes.TrimRight(mbr[:440], "\x00")) > 128 }

// readPartitionTable returns the partitions of a disk and, if it has a GPT, the disk size in sectors that
// the GPT assumes. The argument head holds the disk's first bytes. It also sets b.sectorSize.
func (b *bootSupport) readPartitionTable(disk *io.SectionReader, head []byte) (
	all []partition, sectors uint64, err error) {
	table, err := gpt.Read(disk)
	if err == nil {
		b.sectorSize = table.SectorSize
		return gptPartitions(table)
	}
	if !errors.Is(err, gpt.ErrNoTable) {
		return nil, 0, err
	}

	// There is no GPT, so read the four entries of an MBR.
	const protective, efiSystem = 0xee, 0xef
	b.sectorSize = ondisk.MBRSectorSize(disk)
	for e := range slices.Chunk(head[446:510], 16) {
		start, length := uint64(binary.LittleEndian.Uint32(e[8:])), uint64(binary.LittleEndian.Uint32(e[12:]))
		status, kind := e[0], e[4]
		if kind == protective {
			return nil, 0, errDamagedGPT
		}
		hasValidStatus := status == 0 || status == 0x80 // 0x80 marks the partition as bootable
		isUsed := kind != 0 && start > 0 && length > 0
		if hasValidStatus && isUsed {
			all = append(all, partition{start: start, end: start + length, efiSystem: kind == efiSystem})
		}
	}
	switch {
	case string(head[510:512]) != "\x55\xaa" || len(all) == 0:
		return nil, 0, errors.New("it has no partition table; use a raw or qcow2 image of a whole disk, not an installer, an archive or a file system")
	case len(all) == 4:
		return nil, 0, errors.New("its MBR has no free entry for cloud-init's seed partition; use an image with a GPT")
	}
	return all, 0, nil
}

var errDamagedGPT = errors.New("its partition table is truncated or damaged; download it again")

// gptPartitions returns the partitions of a GPT, and the disk size in sectors that the GPT assumes.
func gptPartitions(table *gpt.Table) (all []partition, sectors uint64, err error) {
	maxSector := uint64(image.MaxDiskSize / table.SectorSize)
	if !table.EntriesIntact() || table.BackupSector() >= maxSector {
		return nil, 0, errDamagedGPT
	}
	for _, p := range table.Partitions() {
		if p.Last < p.First || p.Last >= maxSector {
			return nil, 0, errDamagedGPT
		}
		all = append(all, partition{p.First, p.Last + 1, p.Type == gpt.EFISystem})
	}
	return all, table.BackupSector() + 1, nil
}

// efiArches maps the suffixes of UEFI loaders' file names to architectures. The names are FAT's short (8.3)
// ones, so BOOTRISCV64.EFI appears as BOOTRI~1.EFI.
var efiArches = map[string]string{"X64": "amd64", "AA64": "arm64", "IA32": "386", "ARM": "arm", "RI~1": "riscv64", "LO~1": "loong64"}

// efiLoaderEntry matches the start of the FAT directory entry of a default loader, such as
// BOOTX64.EFI. Other loaders are of no use, because the UEFI boot entry that a machine's setup adds starts
// only the default loader.
var efiLoaderEntry = regexp.MustCompile(`^BOOT([A-Z0-9~]{3,4}) *EFI[\x00-\x07\x20-\x27]$`)

// inspectEFI looks for boot loaders on an EFI system partition. FAT's directory entries are
// aligned to 32 bytes, so it finds them without following cluster chains.
func (b *bootSupport) inspectEFI(volume io.Reader) error {
	r := bufio.NewReaderSize(io.LimitReader(volume, 2<<30), 1<<20)
	serial := ""
	sector, err := r.Peek(sectorSize)
	if err != nil {
		return err
	}
	if at := fatSerialOffset(sector); at > 0 {
		serial = fmt.Sprintf("%04X-%04X", binary.LittleEndian.Uint16(sector[at+2:]), binary.LittleEndian.Uint16(sector[at:]))
	}
	entry := make([]byte, 32)
	for {
		_, err := io.ReadFull(r, entry)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		if string(entry[8:11]) != "EFI" { // a cheap test of the file's extension, before the regular expression
			continue
		}
		match := efiLoaderEntry.FindSubmatch(entry[:12])
		if match == nil || efiArches[string(match[1])] == "" {
			continue
		}
		if !slices.Contains(b.firmware, "uefi") {
			b.firmware = append(b.firmware, "uefi")
			b.efiVolume = serial
		}
		if arch := efiArches[string(match[1])]; !slices.Contains(b.arches, arch) {
			b.arches = append(b.arches, arch)
		}
	}
}

// fatSerialOffset returns where a FAT boot sector has its volume's serial number, or 0.
func fatSerialOffset(sector []byte) int {
	at := 39
	if binary.LittleEndian.Uint16(sector[22:]) == 0 { // FAT32 has a longer parameter block
		at = 67
	}
	if sector[at-1] != 0x29 { // this signature says that a serial number follows
		return 0
	}
	return at
}
