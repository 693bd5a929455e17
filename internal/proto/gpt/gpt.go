// Package gpt reads and encodes GUID partition tables (UEFI 2.10, section 5.3).
//
// Unlike the usual libraries, it also reads a table whose checksums are wrong: the partitions of
// a damaged table may hold data, which must be reported before a disk is wiped.
package gpt

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"math"
	"slices"
	"unicode/utf16"
)

var le = binary.LittleEndian

const signature = "EFI PART"

// Byte offsets of the fields in a GPT header, and the header's minimum size.
const (
	headerSize, headerCRC                             = 12, 16
	headerSelf, headerOther                           = 24, 32
	headerFirstUsable, headerLastUsable, headerDiskID = 40, 48, 56
	headerEntries, headerEntryCount                   = 72, 80
	headerEntrySize, headerEntriesCRC                 = 84, 88
	minHeaderSize                                     = 92
)

// Byte offsets of the fields in a partition entry, and the entry's minimum size.
const entryID, entryFirst, entryLast, entryName, minEntrySize = 16, 32, 40, 56, 128

// These limit the entries that an untrusted header can make Read load: their number, the size of
// each in bytes, and the sector at which they start.
const maxEntries, maxEntrySize, maxEntriesSector = 1024, 4096, 1 << 40

// A GUID is a UUID in UEFI's byte order, in which the first three fields are little-endian.
type GUID [16]byte

// FromUUID converts a UUID from the byte order of RFC 9562.
func FromUUID(uuid [16]byte) GUID {
	slices.Reverse(uuid[0:4])
	slices.Reverse(uuid[4:6])
	slices.Reverse(uuid[6:8])
	return uuid
}

// Partition types.
var (
	EFISystem = GUID([]byte("\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b"))
	LinuxData = GUID([]byte("\xaf\x3d\xc6\x0f\x83\x84\x72\x47\x8e\x79\x3d\x69\xd8\x47\x7d\xe4"))
)

// A Partition is a used entry of a table.
type Partition struct {
	Number      int // from 1
	Type, ID    GUID
	First, Last uint64 // sectors, both included
	Name        string // at most 36 UTF-16 code units
}

// Within reports whether p has a valid extent on a disk with this many sectors.
func (p Partition) Within(sectors uint64) bool {
	return 0 < p.First && p.First <= p.Last && p.Last < sectors
}

// A Table is a disk's primary table. It keeps the fields that this package does not interpret.
type Table struct {
	SectorSize int64 // bytes

	header    []byte // one sector
	entries   []byte
	entrySize int // 0 if the header does not describe plausible entries
}

// ErrNoTable means that a disk has no GPT header.
var ErrNoTable = errors.New("the disk has no GPT")

// Read reads the primary table of a disk with sectors of 512 or 4096 bytes. It returns ErrNoTable
// or an error of the disk, but never fails for a damaged table: see HeaderIntact and
// EntriesIntact. It reads at most 1,024 entries, and takes those beyond the disk's end as unused.
func Read(disk io.ReaderAt) (*Table, error) {
	for _, sectorSize := range []int64{512, 4096} {
		h := make([]byte, sectorSize)
		n, err := disk.ReadAt(h, sectorSize)
		if err != nil && err != io.EOF {
			return nil, err
		}
		if n < minHeaderSize || string(h[:len(signature)]) != signature {
			continue
		}
		t := &Table{SectorSize: sectorSize, header: h}
		count, size := min(le.Uint32(h[headerEntryCount:]), maxEntries), le.Uint32(h[headerEntrySize:])
		if size < minEntrySize || size > maxEntrySize || le.Uint64(h[headerEntries:]) > maxEntriesSector {
			return t, nil
		}
		t.entries, t.entrySize = make([]byte, count*size), int(size)
		from, _ := t.EntriesExtent()
		if _, err := disk.ReadAt(t.entries, from); err != nil && err != io.EOF {
			return nil, err
		}
		return t, nil
	}
	return nil, ErrNoTable
}

// New returns a table with 128 unused entries, which directly follow its header.
func New(sectorSize int64, diskID GUID) *Table {
	const count = 128
	h, entries := make([]byte, sectorSize), make([]byte, count*minEntrySize)
	copy(h, signature+"\x00\x00\x01\x00") // revision 1.0
	le.PutUint32(h[headerSize:], minHeaderSize)
	le.PutUint64(h[headerSelf:], 1)
	le.PutUint64(h[headerFirstUsable:], uint64(2+int64(len(entries))/sectorSize))
	copy(h[headerDiskID:], diskID[:])
	le.PutUint64(h[headerEntries:], 2)
	le.PutUint32(h[headerEntryCount:], count)
	le.PutUint32(h[headerEntrySize:], minEntrySize)
	return &Table{SectorSize: sectorSize, header: h, entries: entries, entrySize: minEntrySize}
}

// HeaderIntact reports whether the header that was read has a valid size and checksum.
func (t *Table) HeaderIntact() bool {
	size := int64(le.Uint32(t.header[headerSize:]))
	return minHeaderSize <= size && size <= t.SectorSize && checksum(t.header) == le.Uint32(t.header[headerCRC:])
}

