//go:build linux

package hardware

import (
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
	for _, t := range splitSMBIOS(data) {
		switch t.Type {
		case smbios.TableTypeBIOSInfo:
			if b, err := smbios.ParseBIOSInfo(t); err == nil {
				h.BIOS = api.BIOS{Vendor: cleanSMBIOSString(b.Vendor), Version: cleanSMBIOSString(b.Version), Date: cleanSMBIOSString(b.ReleaseDate)}
			}
		case smbios.TableTypeSystemInfo:
			if s, err := smbios.ParseSystemInfo(t); err == nil {
				h.Vendor, h.Product = cleanSMBIOSString(s.Manufacturer), cleanSMBIOSString(s.ProductName)
				h.Serial = inventory.RealSerial(cleanSMBIOSString(s.SerialNumber))
			}
		case smbios.TableTypeProcessorInfo:
			if c, ok := parseCPU(t); ok && len(h.CPUs) < inventory.MaxModules {
				h.CPUs = append(h.CPUs, c)
			}
		case smbios.TableTypeMemoryDevice:
			if d, ok := parseDIMM(t); ok && len(h.DIMMs) < inventory.MaxModules {
				h.DIMMs = append(h.DIMMs, d)
			}
		}
	}
	return h
}

// splitSMBIOS returns the structures that precede the end-of-table marker or the first
// corrupt header. It is used instead of smbios.ParseInfo, which discards the whole table
// on any error.
func splitSMBIOS(data []byte) []*smbios.Table {
	data = slices.Concat(data, []byte{0, 0}) // terminates the strings of a truncated last structure
	var tables []*smbios.Table
	for range maxSMBIOSStructures {
		t, rest, err := smbios.ParseTable(data) // the end-of-table marker is an error too
		if err != nil || t.Len() < smbiosHeaderSize {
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

// parseCPU reports false for an empty socket.
func parseCPU(t *smbios.Table) (api.CPU, bool) {
	const socketPopulated = 0x40
	p, err := smbios.ParseProcessorInfo(t)
	if err != nil || p.Status&socketPopulated == 0 {
		return api.CPU{}, false
	}
	return api.CPU{
		Socket: cleanSMBIOSString(p.SocketDesignation), Model: cleanSMBIOSString(p.Version),
		Cores: int64(p.GetCoreCount()), Threads: int64(p.GetThreadCount()),
	}, true
}

// parseDIMM reports false for an empty slot and for a module of unknown size.
func parseDIMM(t *smbios.Table) (api.DIMM, bool) {
	const unknownSize = 0xffff
	m, err := smbios.NewMemoryDevice(t)
	if err != nil || m.Size == 0 || m.Size == unknownSize {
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

// configuredSpeed returns the speed at which a memory module runs, or 0 if the firmware does not say.
func configuredSpeed(t *smbios.Table) int64 {
	const offset, extendedOffset, seeExtended = 0x20, 0x58, 0xffff
	speed, _ := t.GetWordAt(offset) // the structure is padded
	if speed != seeExtended {
		return int64(speed)
	}
	extended, _ := t.GetDWordAt(extendedOffset)
	return int64(extended & math.MaxInt32)
}

// cleanSMBIOSString reduces s to one short line of printable ASCII. It returns "" for
// the placeholders of firmware and of the smbios package.
func cleanSMBIOSString(s string) string {
	words := strings.FieldsFunc(s[:min(len(s), maxSMBIOSString)], func(r rune) bool { return r <= ' ' || r > '~' })
	s = strings.Join(words, " ")
	switch strings.ToLower(s) {
	case "<bad index>", "not specified", "none", "unknown", "no dimm", "to be filled by o.e.m.", "default string":
		return ""
	}
	return s
}
