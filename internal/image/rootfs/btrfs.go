package rootfs

import (
	"bytes"
	"cmp"
	"compress/zlib"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"

	"github.com/klauspost/compress/zstd"
)

// This file reads directories and files from btrfs on one device, for which Go has no library. It follows
// "On-disk Format" in btrfs's documentation. Damage may make it panic, which only ends the reader's process.

var le = binary.LittleEndian

// Types of item, and well-known objects.
const (
	inodeItem, dirItem, extentItem, rootItem, chunkItem = 1, 84, 108, 132, 228

	topSubvolume, rootTreeDir, firstObject = 5, 6, 256
)

const keySize, nodeHeaderSize = 17, 101

type btrfs struct {
	device   io.ReaderAt
	nodeSize uint64
	chunks   []chunk
	rootTree uint64
	top      object
}

// A chunk maps logical addresses to the device.
type chunk struct{ logical, size, physical uint64 }

// An object is a file or a directory, in the tree whose root node has this address.
type object struct{ tree, id uint64 }

// openBtrfs returns the default subvolume, or else the top-level one.
func openBtrfs(device io.ReaderAt, useDefault bool) (*btrfs, error) {
	super := make([]byte, 4096)
	if _, err := device.ReadAt(super, 64<<10); err != nil {
		return nil, err
	}
	if le.Uint64(super[0x88:]) != 1 {
		return nil, errors.New("it spans several devices")
	}
	b := &btrfs{device: device, nodeSize: uint64(le.Uint32(super[0x94:])), rootTree: le.Uint64(super[0x50:])}
	addChunk := func(logical uint64, item []byte) {
		b.chunks = append(b.chunks, chunk{logical, le.Uint64(item), le.Uint64(item[56:])})
	}
	// The superblock maps the chunks that hold the chunk tree.
	for rest := super[0x32b:][:le.Uint32(super[0xa0:])]; len(rest) > 0; {
		item := rest[keySize:]
		addChunk(le.Uint64(rest[9:]), item)
		rest = item[48+32*int(le.Uint16(item[44:])):]
	}
	if err := b.each(object{le.Uint64(super[0x58:]), firstObject}, chunkItem, addChunk); err != nil {
		return nil, err
	}
	id := uint64(topSubvolume)
	if useDefault {
		entries, err := b.entries(object{b.rootTree, rootTreeDir})
		if err != nil {
			return nil, err
		}
		id = cmp.Or(entries["default"].id, id)
	}
	var err error
	b.top, err = b.subvolume(id)
	return b, err
}

func (b *btrfs) read(logical, size uint64) ([]byte, error) {
	i := slices.IndexFunc(b.chunks, func(c chunk) bool { return logical-c.logical < c.size })
	if i < 0 {
		return nil, errors.New("an address is in no chunk")
	}
	data := make([]byte, size)
	_, err := b.device.ReadAt(data, int64(b.chunks[i].physical+logical-b.chunks[i].logical))
	return data, err
}

// each visits an object's items of one type, with the offsets of their keys.
func (b *btrfs) each(o object, itemType byte, visit func(offset uint64, item []byte)) error {
	node, err := b.read(o.tree, b.nodeSize)
	if err != nil {
		return err
	}
	compare := func(key []byte) int { return cmp.Or(cmp.Compare(le.Uint64(key), o.id), cmp.Compare(key[8], itemType)) }
	count, isLeaf, body := int(le.Uint32(node[96:])), node[100] == 0, node[nodeHeaderSize:]
	for i := range count {
		const itemSize, pointerSize = keySize + 8, keySize + 16
		if isLeaf {
			if item := body[i*itemSize:]; compare(item) == 0 {
				visit(le.Uint64(item[9:]), body[le.Uint32(item[keySize:]):][:le.Uint32(item[keySize+4:])])
			}
		} else if p := body[i*pointerSize:]; compare(p) <= 0 && (i == count-1 || compare(p[pointerSize:]) >= 0) {
			if err := b.each(object{le.Uint64(p[keySize:]), o.id}, itemType, visit); err != nil {
				return err
			}
		}
	}
	return nil
}