// EntriesIntact reports whether all entries were read, and have the checksum in the header.
func (t *Table) EntriesIntact() bool {
	return t.entrySize > 0 && le.Uint32(t.header[headerEntryCount:]) <= maxEntries &&
		crc32.ChecksumIEEE(t.entries) == le.Uint32(t.header[headerEntriesCRC:])
}

// checksum returns the checksum of a header whose size is valid.
func checksum(header []byte) uint32 {
	h := slices.Clone(header[:le.Uint32(header[headerSize:])])
	le.PutUint32(h[headerCRC:], 0)
	return crc32.ChecksumIEEE(h)
}

// EntriesExtent returns the byte offsets at which the entries that were read start and end.
func (t *Table) EntriesExtent() (from, to int64) {
	from = int64(le.Uint64(t.header[headerEntries:])) * t.SectorSize
	return from, from + int64(len(t.entries))
}

// DiskID returns the GUID of the disk.
func (t *Table) DiskID() GUID { return GUID(t.header[headerDiskID:]) }

// BackupSector returns the sector of the backup header, which is the last one of the disk that
// the table was made for.
func (t *Table) BackupSector() uint64 { return le.Uint64(t.header[headerOther:]) }

// entry returns the bytes of the entry with this number, counted from 1. They begin with its type.
func (t *Table) entry(number int) []byte {
	start := (number - 1) * t.entrySize
	return t.entries[start : start+t.entrySize]
}

// count returns the number of entries, used or not.
func (t *Table) count() int { return len(t.entries) / max(t.entrySize, 1) }

// Partitions returns the used entries, by number. Their extents are not checked.
func (t *Table) Partitions() (all []Partition) {
	for number := 1; number <= t.count(); number++ {
		if e := t.entry(number); GUID(e) != (GUID{}) {
			all = append(all, Partition{
				Number: number, Type: GUID(e), ID: GUID(e[entryID:]),
				First: le.Uint64(e[entryFirst:]), Last: le.Uint64(e[entryLast:]),
				Name: decodeName(e[entryName:minEntrySize]),
			})
		}
	}
	return all
}

// decodeName decodes little-endian UTF-16 up to its first NUL.
func decodeName(b []byte) string {
	var units []uint16
	for ; len(b) >= 2 && le.Uint16(b) != 0; b = b[2:] {
		units = append(units, le.Uint16(b))
	}
	return string(utf16.Decode(units))
}

// Add puts p into the first unused entry, whatever p.Number is. It returns false if all entries are used.
func (t *Table) Add(p Partition) bool {
	for number := 1; number <= t.count(); number++ {
		e := t.entry(number)
		if GUID(e) != (GUID{}) {
			continue
		}
		clear(e)
		copy(e, p.Type[:])
		copy(e[entryID:], p.ID[:])
		le.PutUint64(e[entryFirst:], p.First)
		le.PutUint64(e[entryLast:], p.Last)
		var name []byte
		for _, unit := range utf16.Encode([]rune(p.Name)) {
			name = le.AppendUint16(name, unit)
		}
		copy(e[entryName:minEntrySize], name)
		return true
	}
	return false
}

// SetLast changes the last sector of an existing partition.
func (t *Table) SetLast(number int, last uint64) { le.PutUint64(t.entry(number)[entryLast:], last) }

// Encode returns the table for a disk with this many sectors. Write the result header to sector 1,
// entries at the offset from EntriesExtent, and backup to the last sectors of the disk. The table must
// come from New, or have valid checksums.
func (t *Table) Encode(sectors uint64) (header, entries, backup []byte) {
	entrySectors := (int64(len(t.entries)) + t.SectorSize - 1) / t.SectorSize
	backupStart := sectors - 1 - uint64(entrySectors)

	header, entries = slices.Clone(t.header), slices.Clone(t.entries)
	le.PutUint64(header[headerOther:], sectors-1)
	le.PutUint64(header[headerLastUsable:], backupStart-1)
	le.PutUint32(header[headerEntriesCRC:], crc32.ChecksumIEEE(entries))
	le.PutUint32(header[headerCRC:], checksum(header))

	backup = make([]byte, (entrySectors+1)*t.SectorSize)
	copy(backup, entries)
	backupHeader := backup[entrySectors*t.SectorSize:]
	copy(backupHeader, header[:le.Uint32(header[headerSize:])])
	le.PutUint64(backupHeader[headerSelf:], sectors-1)
	le.PutUint64(backupHeader[headerOther:], 1)
	le.PutUint64(backupHeader[headerEntries:], backupStart)
	le.PutUint32(backupHeader[headerCRC:], checksum(backupHeader))
	return header, entries, backup
}

// ProtectiveMBR returns the first sector of a GPT disk with the given number of sectors. It holds an MBR
// that makes the disk look fully used to tools that do not know GPT.
func ProtectiveMBR(sectorSize int64, sectors uint64) []byte {
	mbr := make([]byte, sectorSize)
	// The only partition has type 0xee, starts at sector 1, and covers as much of the disk as it can.
	copy(mbr[446:], "\x00\x00\x02\x00\xee\xff\xff\xff\x01")
	le.PutUint32(mbr[458:], uint32(min(sectors-1, math.MaxUint32)))
	copy(mbr[510:], "\x55\xaa") // the boot signature
	return mbr
}
