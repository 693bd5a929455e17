package testbed

import (
	"encoding/binary"
	"hash/crc32"
)

// CloudDisk returns a raw disk of 1 MiB that passes for a cloud image, but cannot boot. It has a
// GPT, BIOS boot code if bios is set, and an EFI system partition with the serial number
// 1A2B-3C4D. efiLoader is a file name on it, such as BOOTX64, or "".
func CloudDisk(bios bool, efiLoader string) []byte {
	const sectors, efiStart = 2048, 64
	le := binary.LittleEndian
	disk := make([]byte, sectors*512)
	if bios {
		for i := range 400 {
			disk[i] = 0x90
		}
	}
	disk[450] = 0xee
	copy(disk[510:], "\x55\xaaEFI PART")
	header, table, efi := disk[512:], disk[1024:1024+128*128], disk[efiStart*512:]
	copy(table, "\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b")
	le.PutUint64(table[32:], efiStart)
	le.PutUint64(table[40:], 1023)
	le.PutUint64(header[32:], sectors-1)
	le.PutUint64(header[72:], 2)
	le.PutUint32(header[80:], 128)
	le.PutUint32(header[84:], 128)
	le.PutUint32(header[88:], crc32.ChecksumIEEE(table))
	efi[22], efi[38] = 1, 0x29
	le.PutUint32(efi[39:], 0x1a2b3c4d)
	if efiLoader != "" {
		copy(efi[4096:], "        EFI\x20")
		copy(efi[4096:], efiLoader)
	}
	for i := 1024 * 512; i < len(disk); i += 4 { // something to compress
		le.PutUint32(disk[i:], uint32(i*i>>9))
	}
	return disk
}
