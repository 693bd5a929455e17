//go:build linux

// Package efiboot edits the firmware's boot entries (UEFI 2.10, sections 3.1 and 10.3), so that a
// machine tries the network first and its disks next.
package efiboot

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"

	"golang.org/x/sys/unix"
)

const (
	mountPoint = "/sys/firmware/efi/efivars"
	globalGUID = "-8be4df61-93ca-11d2-aa0d-00e098032b8c"
	musterGUID = "-6d0c5a1e-74b3-4f29-9c57-e2a8d41b30f6" // for the variables whose names start with Muster
	// attributes is the header that precedes the value in a variable's file. It marks the variable as
	// non-volatile, and as accessible both before and after the operating system has started.
	attributes = "\x07\x00\x00\x00"
	// ownLabel names the boot entries that muster creates.
	ownLabel = "muster"

	// These are the types of the nodes in a device path, each with the subtypes that are used here.
	messagingNode, macSubtype                = 3, 11
	mediaNode, partitionSubtype, fileSubtype = 4, 1, 4
	endOfPath                                = "\x7f\xff\x04\x00"
)

var le = binary.LittleEndian

// Variables is the directory of the firmware's variables.
type Variables string

// Open returns the directory of the firmware's variables, after mounting efivarfs there if necessary. It
// returns fs.ErrNotExist on a machine without UEFI.
func Open() (Variables, error) {
	var s unix.Statfs_t
	if err := unix.Statfs(mountPoint, &s); err != nil {
		return mountPoint, err
	}
	if uint32(s.Type) == unix.EFIVARFS_MAGIC {
		return mountPoint, nil // already mounted
	}
	if err := unix.Mount("efivarfs", mountPoint, "efivarfs", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil {
		return "", fmt.Errorf("mounting %s: %w", mountPoint, err)
	}
	return mountPoint, nil
}

// A Partition identifies an EFI system partition on any disk.
type Partition struct {
	Number         int
	Start, Sectors uint64
	GPT            bool
	Signature      [16]byte // the partition's GUID as stored, or the disk signature of an MBR
}

// A DevicePath is UEFI's encoding of the device or file that a boot entry boots. It identifies an entry
// more reliably than the entry's number, which can change.
type DevicePath []byte

// LoaderPath returns the device path of a file, such as \EFI\BOOT\BOOTX64.EFI.
func LoaderPath(p Partition, file string) DevicePath {
	format := byte(1) // serves as the table's format and as the signature's type: 1 for an MBR, 2 for a GPT
	if p.GPT {
		format = 2
	}
	partition := le.AppendUint32(nil, uint32(p.Number))
	partition = le.AppendUint64(partition, p.Start)
	partition = le.AppendUint64(partition, p.Sectors)
	partition = append(partition, p.Signature[:]...)
	partition = append(partition, format, format)
	return slices.Concat(node(mediaNode, partitionSubtype, partition), node(mediaNode, fileSubtype, encodeText(file)), []byte(endOfPath))
}

// node encodes one node of a device path: its type, subtype, total length and data.
func node(kind, subtype byte, data []byte) []byte {
	return append(le.AppendUint16([]byte{kind, subtype}, uint16(4+len(data))), data...)
}

// protocol returns a value that is equal for the entries of different NICs that boot in the same
// way, such as PXE over IPv4. The value consists of the subtypes of the path's messaging nodes, starting
// at the MAC address. It is "" if the path has no NIC.
func (p DevicePath) protocol() (subtypes string) {
	for len(p) >= 4 && p[0] != endOfPath[0] {
		if p[0] == messagingNode && (p[1] == macSubtype || subtypes != "") {
			subtypes += string(p[1:2])
		}
		nodeLength := max(4, int(le.Uint16(p[2:]))) // advance even if the length is malformed
		p = p[min(len(p), nodeLength):]
	}
	return subtypes
}

func (p DevicePath) isNetwork() bool { return p.protocol() != "" }

func encodeText(s string) []byte { return encodeNumbers(utf16.Encode([]rune(s + "\x00"))) }

func encodeNumbers(numbers []uint16) (b []byte) {
	for _, n := range numbers {
		b = le.AppendUint16(b, n)
	}
	return b
}

func (v Variables) file(name string) string {
	if strings.HasPrefix(name, "Muster") {
		return filepath.Join(string(v), name+musterGUID)
	}
	return filepath.Join(string(v), name+globalGUID)
}

// read returns a variable's value without its attributes, or nil if the variable does not exist.
func (v Variables) read(name string) ([]byte, error) {
	b, err := os.ReadFile(v.file(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return b[min(len(b), len(attributes)):], err
}

// write sets a variable, or deletes it if value is empty. It skips a value that is unchanged, because
// the firmware's flash memory wears out.
func (v Variables) write(name string, value []byte) error {
	if old, err := v.read(name); err == nil && bytes.Equal(old, value) {
		return nil
	}
	// Clear the immutable flag, which the kernel sets on variables that it does not know. If that fails,
	// the removal or write below reports an error.
	if f, err := os.Open(v.file(name)); err == nil {
		_ = unix.IoctlSetPointerInt(int(f.Fd()), unix.FS_IOC_SETFLAGS, 0)
		f.Close()
	}
	if len(value) == 0 {
		return os.Remove(v.file(name))
	}
	return os.WriteFile(v.file(name), append([]byte(attributes), value...), 0o644)
}

// Note returns the text that SetNote has stored under name, or "".
func (v Variables) Note(name string) string {
	b, _ := v.read("Muster" + name)
	return string(b)
}

// SetNote stores a short text in a firmware variable, where it can be read without a disk. An empty text
// deletes the variable.
func (v Variables) SetNote(name, text string) error { return v.write("Muster"+name, []byte(text)) }

func (v Variables) readNumbers(name string) (numbers []uint16, err error) {
	b, err := v.read(name)
	for ; len(b) >= 2; b = b[2:] {
		numbers = append(numbers, le.Uint16(b))
	}
	return numbers, err
}

func entryName(n uint16) string { return fmt.Sprintf("Boot%04X", n) }

type entry struct {
	label []byte // in UTF-16, with a terminating zero
	path  DevicePath
}

func (e entry) isOwn() bool { return bytes.Equal(e.label, encodeText(ownLabel)) }

// loadOption encodes a boot entry as an EFI_LOAD_OPTION.
func loadOption(label string, loader DevicePath) []byte {
	const active = 1
	header := le.AppendUint32(nil, active)
	header = le.AppendUint16(header, uint16(len(loader)))
	return slices.Concat(header, encodeText(label), loader)
}

// entries returns all boot entries, and the boot order. A malformed entry is empty.
func (v Variables) entries() (map[uint16]entry, []uint16, error) {
	files, _ := filepath.Glob(v.file("Boot????")) // the pattern is valid
	all := map[uint16]entry{}
	for _, file := range files {
		n, err := strconv.ParseUint(filepath.Base(file)[4:8], 16, 16)
		if err != nil { // the pattern also matches BootNext, which is not an entry
			continue
		}
		b, err := v.read(entryName(uint16(n)))
		if err != nil {
			return nil, nil, err
		}
		all[uint16(n)] = parseEntry(b)
	}
	order, err := v.readNumbers("BootOrder")
	return all, order, err
}

// parseEntry decodes an EFI_LOAD_OPTION: four bytes of attributes, two bytes with the length of the device
// path, a UTF-16 label that ends with a zero, and the path. It returns the zero entry if b is malformed.
func parseEntry(b []byte) entry {
	const labelStart = 6
	for labelEnd := labelStart + 2; labelEnd <= len(b); labelEnd += 2 {
		if le.Uint16(b[labelEnd-2:]) == 0 {
			pathEnd := min(len(b), labelEnd+int(le.Uint16(b[4:])))
			return entry{label: b[labelStart:labelEnd], path: b[labelEnd:pathEnd]}
		}
	}
	return entry{}
}
