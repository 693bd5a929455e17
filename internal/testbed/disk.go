package testbed

import (
	"encoding/binary"
	"hash/crc32"
)

// CloudDisk returns a raw disk of 1 MiB that looks like a cloud image, but cannot boot. It has a
// GPT, BIOS boot code if bios is set, and an EFI system partition with the serial number
// 1A2B-3C4D. efiLoader is the name of a boot loader on that partition, such as BOOTX64, or "" for none.
func CloudDisk(bios bool, efiLoader string) []byte {
	const sectors, efiStart = 2048, 64
	le := binary.LittleEndian
	disk := make([]byte, sectors*512)
	if bios {
		for i := range 400 {
			disk[i] = 0x90 // the x86 instruction NOP
		}
	}
	disk[450] = 0xee                     // the partition type of a protective MBR
	copy(disk[510:], "\x55\xaaEFI PART") // the signatures of the MBR and of the GPT header

	// The partition table has one entry: the type GUID of an EFI system partition, and its first and last sector.
	table := disk[1024 : 1024+128*128]
	copy(table, "\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b")
	le.PutUint64(table[32:], efiStart)
	le.PutUint64(table[40:], 1023)

	header := disk[512:]
	le.PutUint64(header[32:], sectors-1) // sector of the backup header
	le.PutUint64(header[72:], 2)         // first sector of the table
	le.PutUint32(header[80:], 128)       // number of entries
	le.PutUint32(header[84:], 128)       // size of an entry
	le.PutUint32(header[88:], crc32.ChecksumIEEE(table))

	// The partition has a FAT16 boot sector, with only the fields that lead to the serial number.
	efi := disk[efiStart*512:]
	efi[22] = 1    // sectors per FAT
	efi[38] = 0x29 // the signature which says that a serial number follows
	le.PutUint32(efi[39:], 0x1a2b3c4d)
	if efiLoader != "" {
		// A directory entry begins with a name padded to eight bytes, the extension and the attributes.
		copy(efi[4096:], "        EFI\x20")
		copy(efi[4096:], efiLoader)
	}

	// Fill the second half of the disk, so that compression has more than zeros to work on.
	for i := 1024 * 512; i < len(disk); i += 4 {
		le.PutUint32(disk[i:], uint32(i*i>>9))
	}
	return disk
}