func (b *btrfs) subvolume(id uint64) (dir object, err error) {
	err = b.each(object{b.rootTree, id}, rootItem, func(_ uint64, item []byte) {
		dir = object{le.Uint64(item[176:]), le.Uint64(item[168:])}
	})
	return dir, err
}

type btrfsEntry struct {
	id          uint64
	isSubvolume bool
	mode        fs.FileMode
}

func (b *btrfs) entries(dir object) (map[string]btrfsEntry, error) {
	modes := []fs.FileMode{0: fs.ModeIrregular, 1: 0, 2: fs.ModeDir, 3: fs.ModeDevice, 4: fs.ModeDevice,
		5: fs.ModeNamedPipe, 6: fs.ModeSocket, 7: fs.ModeSymlink}
	all := map[string]btrfsEntry{}
	return all, b.each(dir, dirItem, func(_ uint64, item []byte) {
		for len(item) > 0 { // names with the same hash share an item
			dataSize, nameSize := int(le.Uint16(item[25:])), int(le.Uint16(item[27:]))
			all[string(item[30:30+nameSize])] = btrfsEntry{le.Uint64(item), item[8] == rootItem, modes[item[29]]}
			item = item[30+nameSize+dataSize:]
		}
	})
}

func (b *btrfs) find(name string) (object, error) {
	o := b.top
	for part := range strings.FieldsFuncSeq(name, func(r rune) bool { return r == '/' }) {
		entries, err := b.entries(o)
		e, exists := entries[part]
		if err != nil || !exists {
			return o, cmp.Or(err, fs.ErrNotExist)
		}
		if o.id = e.id; e.isSubvolume {
			if o, err = b.subvolume(e.id); err != nil {
				return o, err
			}
		}
	}
	return o, nil
}

func (b *btrfs) list(dir string) (map[string]fs.FileMode, error) {
	o, err := b.find(dir)
	if err != nil {
		return nil, err
	}
	entries, err := b.entries(o)
	modes := map[string]fs.FileMode{}
	for name, e := range entries {
		modes[name] = e.mode
	}
	return modes, err
}

func (b *btrfs) open(name string) (io.Reader, error) {
	o, err := b.find(name)
	if err != nil {
		return nil, err
	}
	var content []byte
	if err := b.each(o, inodeItem,
		func(_ uint64, item []byte) { content = make([]byte, le.Uint64(item[16:])) }); err != nil {
		return nil, err
	}
	var failure error
	err = b.each(o, extentItem, func(offset uint64, item []byte) {
		data, err := b.extent(item)
		copy(content[min(offset, uint64(len(content))):], data)
		failure = cmp.Or(failure, err)
	})
	return bytes.NewReader(content), cmp.Or(err, failure)
}

// extent returns the data of an extent item, or nothing for a hole.
func (b *btrfs) extent(item []byte) ([]byte, error) {
	const inline, regular = 0, 1
	size, compression := le.Uint64(item[8:]), item[16]
	if item[20] == inline {
		return expandExtent(item[21:], compression, size)
	}
	address, stored := le.Uint64(item[21:]), le.Uint64(item[29:])
	offset, used := le.Uint64(item[37:]), le.Uint64(item[45:])
	switch {
	case item[20] != regular || address == 0:
		return nil, nil
	case compression == 0:
		return b.read(address+offset, used)
	}
	data, err := b.read(address, stored)
	if err == nil {
		data, err = expandExtent(data, compression, size)
	}
	if err != nil {
		return nil, err
	}
	return data[offset:][:used], nil
}

func expandExtent(data []byte, compression byte, size uint64) (_ []byte, err error) {
	var r io.Reader
	switch compression {
	case 0:
		return data, nil
	case 1:
		r, err = zlib.NewReader(bytes.NewReader(data))
	case 3:
		r, err = zstd.NewReader(bytes.NewReader(data), zstd.WithDecoderConcurrency(1))
	default:
		err = errors.New("muster cannot read files that btrfs compressed with LZO")
	}
	if err != nil {
		return nil, err
	}
	// The stream may be shorter than size, and the zeros that pad it to a sector are not a valid frame.
	expanded := make([]byte, size)
	if n, err := io.ReadFull(r, expanded); n == 0 {
		return nil, err
	}
	return expanded, nil
}
