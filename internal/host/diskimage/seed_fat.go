package diskimage

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"unicode/utf16"
)

// This file writes FAT16 with long names, as in Microsoft's FAT specification. The libraries for that would
// add more to the agent than its size allows. A cluster is one sector, and each file is contiguous.
const (
	fatSector = 4096
	// The number of clusters decides the type of a FAT.
	minClusters, maxClusters = 4200, 65500
	firstCluster             = 2

	attributeLabel, attributeLongName, attributeDirectory, attributeFile = 0x08, 0x0f, 0x10, 0x20
)

// A fatVolume holds the files of a seed in memory.
type fatVolume struct {
	table []byte   // an entry for each cluster in use
	data  [][]byte // the files and directories, by cluster
}

func newFATSeed(files map[string]io.Reader) (*Seed, error) {
	v := &fatVolume{table: []byte{0xf8, 0xff, 0xff, 0xff}}
	root, err := v.addEntries(fatEntry(fmt.Sprintf("%-11s", SeedLabel), attributeLabel, 0, 0), files, 0)
	clusters := max(len(v.table)/2-firstCluster, minClusters)
	if err == nil && clusters > maxClusters {
		err = errors.New("its files are too large")
	}
	if err != nil {
		return nil, err
	}
	tableSectors := int(roundUp(int64(clusters+firstCluster)*2, fatSector) / fatSector)
	boot := make([]byte, fatSector)
	copy(boot, "\xeb\x3c\x90muster  ")
	le.PutUint16(boot[11:], fatSector)
	// sectors per cluster, reserved sectors, tables, a fixed disk
	boot[13], boot[14], boot[16], boot[21] = 1, 1, 1, 0xf8
	le.PutUint16(boot[17:], fatSector/32) // entries in the root
	le.PutUint16(boot[19:], uint16(2+tableSectors+clusters))
	le.PutUint16(boot[22:], uint16(tableSectors))
	boot[24], boot[26], boot[36], boot[38] = 32, 64, 0x80, 0x29 // a geometry, a drive, and that the next fields exist
	rand.Read(boot[39:43])
	copy(boot[43:], fmt.Sprintf("%-11sFAT16   ", SeedLabel))
	copy(boot[510:], "\x55\xaa")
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

// store allocates clusters for content, and returns the first.
func (v *fatVolume) store(content []byte) int {
	if len(content) == 0 {
		return 0
	}
	first := len(v.table) / 2
	for n := fatSector; n < len(content); n += fatSector {
		v.table = le.AppendUint16(v.table, uint16(len(v.table)/2+1))
	}
	v.table, v.data = append(v.table, 0xff, 0xff), append(v.data, content)
	return first
}

// addEntries stores files, and appends their entries to the directory at a cluster, which is 0 for the root.
func (v *fatVolume) addEntries(entries []byte, files map[string]io.Reader, cluster int) ([]byte, error) {
	below := map[string]map[string]io.Reader{}
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if dir, rest, isBelow := strings.Cut(name, "/"); isBelow {
			if below[dir] == nil {
				below[dir] = map[string]io.Reader{}
			}
			below[dir][rest] = files[name]
			continue
		}
		content, err := io.ReadAll(files[name])
		if err != nil {
			return nil, err
		}
		entries = appendNamed(entries, name, attributeFile, v.store(content), len(content))
	}
	for _, name := range slices.Sorted(maps.Keys(below)) {
		content := make([]byte, fatSector)
		own := v.store(content)
		dots := append(fatEntry(".          ", attributeDirectory, own, 0),
			fatEntry("..         ", attributeDirectory, cluster, 0)...)
		listed, err := v.addEntries(dots, below[name], own)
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

func fatEntry(shortName string, attribute byte, cluster, size int) []byte {
	e := make([]byte, 32)
	copy(e, shortName)
	e[11], e[24] = attribute, 0x21 // the date is 1980-01-01
	le.PutUint16(e[26:], uint16(cluster))
	le.PutUint32(e[28:], uint32(size))
	return e
}

// appendNamed appends the entries of a long name, last first, and then that of its file.
func appendNamed(entries []byte, name string, attribute byte, cluster, size int) []byte {
	shortName, checksum := fmt.Sprintf("SEED%04d   ", len(entries)/32), byte(0)
	for _, c := range []byte(shortName) {
		checksum = checksum>>1 + checksum<<7 + c
	}
	const unitsPerEntry = 13
	units := utf16.Encode([]rune(name))
	count := (len(units) + unitsPerEntry - 1) / unitsPerEntry
	units = append(append(units, 0), slices.Repeat([]uint16{0xffff}, unitsPerEntry)...)
	for n := count; n > 0; n-- {
		e := make([]byte, 32)
		if e[0], e[11], e[13] = byte(n), attributeLongName, checksum; n == count {
			e[0] |= 0x40
		}
		for i, at := range []int{1, 3, 5, 7, 9, 14, 16, 18, 20, 22, 24, 28, 30} {
			le.PutUint16(e[at:], units[(n-1)*unitsPerEntry+i])
		}
		entries = append(entries, e...)
	}
	return append(entries, fatEntry(shortName, attribute, cluster, size)...)
}
