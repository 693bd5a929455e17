package inventory

import (
	_ "embed"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
)

//go:embed shared.tsv
var sharedRows string

// Shared is a set of UUIDs, serial numbers and MAC addresses that many machines have,
// and that therefore identify none. It has built-in entries and entries added by
// operators.
type Shared struct {
	values map[api.SharedKind]map[string]api.SharedIdentity
}

var builtin = func() *Shared {
	s := &Shared{values: map[api.SharedKind]map[string]api.SharedIdentity{}}
	for line := range strings.Lines(sharedRows) {
		if strings.HasPrefix(line, "#") {
			continue
		}
		f := strings.Split(strings.TrimSuffix(line, "\n"), "\t")
		if len(f) != 4 {
			panic("inventory: shared.tsv: row does not have four fields: " + line)
		}
		row := api.SharedIdentity{Kind: api.SharedKind(f[0]), Value: f[1], Vendor: f[2], Comment: f[3], Builtin: true}
		if err := s.add(row); err != nil {
			panic("inventory: shared.tsv: " + err.Error())
		}
	}
	return s
}()

// BuiltinShared returns the built-in set of shared values.
func BuiltinShared() *Shared { return builtin }

// With returns s extended by an operator's rows, skipping invalid ones. It does not
// modify s.
func (s *Shared) With(rows []api.SharedIdentity) *Shared {
	if len(rows) == 0 {
		return s
	}
	more := &Shared{values: map[api.SharedKind]map[string]api.SharedIdentity{}}
	for kind, vs := range s.values {
		more.values[kind] = maps.Clone(vs)
	}
	for _, r := range rows {
		_ = more.add(r) // validated when the operator added it
	}
	return more
}

func (s *Shared) add(r api.SharedIdentity) error {
	v, err := CanonicalShared(r.Kind, r.Value)
	if err != nil {
		return err
	}
	if s.values[r.Kind] == nil {
		s.values[r.Kind] = map[string]api.SharedIdentity{}
	}
	s.values[r.Kind][v] = r
	return nil
}

// Rows returns all entries, sorted by kind and value.
func (s *Shared) Rows() []api.SharedIdentity {
	var rows []api.SharedIdentity
	for _, k := range api.SharedKinds {
		for _, v := range slices.Sorted(maps.Keys(s.values[k])) {
			rows = append(rows, s.values[k][v])
		}
	}
	return rows
}

// CanonicalShared validates an identifier that many machines share, and returns the form in which it is
// stored. A UUID is converted by UUIDKey. A serial number is lowercased, and its white space normalized. A
// MAC address, or a prefix of one, is written as api.ParseMAC writes addresses.
func CanonicalShared(kind api.SharedKind, value string) (string, error) {
	switch kind {
	case api.SharedUUID:
		u, err := api.ParseUUID(value)
		if err != nil {
			return "", err
		}
		return UUIDKey(u), nil
	case api.SharedSerial:
		v := strings.ToLower(strings.Join(strings.Fields(value), " "))
		if v == "" || len(v) > 64 {
			return "", fmt.Errorf("a serial number must have 1 to 64 characters")
		}
		return v, nil
	case api.SharedMAC:
		m, err := api.ParseMAC(value)
		if err == nil {
			return m, nil
		}
		if errors.Is(err, api.ErrNotNICAddress) {
			return m, err
		}

		// The value may be a prefix. Pad it to a full address to parse it, and remove the padding again.
		octets := strings.FieldsFunc(value, func(r rune) bool { return r == ':' || r == '-' })
		if n := len(octets); n >= 2 && n < 6 {
			padding := strings.Repeat(":01", 6-n)
			if m, err := api.ParseMAC(strings.Join(octets, ":") + padding); err == nil {
				return strings.TrimSuffix(m, padding), nil
			}
		}
		return "", fmt.Errorf("%.40q is not a MAC address or a prefix of two to five octets", value)
	}
	return "", fmt.Errorf("%.20q is not one of %s", kind, api.JoinList(api.SharedKinds))
}

// UUIDKey returns a key for comparing machine UUIDs, which must be in canonical form. Firmware and
// operating systems disagree on the byte order of a UUID's first three fields; the key is the same for both.
func UUIDKey(uuid string) string { return min(uuid, api.SwapUUID(uuid)) }

// UUID returns the entry for uuid and reports whether the UUID is shared.
func (s *Shared) UUID(uuid string) (api.SharedIdentity, bool) {
	r, ok := s.values[api.SharedUUID][UUIDKey(uuid)]
	return r, ok
}

// MAC returns the entry that matches mac, exactly or by prefix, and reports whether
// there is one. An address is shared if many adapters have it, or if one adapter is
// used on many machines.
func (s *Shared) MAC(mac string) (api.SharedIdentity, bool) {
	// Try the whole address, and then each shorter prefix down to two octets.
	for n := len("00:11:22:33:44:55"); n >= len("00:11"); n -= len(":55") {
		if n > len(mac) {
			continue
		}
		if r, ok := s.values[api.SharedMAC][mac[:n]]; ok {
			return r, true
		}
	}
	return api.SharedIdentity{}, false
}

// Serial returns the given serial number with its white space normalized. It returns "" if the number
// cannot identify a machine: it is in s, is a vendor's placeholder, or is one character repeated.
func (s *Shared) Serial(serial string) string {
	serial = strings.Join(strings.Fields(serial), " ")
	_, isShared := s.values[api.SharedSerial][strings.ToLower(serial)]
	folded := fold(serial)
	if isShared || isPlaceholder(folded) || strings.Count(folded, folded[:1]) == len(folded) {
		return ""
	}
	return serial
}

// Evidence returns the values in f that can identify a machine: its UUID, serial number, MAC addresses and
// disks. It leaves out the serial numbers and MAC addresses that many machines share, and flags such a UUID.
func (s *Shared) Evidence(f Facts) Evidence {
	return s.buildEvidence(f.UUID, f.Serial, f.MACs, f.Disks)
}

// EvidenceOf is like Evidence for a registered machine.
func (s *Shared) EvidenceOf(r api.Registration) Evidence {
	return s.buildEvidence(r.ServerUUID, r.Serial, r.MACs, r.Disks)
}

func (s *Shared) buildEvidence(uuid, serial string, macs []string, disks []api.Disk) Evidence {
	e := Evidence{UUID: uuid, Serial: s.Serial(trimPadding(printable(serial)))} // firmware pads serial numbers
	_, e.SharedUUID = s.UUID(uuid)
	for _, m := range macs {
		if _, isShared := s.MAC(m); !isShared {
			e.MACs = append(e.MACs, m)
		}
	}
	for _, d := range disks {
		if id := d.Identity(); id != "" && !d.Removable {
			e.Disks = append(e.Disks, id)
			if serial := d.RealSerial(); serial != "" && d.RealWWN() != "" {
				if e.DiskSerials == nil {
					e.DiskSerials = map[string][]string{}
				}
				e.DiskSerials[id] = append(e.DiskSerials[id], serial)
			}
		}
		// A storage pool is stamped with the UUID of the machine for which it was created.
		for _, c := range d.Contents {
			if u, err := api.ParseUUID(c.Stamp); err == nil && !slices.Contains(e.Stamps, u) {
				e.Stamps = append(e.Stamps, u)
			}
		}
	}
	return e
}

// RealSerial returns s with whitespace normalized, or "" if s is a placeholder according to the built-in set.
func RealSerial(s string) string { return builtin.Serial(s) }

// SharedUUID reports whether uuid is in the built-in set of shared values.
func SharedUUID(uuid string) bool {
	_, isShared := builtin.UUID(uuid)
	return isShared
}
