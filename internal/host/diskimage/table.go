package diskimage

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"slices"

	"github.com/google/uuid"
)

// SectorSize is the logical sector size that cloud images are made for.
const SectorSize = 512

var le = binary.LittleEndian

// A Layout is an image's partition table, fitted to a disk. The seed is a new partition at the end
// of the disk, and the image's last partition extends up to it.
type Layout struct {
	SeedOffset int64
	// ESP is the EFI system partition. Its Number is 0 if the image has none.
	ESP Partition

	table []extent // in the order of writing; the first sector makes the table valid, and is last
}

// A Partition identifies a partition as UEFI's device paths do.
type Partition struct {
	Number         int
	Start, Sectors uint64
	GPT            bool
	Signature      [16]byte // the partition's GUID, or the disk signature of an MBR
}

// Offsets in an MBR, a GPT header and a GPT entry (UEFI 2.10, chapter 5).
const (
	mbrSignature, mbrEntries, mbrEntrySize = 440, 446, 16
	mbrType, mbrStart, mbrSectors          = 4, 8, 12

	gptHeaderSize, gptHeaderCRC, gptSelf, gptOther, gptLastUsable = 12, 16, 24, 32, 48
	gptEntries, gptEntryCount, gptEntrySize, gptEntriesCRC        = 72, 80, 84, 88

	entryGUID, entryFirst, entryLast, entryName = 16, 32, 40, 56
)

const mbrProtective, mbrESP, mbrLinux, mbrLVM = 0xee, 0xef, 0x83, 0x8e

var (
	gptESP   = guid("c12a7328-f81f-11d2-ba4b-00a0c93ec93b")
	gptLinux = guid("0fc63daf-8483-4772-8e79-3d69d8477de4")
	// fixedSize lists the types of partition that gain nothing from growing.
	fixedSize = [][16]byte{
		gptESP,
		guid("21686148-6449-6e6f-744e-656564454649"), // BIOS boot
		guid("bc13c2ff-59e6-4262-a352-b275fd6f7172"), // extended boot loader
		guid("0657fd6d-a4ab-43c4-84e5-0933c84b4f4f"), // swap
	}
)

// guid converts a UUID to the byte order of UEFI.
func guid(text string) [16]byte {
	g := uuid.MustParse(text)
	slices.Reverse(g[0:4])
	slices.Reverse(g[4:6])
	slices.Reverse(g[6:8])
	return g
}

var errNoFreeEntry = errors.New("the image's partition table has no free entry for the cloud-init seed; use an image with a GPT, or with at most three primary partitions")

// fit computes the layout from the head of an image, which it treats as untrusted.
func fit(head []byte, imageSize, diskSize, seedSize int64) (Layout, error) {
	// The last MiB is left for the backup GPT.
	seedSize = roundUp(seedSize, mib)
	if need := roundUp(imageSize, mib) + seedSize + mib; diskSize < need {
		return Layout{}, fmt.Errorf("the disk is too small: it has %d MiB, but the image and its cloud-init seed need %d MiB; choose a larger disk", diskSize/mib, need/mib)
	}
	head = slices.Clone(head)
	f := fitting{head: head, image: uint64(imageSize / SectorSize), disk: uint64(diskSize / SectorSize), seed: uint64(seedSize / SectorSize)}
	var err error
	switch {
	case string(head[SectorSize:][:8]) == "EFI PART":
		err = f.fitGPT()
	case string(head[4096:][:8]) == "EFI PART":
		err = errors.New("the image is made for 4096-byte sectors; use one for 512-byte sectors")
	case le.Uint16(head[510:]) == 0xaa55:
		err = f.fitMBR()
	default:
		err = errors.New("the image has no partition table; import an image of a whole disk")
	}
	f.table = append(f.table, extent{SectorSize, head[SectorSize:]}, extent{0, head[:SectorSize]})
	return f.Layout, err
}

// A fitting edits the head of an image. Sizes are in sectors.
type fitting struct {
	Layout
	head              []byte
	image, disk, seed uint64
}

// placeSeed puts the seed at the end of the first limit sectors, and returns its first sector.
func (f *fitting) placeSeed(limit uint64) uint64 {
	const align = mib / SectorSize
	start := (limit/align-1)*align - f.seed
	f.SeedOffset = int64(start * SectorSize)
	return start
}

func errTruncated(partition int) error {
	return fmt.Errorf("the image is truncated: partition %d ends after the image does; download and import it again", partition)
}

func (f *fitting) mbrEntry(n int) []byte { return f.head[mbrEntries+n*mbrEntrySize:][:mbrEntrySize] }

