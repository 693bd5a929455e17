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
// "On-disk Format" in btrfs's documentation. A damaged file system may make this code panic. That is
// acceptable, because the code runs in a child process; see package limited.

var le = binary.LittleEndian

// Types of item.
const (
	inodeItem  = 1
	dirItem    = 84
	extentItem = 108
	rootItem   = 132
	chunkItem  = 228
)

// IDs of well-known objects.
const (
	topSubvolume = 5
	rootTreeDir  = 6
	firstObject  = 256
)

const (
	// A key consists of an object ID (8 bytes), a type of item (1 byte) and an offset (8 bytes).
	keySize        = 17
	nodeHeaderSize = 101
)

type btrfs struct {
	device   io.ReaderAt
	nodeSize uint64
	chunks   []chunk
	rootTree uint64
	top      object
}

// A chunk maps logical addresses to the device.
type chunk struct{ logical, size, physical uint64 }

// An object identifies a file or a directory by the logical address of its tree's root node, and its
// object ID within that tree.
type object struct{ tree, id uint64 }

// openBtrfs opens a btrfs file system at its default subvolume if useDefault is set, and otherwise at its
// top-level subvolume.
func openBtrfs(device io.ReaderAt, useDefault bool) (*btrfs, error) {
	// These are offsets in the superblock.
	const (
		rootTreeAt         = 0x50
		chunkTreeAt        = 0x58
		deviceCountAt      = 0x88
		nodeSizeAt         = 0x94
		systemChunksSizeAt = 0xa0
		systemChunksAt     = 0x32b
	)
	super := make([]byte, 4096)
	if _, err := device.ReadAt(super, 64<<10); err != nil {
		return nil, err
	}
	if le.Uint64(super[deviceCountAt:]) != 1 {
		return nil, errors.New("it spans several devices")
	}
	b := &btrfs{device: device, nodeSize: uint64(le.Uint32(super[nodeSizeAt:])), rootTree: le.Uint64(super[rootTreeAt:])}
	// A chunk item begins with the chunk's size, and has the device offset of its first stripe at byte 56.
	addChunk := func(logical uint64, item []byte) {
		b.chunks = append(b.chunks, chunk{logical: logical, size: le.Uint64(item), physical: le.Uint64(item[56:])})
	}
	// The superblock lists the chunks that hold the chunk tree, which lists all the others. Each entry is a
	// key, whose offset is the logical address, and a chunk item of 48 bytes plus 32 for each stripe.
	rest := super[systemChunksAt : systemChunksAt+int(le.Uint32(super[systemChunksSizeAt:]))]
	for len(rest) > 0 {
		item := rest[keySize:]
		addChunk(le.Uint64(rest[9:]), item)
		stripes := int(le.Uint16(item[44:]))
		rest = item[48+32*stripes:]
	}
	if err := b.each(object{le.Uint64(super[chunkTreeAt:]), firstObject}, chunkItem, addChunk); err != nil {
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

// read returns size bytes at a logical address.
func (b *btrfs) read(logical, size uint64) ([]byte, error) {
	// For a chunk above the address, the unsigned difference wraps around and fails the test.
	i := slices.IndexFunc(b.chunks, func(c chunk) bool { return logical-c.logical < c.size })
	if i < 0 {
		return nil, errors.New("an address is in no chunk")
	}
	data := make([]byte, size)
	_, err := b.device.ReadAt(data, int64(b.chunks[i].physical+logical-b.chunks[i].logical))
	return data, err
}

// each searches the object's B-tree, and calls visit with the key offset and the data of each of the
// object's items of this type.
func (b *btrfs) each(o object, itemType byte, visit func(offset uint64, item []byte)) error {
	node, err := b.read(o.tree, b.nodeSize)
	if err != nil {
		return err
	}
	// compare orders a key, by its object ID and its type, against the items that are searched for.
	compare := func(key []byte) int { return cmp.Or(cmp.Compare(le.Uint64(key), o.id), cmp.Compare(key[8], itemType)) }
	count := int(le.Uint32(node[96:])) // the number of entries in the node
	isLeaf := node[100] == 0           // byte 100 is the node's level in the tree
	body := node[nodeHeaderSize:]

	if isLeaf {
		// Each entry of a leaf is a key, followed by the position and size of the item's data in body.
		const itemSize = keySize + 8
		for i := range count {
			if item := body[i*itemSize:]; compare(item) == 0 {
				start, size := le.Uint32(item[keySize:]), le.Uint32(item[keySize+4:])
				visit(le.Uint64(item[9:]), body[start:start+size])
			}
		}
		return nil
	}

	// Each entry of an inner node is the first key of a child, followed by the child's address. A child
	// can have matching items if they lie between its first key and that of the next child.
	const pointerSize = keySize + 16
	for i := range count {
		pointer := body[i*pointerSize:]
		if compare(pointer) <= 0 && (i == count-1 || compare(pointer[pointerSize:]) >= 0) {
			child := object{tree: le.Uint64(pointer[keySize:]), id: o.id}
			if err := b.each(child, itemType, visit); err != nil {
				return err
			}
		}
	}
	return nil
}

// subvolume returns the top directory of the subvolume with this ID.
func (b *btrfs) subvolume(id uint64) (dir object, err error) {
	err = b.each(object{b.rootTree, id}, rootItem, func(_ uint64, item []byte) {
		// A root item has the ID of the top directory at byte 168, and the address of the tree at byte 176.
		dir = object{tree: le.Uint64(item[176:]), id: le.Uint64(item[168:])}
	})
	return dir, err
}

type btrfsEntry struct {
	id          uint64
	isSubvolume bool
	mode        fs.FileMode
}

// entries returns the entries of a directory, by name.
func (b *btrfs) entries(dir object) (map[string]btrfsEntry, error) {
	// modes translates btrfs's file types.
	modes := []fs.FileMode{0: fs.ModeIrregular, 1: 0, 2: fs.ModeDir, 3: fs.ModeDevice, 4: fs.ModeDevice,
		5: fs.ModeNamedPipe, 6: fs.ModeSocket, 7: fs.ModeSymlink}
	all := map[string]btrfsEntry{}
	err := b.each(dir, dirItem, func(_ uint64, item []byte) {
		for len(item) > 0 { // names with the same hash share an item
			// An entry's header has the key of the object that it names, two sizes, and the file type at byte
			// 29. The name and the data follow. The key of a subvolume has the type rootItem.
			dataSize, nameSize := int(le.Uint16(item[25:])), int(le.Uint16(item[27:]))
			const headerSize = 30
			name := string(item[headerSize : headerSize+nameSize])
			all[name] = btrfsEntry{id: le.Uint64(item), isSubvolume: item[8] == rootItem, mode: modes[item[29]]}
			item = item[headerSize+nameSize+dataSize:]
		}
	})
	return all, err
}

// find returns the object at a path, which may lead into other subvolumes.
func (b *btrfs) find(name string) (object, error) {
	o := b.top
	for part := range strings.FieldsFuncSeq(name, func(r rune) bool { return r == '/' }) {
		entries, err := b.entries(o)
		if err != nil {
			return o, err
		}
		e, exists := entries[part]
		if !exists {
			return o, fs.ErrNotExist
		}
		o.id = e.id
		if e.isSubvolume {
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

// open reads a whole file into memory. Its inode gives the size, and its extents the content.
func (b *btrfs) open(name string) (io.Reader, error) {
	o, err := b.find(name)
	if err != nil {
		return nil, err
	}
	var content []byte
	err = b.each(o, inodeItem, func(_ uint64, item []byte) {
		size := le.Uint64(item[16:])
		content = make([]byte, size)
	})
	if err != nil {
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
	kind := item[20]
	if kind == inline {
		return expandExtent(item[21:], compression, size)
	}
	// The item gives the extent's logical address and its size on disk (stored). The file may use only a
	// part of the extent's decompressed data, so the item also gives that part's offset and length (used).
	address, stored := le.Uint64(item[21:]), le.Uint64(item[29:])
	offset, used := le.Uint64(item[37:]), le.Uint64(item[45:])
	switch {
	case kind != regular || address == 0: // preallocated space or a hole, which both read as zeros
		return nil, nil
	case compression == 0:
		return b.read(address+offset, used)
	}
	data, err := b.read(address, stored)
	if err != nil {
		return nil, err
	}
	if data, err = expandExtent(data, compression, size); err != nil {
		return nil, err
	}
	return data[offset : offset+used], nil
}

// expandExtent decompresses an extent's data to size bytes. compression is btrfs's number for the algorithm.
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
	// Ignore an error once there is any output. The stream may expand to less than size, and the decoder
	// then fails on the zeros that pad the stream to a whole sector.
	expanded := make([]byte, size)
	if n, err := io.ReadFull(r, expanded); n == 0 {
		return nil, err
	}
	return expanded, nil
}
