//go:build linux

package hardware

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/u-root/u-root/pkg/smbios"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

const (
	smbiosHeaderSize    = 4 // bytes
	maxSMBIOSStructures = 4096
	maxSMBIOSString     = 128 // bytes
)

// parseSMBIOS returns the firmware, product, processors and memory modules described by
// an SMBIOS structure table (DMTF DSP0134, 6.1 and 7). Firmware tables are often
// malformed, so it omits unreadable values instead of failing.
func parseSMBIOS(data []byte) api.Hardware {
	var h api.Hardware
	var dmi inventory.DMI
	tables := splitSMBIOS(data)
	otherArrays := nonSystemArrays(tables)
	for _, t := range tables {
		switch t.Type {
		case smbios.TableTypeBIOSInfo:
			if b, err := smbios.ParseBIOSInfo(t); err == nil {
				h.BIOS = api.BIOS{Vendor: cleanSMBIOSString(b.Vendor), Version: cleanSMBIOSString(b.Version), Date: cleanSMBIOSString(b.ReleaseDate)}
			}
		case smbios.TableTypeSystemInfo:
			dmi.System = parseNameplate(t)
		case smbios.TableTypeBaseboardInfo: // keep the first board; any further ones are risers and modules
			dmi.Board = cmp.Or(dmi.Board, parseNameplate(t))
		case smbios.TableTypeChassisInfo:
			dmi.Chassis.Vendor = parseNameplate(t).Vendor
		case smbios.TableTypeProcessorInfo:
			if c, ok := parseCPU(t); ok && len(h.CPUs) < inventory.MaxModules {
				h.CPUs = append(h.CPUs, c)
			}
		case smbios.TableTypeMemoryDevice:
			if d, ok := parseDIMM(t, otherArrays); ok && len(h.DIMMs) < inventory.MaxModules {
				h.DIMMs = append(h.DIMMs, d)
			}
		}
	}
	plate := inventory.Identify(dmi)
	h.Vendor, h.Product, h.Serial = plate.Vendor, plate.Product, plate.Serial
	return h
}

// parseNameplate returns the vendor, product and serial number in an SMBIOS system or baseboard structure.
// Both kinds use the same offsets. For a chassis structure, only the vendor is meaningful.
func parseNameplate(t *smbios.Table) inventory.Nameplate {
	text := func(offset int) string {
		s, _ := t.GetStringAt(offset) // a bad index gives a placeholder, which cleanSMBIOSString removes
		return cleanSMBIOSString(s)
	}
	return inventory.Nameplate{Vendor: text(4), Product: text(5), Serial: text(7)}
}

// nonSystemArrays returns the SMBIOS handles of the memory arrays that are not main memory: those for
// video, flash, non-volatile and cache memory.
func nonSystemArrays(tables []*smbios.Table) map[uint16]bool {
	const memoryArray, useOffset, video, cache = 16, 5, 4, 7
	handles := map[uint16]bool{}
	for _, t := range tables {
		use, _ := t.GetByteAt(useOffset) // cannot fail, because splitSMBIOS pads each structure
		if t.Type == memoryArray && video <= use && use <= cache {
			handles[t.Handle] = true
		}
	}
	return handles
}

// splitSMBIOS returns the structures that precede the end-of-table marker or the first
// corrupt header. It is used instead of smbios.ParseInfo, which discards the whole table
// on any error.
func splitSMBIOS(data []byte) []*smbios.Table {
	data = slices.Concat(data, []byte{0, 0}) // terminates the strings of a truncated last structure
	var tables []*smbios.Table
	for range maxSMBIOSStructures {
		t, rest, err := smbios.ParseTable(data) // the end-of-table marker is an error too
		if err != nil {
			break
		}
		if t.Len() < smbiosHeaderSize {
			break
		}
		if t, err = padSMBIOSStructure(t); err == nil {
			tables = append(tables, t)
		}
		data = rest
	}
	return tables
}