func (f *fitting) fitMBR() error {
	var last, free []byte
	for n := range 4 {
		e := f.mbrEntry(n)
		start, sectors := uint64(le.Uint32(e[mbrStart:])), uint64(le.Uint32(e[mbrSectors:]))
		switch {
		case e[mbrType] == 0:
			if free == nil {
				free = e
			}
			continue
		case e[mbrType] == mbrProtective:
			return errors.New("the image's GPT is missing; download and import it again")
		case start+sectors > f.image:
			return errTruncated(n + 1)
		case e[mbrType] == mbrESP && f.ESP.Number == 0:
			f.ESP = Partition{Number: n + 1, Start: start, Sectors: sectors}
			copy(f.ESP.Signature[:4], f.head[mbrSignature:])
		}
		if last == nil || start > uint64(le.Uint32(last[mbrStart:])) {
			last = e
		}
	}
	seed := f.placeSeed(min(f.disk, math.MaxUint32)) // an MBR cannot address more than 2 TiB
	switch {
	case last == nil:
		return errors.New("the image has no partitions; import an image of a whole disk")
	case free == nil:
		return errNoFreeEntry
	case seed < f.image:
		return errors.New("the image is too large for an MBR; use an image with a GPT")
	}
	const beyondCHS = "\xfe\xff\xff"
	if last[mbrType] == mbrLinux || last[mbrType] == mbrLVM {
		copy(last[5:], beyondCHS)
		le.PutUint32(last[mbrSectors:], uint32(seed)-le.Uint32(last[mbrStart:]))
	}
	copy(free, "\x00"+beyondCHS+"\x83"+beyondCHS)
	le.PutUint32(free[mbrStart:], uint32(seed))
	le.PutUint32(free[mbrSectors:], uint32(f.seed))
	return nil
}

// readGPT returns the header and the entries as parts of f.head, and the size of an entry.
func (f *fitting) readGPT() (header, entries []byte, each int, err error) {
	damaged := errors.New("the image's GPT is damaged; download and import it again")
	header = f.head[SectorSize:][:SectorSize]
	size := le.Uint32(header[gptHeaderSize:])
	if size < 92 || size > SectorSize || headerCRC(header[:size]) != le.Uint32(header[gptHeaderCRC:]) {
		return nil, nil, 0, damaged
	}
	at, count, entrySize := le.Uint64(header[gptEntries:]), uint64(le.Uint32(header[gptEntryCount:])), uint64(le.Uint32(header[gptEntrySize:]))
	if at < 2 || at > headSize/SectorSize || entrySize < 128 || count*entrySize > headSize-at*SectorSize {
		return nil, nil, 0, errors.New("the image's GPT entries are not within its first MiB; use another image")
	}
	entries = f.head[at*SectorSize:][:count*entrySize]
	if crc32.ChecksumIEEE(entries) != le.Uint32(header[gptEntriesCRC:]) {
		return nil, nil, 0, damaged
	}
	return header[:size], entries, int(entrySize), nil
}

func headerCRC(header []byte) uint32 {
	h := slices.Clone(header)
	le.PutUint32(h[gptHeaderCRC:], 0)
	return crc32.ChecksumIEEE(h)
}

func (f *fitting) fitGPT() error {
	header, entries, each, err := f.readGPT()
	if err != nil {
		return err
	}
	var last, free []byte
	for n, e := range slices.Collect(slices.Chunk(entries, each)) {
		kind, first, end := [16]byte(e), le.Uint64(e[entryFirst:]), le.Uint64(e[entryLast:])
		switch {
		case kind == [16]byte{}:
			if free == nil {
				free = e
			}
			continue
		case end >= f.image || first > end:
			return errTruncated(n + 1)
		case kind == gptESP && f.ESP.Number == 0:
			f.ESP = Partition{Number: n + 1, Start: first, Sectors: end - first + 1, GPT: true, Signature: [16]byte(e[entryGUID:])}
		}
		if last == nil || first > le.Uint64(last[entryFirst:]) {
			last = e
		}
	}
	switch {
	case last == nil:
		return errors.New("the image has no partitions; import an image of a whole disk")
	case free == nil:
		return errNoFreeEntry
	}
	seed := f.placeSeed(f.disk)
	if !slices.Contains(fixedSize, [16]byte(last)) {
		le.PutUint64(last[entryLast:], seed-1)
	}
	id := guid(uuid.NewString())
	clear(free)
	copy(free, gptLinux[:])
	copy(free[entryGUID:], id[:])
	le.PutUint64(free[entryFirst:], seed)
	le.PutUint64(free[entryLast:], seed+f.seed-1)
	for n, c := range SeedLabel {
		le.PutUint16(free[entryName+2*n:], uint16(c))
	}

	backupSize := roundUp(int64(len(entries)), SectorSize) + SectorSize
	backupStart := f.disk - uint64(backupSize/SectorSize)
	le.PutUint64(header[gptOther:], f.disk-1)
	le.PutUint64(header[gptLastUsable:], backupStart-1)
	le.PutUint32(header[gptEntriesCRC:], crc32.ChecksumIEEE(entries))
	le.PutUint32(header[gptHeaderCRC:], headerCRC(header))

	backup := make([]byte, backupSize)
	copy(backup, entries)
	other := backup[backupSize-SectorSize:][:len(header)]
	copy(other, header)
	le.PutUint64(other[gptSelf:], f.disk-1)
	le.PutUint64(other[gptOther:], 1)
	le.PutUint64(other[gptEntries:], backupStart)
	le.PutUint32(other[gptHeaderCRC:], headerCRC(other))
	f.table = append(f.table, extent{int64(backupStart * SectorSize), backup})

	// A hybrid MBR has further entries, which the protective one must not overlap.
	if e := f.mbrEntry(0); e[mbrType] == mbrProtective && bytes.Equal(f.head[mbrEntries+mbrEntrySize:510], make([]byte, 3*mbrEntrySize)) {
		le.PutUint32(e[mbrSectors:], uint32(min(f.disk-1, math.MaxUint32)))
	}
	return nil
}
