package ondisk

import (
	"encoding/binary"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/inventory"
)

// A ZFS label is 256 KiB. A device has two at its start and two at its end, each
// holding the pool's configuration as an XDR name-value list (On-Disk Format, chapter
// 1).
const (
	zfsLabelSize  = 128 << 10 // bytes to read from each label; its name-value list ends within them
	zfsListOffset = 16 << 10
	zfsListMax    = 112 << 10
)

// zfsLabelOffsets returns where a device of size bytes has its four labels, or nil if it is too small for them.
func zfsLabelOffsets(size int64) []int64 {
	const label = 256 << 10
	end := size / label * label // the size, rounded down to a multiple of the label size
	if end < 4*label {
		return nil
	}
	return []int64{0, label, end - 2*label, end - label}
}

// Pool states in a label.
const (
	zfsDestroyed = 2
	zfsSpare     = 3
	zfsCache     = 4
)

// zfsContent parses a label. It distinguishes a destroyed pool from a live one.
func zfsContent(b []byte) api.Content {
	if len(b) < zfsListOffset+4 {
		return api.Content{}
	}
	list, ok := parseNVList(b[zfsListOffset:min(len(b), zfsListOffset+zfsListMax)])
	if !ok {
		return api.Content{}
	}
	c := api.Content{Kind: disklayout.ContentPool, Name: list.name}
	if list.guid != 0 {
		c.GUID = strconv.FormatUint(list.guid, 10)
	}
	switch list.state {
	case zfsDestroyed:
		c.Kind = "destroyed zpool"
	case zfsSpare:
		c.Kind = "zpool spare"
	case zfsCache:
		c.Kind = "zpool cache"
	}
	return c
}

type nvlist struct {
	name        string
	guid, state uint64
}

const (
	nvUint64 = 8
	nvString = 9
)

// parseNVList reads the pairs "name", "pool_guid" and "state" from a name-value list in XDR encoding
// (RFC 4506), and skips the others. It reports false if the list is malformed or has none of the three.
func parseNVList(b []byte) (nvlist, bool) {
	var l nvlist
	const headerSize, xdrEncoding = 12, 1
	if len(b) < headerSize || b[0] != xdrEncoding {
		return l, false
	}
	found := false
	for b = b[headerSize:]; len(b) >= 8; {
		// A pair begins with its encoded and its decoded size. An encoded size of 0 ends the list.
		size := int(int32(binary.BigEndian.Uint32(b)))
		if size == 0 {
			return l, found
		}
		if size < 20 || size > len(b) {
			return l, false
		}
		pair := b[8:size]
		b = b[size:]
		key, rest, ok := xdrString(pair)
		if !ok || len(rest) < 8 {
			return l, false
		}
		kind, count := binary.BigEndian.Uint32(rest), binary.BigEndian.Uint32(rest[4:])
		data := rest[8:]
		switch {
		case kind == nvUint64 && count == 1 && len(data) >= 8:
			v := binary.BigEndian.Uint64(data)
			switch key {
			case "pool_guid":
				l.guid, found = v, true
			case "state":
				l.state, found = v, true
			}
		case kind == nvString && count == 1 && key == "name":
			s, _, ok := xdrString(data)
			if !ok {
				return l, false
			}
			l.name, found = inventory.Printable([]byte(s)), true
		}
	}
	return l, false
}

// xdrString decodes the XDR string at the start of b, and returns it with the bytes that follow its padding.
// It reports false if b is too short.
func xdrString(b []byte) (string, []byte, bool) {
	if len(b) < 4 {
		return "", nil, false
	}
	n := int64(binary.BigEndian.Uint32(b))
	padded := (n + 3) &^ 3
	if padded > int64(len(b)-4) {
		return "", nil, false
	}
	return string(b[4 : 4+n]), b[4+padded:], true
}
