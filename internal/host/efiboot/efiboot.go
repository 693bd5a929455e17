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
	"unicode/utf16"

	"golang.org/x/sys/unix"
)

const (
	mountPoint = "/sys/firmware/efi/efivars"
	globalGUID = "-8be4df61-93ca-11d2-aa0d-00e098032b8c"
	// attributes precede a variable's value: non-volatile, and visible before and after boot.
	attributes = "\x07\x00\x00\x00"

	messagingNode, macSubtype                = 3, 11
	mediaNode, partitionSubtype, fileSubtype = 4, 1, 4
	endOfPath                                = "\x7f\xff\x04\x00"
)

var le = binary.LittleEndian

// Variables is the directory of the firmware's variables.
type Variables string

// Open mounts the variables if necessary. It returns fs.ErrNotExist on a machine without UEFI.
func Open() (Variables, error) {
	var s unix.Statfs_t
	if err := unix.Statfs(mountPoint, &s); err != nil || uint32(s.Type) == unix.EFIVARFS_MAGIC {
		return mountPoint, err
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

// A DevicePath says what a boot entry boots. Unlike the entry's number, it is stable.
type DevicePath []byte

// LoaderPath returns the device path of a file, such as \EFI\BOOT\BOOTX64.EFI.
func LoaderPath(p Partition, file string) DevicePath {
	format := byte(1)
	if p.GPT {
		format = 2
	}
	partition := le.AppendUint64(le.AppendUint64(le.AppendUint32(nil, uint32(p.Number)), p.Start), p.Sectors)
	partition = append(append(partition, p.Signature[:]...), format, format)
	return slices.Concat(node(mediaNode, partitionSubtype, partition), node(mediaNode, fileSubtype, encodeText(file)), []byte(endOfPath))
}

func node(kind, subtype byte, data []byte) []byte {
	return append(le.AppendUint16([]byte{kind, subtype}, uint16(4+len(data))), data...)
}

func (p DevicePath) isNetwork() bool {
	for len(p) >= 4 && p[0] != endOfPath[0] {
		if p[0] == messagingNode && p[1] == macSubtype {
			return true
		}
		p = p[min(len(p), max(4, int(le.Uint16(p[2:])))):]
	}
	return false
}

func encodeText(s string) []byte { return encodeNumbers(utf16.Encode([]rune(s + "\x00"))) }

func encodeNumbers(numbers []uint16) (b []byte) {
	for _, n := range numbers {
		b = le.AppendUint16(b, n)
	}
	return b
}

func (v Variables) file(name string) string { return filepath.Join(string(v), name+globalGUID) }

// read returns nil if the variable does not exist.
func (v Variables) read(name string) ([]byte, error) {
	b, err := os.ReadFile(v.file(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return b[min(len(b), len(attributes)):], err
}

// write skips a value that is unchanged, because the firmware's flash memory wears out.
func (v Variables) write(name string, value []byte) error {
	if old, err := v.read(name); err == nil && bytes.Equal(old, value) {
		return nil
	}
	return os.WriteFile(v.file(name), append([]byte(attributes), value...), 0o644)
}

func (v Variables) readNumbers(name string) (numbers []uint16, err error) {
	b, err := v.read(name)
	for ; len(b) >= 2; b = b[2:] {
		numbers = append(numbers, le.Uint16(b))
	}
	return numbers, err
}

func entryName(n uint16) string { return fmt.Sprintf("Boot%04X", n) }

type entry struct {
	label []byte // as encodeText returns it
	path  DevicePath
}

// entries returns all boot entries, and the boot order. A malformed entry is empty.
func (v Variables) entries() (map[uint16]entry, []uint16, error) {
	files, _ := filepath.Glob(v.file("Boot????")) // the pattern is valid
	all := map[uint16]entry{}
	for _, file := range files {
		n, err := strconv.ParseUint(filepath.Base(file)[4:8], 16, 16)
		if err != nil { // BootNext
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

func parseEntry(b []byte) entry {
	for end := 8; end <= len(b); end += 2 {
		if le.Uint16(b[end-2:]) == 0 {
			return entry{b[6:end], b[end:min(len(b), end+int(le.Uint16(b[4:])))]}
		}
	}
	return entry{}
}

// Netboot returns the network entry that booted the machine, or else the first one in the boot
// order. It returns nil if there is none.
func (v Variables) Netboot() (DevicePath, error) {
	all, order, err := v.entries()
	if err != nil {
		return nil, err
	}
	current, err := v.readNumbers("BootCurrent")
	for _, n := range append(current, order...) {
		if all[n].path.isNetwork() {
			return all[n].path, err
		}
	}
	return nil, err
}

// arrange returns order, starting with the entry for netboot and the network entries that precede
// it, and then the entries next. Later network entries stay behind those, since the firmware waits
// a minute or more for each one that nothing answers.
func arrange(all map[uint16]entry, order []uint16, netboot DevicePath, next ...uint16) []uint16 {
	isNetboot := func(n uint16) bool { return len(netboot) > 0 && bytes.Equal(all[n].path, netboot) }
	first := slices.Clone(order[:slices.IndexFunc(order, isNetboot)+1])
	first = slices.DeleteFunc(first, func(n uint16) bool { return !all[n].path.isNetwork() })
	if len(first) == 0 { // a BMC can boot an entry that is not in the order
		for n := range all {
			if isNetboot(n) && (len(first) == 0 || n < first[0]) {
				first = []uint16{n}
			}
		}
	}
	first = append(first, next...)
	return append(first, slices.DeleteFunc(slices.Clone(order), func(n uint16) bool { return slices.Contains(first, n) })...)
}

// SetEntry creates or replaces the entry with this label, and puts it directly behind netboot.
func (v Variables) SetEntry(label string, loader, netboot DevicePath) error {
	all, order, err := v.entries()
	if err != nil {
		return err
	}
	var number uint16
	for ; number < 0xffff; number++ {
		if _, used := all[number]; !used && !slices.Contains(order, number) {
			break
		}
	}
	for n, e := range all {
		if bytes.Equal(e.label, encodeText(label)) {
			number = n
		}
	}
	if err := v.write(entryName(number), loadOption(label, loader)); err != nil {
		return err
	}
	return v.write("BootOrder", encodeNumbers(arrange(all, order, netboot, number)))
}

// PutFirst moves netboot ahead of all disks. Shim and grub-install put their own entries first.
func (v Variables) PutFirst(netboot DevicePath) error {
	all, order, err := v.entries()
	if err != nil {
		return err
	}
	return v.write("BootOrder", encodeNumbers(arrange(all, order, netboot)))
}