// padSMBIOSStructure extends the formatted area of t with zeros to the maximum length,
// so that absent fields read as unset. The library otherwise rejects a structure that
// is too short or that ends in the middle of a field.
func padSMBIOSStructure(t *smbios.Table) (*smbios.Table, error) {
	const lengthOffset = 1
	raw, err := t.MarshalBinary()
	if err != nil {
		return nil, err
	}
	raw = slices.Insert(raw, t.Len(), make([]byte, math.MaxUint8-t.Len())...)
	raw[lengthOffset] = math.MaxUint8
	padded, _, err := smbios.ParseTable(raw)
	return padded, err
}

// parseCPU decodes a processor structure. It reports false for an empty socket, a disabled processor and a coprocessor.
func parseCPU(t *smbios.Table) (api.CPU, bool) {
	const (
		socketPopulated, stateMask     = 0x40, 0x07
		disabledByUser, disabledByBIOS = 2, 3
		mathProcessor, videoProcessor  = 4, 6
	)
	p, err := smbios.ParseProcessorInfo(t)
	if err != nil {
		return api.CPU{}, false
	}
	isDisabled := p.Status&stateMask == disabledByUser || p.Status&stateMask == disabledByBIOS
	isCoprocessor := mathProcessor <= p.Type && p.Type <= videoProcessor
	if p.Status&socketPopulated == 0 || isDisabled || isCoprocessor {
		return api.CPU{}, false
	}
	return api.CPU{
		Socket: cleanSMBIOSString(p.SocketDesignation), Model: cleanSMBIOSString(p.Version),
		Cores: int64(p.GetCoreCount()), Threads: int64(p.GetThreadCount()),
	}, true
}

// parseDIMM decodes a memory device structure. It reports false for an empty slot, a module of unknown
// size, and anything but main memory. otherArrays is the result of nonSystemArrays.
func parseDIMM(t *smbios.Table, otherArrays map[uint16]bool) (api.DIMM, bool) {
	const unknownSize = 0xffff
	const rom, eprom = 0x08, 0x0c // memory types; the types between these two are flash, EEPROM and FEPROM
	m, err := smbios.NewMemoryDevice(t)
	if err != nil {
		return api.DIMM{}, false
	}
	hasSize := m.Size != 0 && m.Size != unknownSize
	isFirmwareChip := rom <= m.Type && m.Type <= eprom
	if !hasSize || isFirmwareChip || otherArrays[m.PhysicalMemoryArrayHandle] {
		return api.DIMM{}, false
	}
	slot := cleanSMBIOSString(m.DeviceLocator)
	if bank := cleanSMBIOSString(m.BankLocator); !strings.Contains(slot, bank) {
		slot = strings.TrimSpace(bank + " " + slot)
	}
	return api.DIMM{
		Slot: slot, SizeMiB: int64(m.GetSizeBytes() >> 20),
		Vendor: cleanSMBIOSString(m.Manufacturer), Part: cleanSMBIOSString(m.PartNumber),
		Serial: inventory.RealSerial(cleanSMBIOSString(m.SerialNumber)), SpeedMTs: configuredSpeed(t),
	}, true
}

// configuredSpeed returns the speed in MT/s at which a memory module runs, or 0 if the firmware does not say.
func configuredSpeed(t *smbios.Table) int64 {
	const offset, extendedOffset, seeExtended = 0x20, 0x58, 0xffff
	speed, _ := t.GetWordAt(offset) // cannot fail, because splitSMBIOS pads each structure
	if speed != seeExtended {
		return int64(speed)
	}
	extended, _ := t.GetDWordAt(extendedOffset)
	return int64(extended & math.MaxInt32)
}

// cleanSMBIOSString reduces s to one short line of printable ASCII. It returns "" for
// the placeholder texts that firmware and the smbios package put in place of a missing value.
func cleanSMBIOSString(s string) string {
	words := strings.FieldsFunc(s[:min(len(s), maxSMBIOSString)], func(r rune) bool { return r <= ' ' || r > '~' })
	return inventory.RealName(strings.Join(words, " "))
}
