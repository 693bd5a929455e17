package diskimage

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/bits"
	"slices"
	"strings"
	"unicode/utf16"
)

// This file writes a cloud-init seed as a FAT16 file system with long names, following Microsoft's FAT
// specification. It uses no library, because that would make the agent's binary too large. A cluster is
// one sector, and each file is contiguous.
const (
	fatSector = 4096
	// Readers infer the FAT variant from the number of clusters. Within these limits it is FAT16.
	minClusters, maxClusters = 4200, 65500
	firstCluster             = 2

	attributeLabel     = 0x08
	attributeLongName  = 0x0f
	attributeDirectory = 0x10
	attributeFile      = 0x20
)

// A fatVolume is a FAT16 file system that is being built in memory.
type fatVolume struct {
	table []byte   // the allocation table, with two bytes for each cluster in use
	data  [][]byte // the contents of the files and directories, in the order of their clusters
}

func newFATSeed(files map[string]io.Reader) (*Seed, error) {
	// The first two entries of the allocation table are reserved. The root directory begins with the label.
	v := &fatVolume{table: []byte{0xf8, 0xff, 0xff, 0xff}}
	root, err := v.addEntries(fatEntry(fmt.Sprintf("%-11s", SeedLabel), attributeLabel, 0, 0), files, 0)
	if err != nil {
		return nil, err
	}
	clusters := max(len(v.table)/2-firstCluster, minClusters)
	if clusters > maxClusters {
		return nil, errors.New("its files are too large")
	}
	tableSectors := int(roundUp(int64(clusters+firstCluster)*2, fatSector) / fatSector)
	boot := fatBootSector(tableSectors, clusters)
	table := append(v.table, make([]byte, tableSectors*fatSector-len(v.table))...)
	free := make([]byte, (clusters+firstCluster-len(v.table)/2)*fatSector)
	parts := slices.Concat([][]byte{boot, table, root}, v.data, [][]byte{free})
	return &Seed{cleanup: func() error { return nil }, write: func(w io.Writer) error {
		for _, part := range parts {
			padding := make([]byte, roundUp(int64(len(part)), fatSector)-int64(len(part)))
			if _, err := io.Copy(w, io.MultiReader(bytes.NewReader(part), bytes.NewReader(padding))); err != nil {
				return err
			}
		}
		return nil
	}}, nil
}

// fatBootSector returns the boot sector of a volume that consists of that sector, the allocation table,
// one sector for the root directory, and the clusters.
func fatBootSector(tableSectors, clusters int) []byte {
	boot := make([]byte, fatSector)
	copy(boot, "\xeb\x3c\x90muster  ") // a jump instruction and the OEM name
	le.PutUint16(boot[11:], fatSector)
	boot[13] = 1                                             // sectors per cluster
	boot[14] = 1                                             // reserved sectors
	boot[16] = 1                                             // number of allocation tables
	le.PutUint16(boot[17:], fatSector/32)                    // entries in the root directory
	le.PutUint16(boot[19:], uint16(2+tableSectors+clusters)) // total sectors
	boot[21] = 0xf8                                          // media type: a fixed disk
	le.PutUint16(boot[22:], uint16(tableSectors))
	boot[24] = 32   // sectors per track
	boot[26] = 64   // heads
	boot[36] = 0x80 // drive number
	boot[38] = 0x29 // signals that the volume ID, label and type follow
	rand.Read(boot[39:43])
	copy(boot[43:], fmt.Sprintf("%-11sFAT16   ", SeedLabel))
	copy(boot[510:], "\x55\xaa")
	return boot
}

// store allocates consecutive clusters for content. It returns the number of the first cluster, or 0 if
// content is empty.
func (v *fatVolume) store(content []byte) int {
	if len(content) == 0 {
		return 0
	}
	first := len(v.table) / 2
	// Each table entry points to the next cluster, and 0xffff ends the chain.
	for n := fatSector; n < len(content); n += fatSector {
		v.table = le.AppendUint16(v.table, uint16(len(v.table)/2+1))
	}
	v.table, v.data = append(v.table, 0xff, 0xff), append(v.data, content)
	return first
}

// addEntries stores the given files in one directory, and creates a subdirectory for each name that has a
// slash. The argument entries is the directory's listing so far, and the result is that listing with the
// new files and subdirectories appended. cluster is where the directory is stored, or 0 for the root.
func (v *fatVolume) addEntries(entries []byte, files map[string]io.Reader, cluster int) ([]byte, error) {
	subdirs := map[string]map[string]io.Reader{}
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if dir, rest, isInSubdir := strings.Cut(name, "/"); isInSubdir {
			if subdirs[dir] == nil {
				subdirs[dir] = map[string]io.Reader{}
			}
			subdirs[dir][rest] = files[name]
			continue
		}
		content, err := io.ReadAll(files[name])
		if err != nil {
			return nil, err
		}
		entries = appendNamed(entries, name, attributeFile, v.store(content), len(content))
	}
	for _, name := range slices.Sorted(maps.Keys(subdirs)) {
		// Allocate the subdirectory's cluster first, because its listing must refer to that cluster. The
		// volume keeps the slice, so copying the listing into it below fills the cluster.
		content := make([]byte, fatSector)
		own := v.store(content)
		dots := append(fatEntry(".          ", attributeDirectory, own, 0),
			fatEntry("..         ", attributeDirectory, cluster, 0)...)
		listed, err := v.addEntries(dots, subdirs[name], own)
		if err != nil {
			return nil, err
		}
		copy(content, listed)
		entries = appendNamed(entries, name, attributeDirectory, own, 0)
	}
	if len(entries) > fatSector {
		return nil, errors.New("a directory has too many files")
	}
	return entries, nil
}

// fatEntry returns a directory entry. shortName has 11 characters, padded with spaces.
func fatEntry(shortName string, attribute byte, cluster, size int) []byte {
	e := make([]byte, 32)
	copy(e, shortName)
	e[11] = attribute
	e[24] = 0x21 // the modification date is 1980-01-01
	le.PutUint16(e[26:], uint16(cluster))
	le.PutUint32(e[28:], uint32(size))
	return e
}

// appendNamed appends a file with a long name to a directory's listing. FAT stores the name in
// pieces, in reverse order, followed by the file's own entry, which gets a generated short name.
func appendNamed(entries []byte, name string, attribute byte, cluster, size int) []byte {
	shortName := fmt.Sprintf("SEED%04d   ", len(entries)/32)
	var checksum byte
	for _, c := range []byte(shortName) {
		checksum = bits.RotateLeft8(checksum, -1) + c
	}

	// Each piece holds 13 UTF-16 code units. The name ends with a zero, and is padded with 0xffff.
	const unitsPerEntry = 13
	units := utf16.Encode([]rune(name))
	count := (len(units) + unitsPerEntry - 1) / unitsPerEntry
	units = append(append(units, 0), slices.Repeat([]uint16{0xffff}, unitsPerEntry)...)
	for n := count; n > 0; n-- {
		e := make([]byte, 32)
		e[0] = byte(n)
		if n == count {
			e[0] |= 0x40 // marks the last piece of the name
		}
		e[11] = attributeLongName
		e[13] = checksum
		// These are the offsets of the 13 code units within the entry.
		for i, at := range []int{1, 3, 5, 7, 9, 14, 16, 18, 20, 22, 24, 28, 30} {
			le.PutUint16(e[at:], units[(n-1)*unitsPerEntry+i])
		}
		entries = append(entries, e...)
	}
	return append(entries, fatEntry(shortName, attribute, cluster, size)...)
}
