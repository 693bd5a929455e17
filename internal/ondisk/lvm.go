package ondisk

import (
	"bytes"
	"encoding/binary"
	"io"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// maxLVMMetadata is the default size of a metadata area.
const maxLVMMetadata = 1 << 20

// lvmContent recognizes an LVM physical volume. The result has the name of its volume group, and the ID of
// the physical volume as its GUID.
func lvmContent(g *region) api.Content {
	id, metadata, found := readPhysicalVolume(g)
	if !found {
		return api.Content{}
	}
	c := api.Content{Kind: "lvm", GUID: id}
	// The metadata begins with the volume group's name, as in "vg0 {".
	if name, _, ok := bytes.Cut(metadata[:min(len(metadata), 256)], []byte(" {")); ok {
		c.Name = inventory.Printable(name)
	}
	return c
}

// readPhysicalVolume returns the ID of a physical volume, and the text that describes its volume group.
// found is true if the region has an LVM label, even if the ID or the text is too damaged to read.
func readPhysicalVolume(g *region) (id string, metadata []byte, found bool) {
	le64 := func(b []byte) int64 { return int64(binary.LittleEndian.Uint64(b)) }
	for sector := range slices.Chunk(g.read(0, 2048), 512) {
		if !bytes.HasPrefix(sector, []byte("LABELONE")) {
			continue
		}
		// The label has the offset of the physical volume's header at byte 20.
		if len(sector) < 512 || le32(sector[20:]) > 256 {
			return "", nil, true
		}
		header := sector[le32(sector[20:]):]
		id = inventory.Printable(header[:32])

		// Find the first metadata area. Its entry follows the list of data areas, which ends with a zero entry.
		// Each entry has an offset and a size, of 8 bytes each.
		areas := header[40:]
		for len(areas) >= 48 && le64(areas) != 0 {
			areas = areas[16:]
		}
		start := le64(areas[16:])
		area := g.read(start, 56)
		if start == 0 || len(area) < 56 {
			return id, nil, true
		}
		areaSize := le64(area[32:])
		offset, size := le64(area[40:]), le64(area[48:]) // of the current text within the area
		hasValidOffset := 0 <= offset && offset <= areaSize
		if !hasValidOffset || size < 0 || size > maxLVMMetadata {
			return id, nil, true
		}

		// The area is a ring buffer: text that reaches its end continues after its header of 512 bytes.
		sizeBeforeEnd := min(size, areaSize-offset)
		text := g.read(start+offset, int(sizeBeforeEnd))
		wrapped := g.read(start+512, int(size-sizeBeforeEnd))
		return id, append(text, wrapped...), true
	}
	return "", nil, false
}

// A Volume is a partition or a logical volume.
type Volume struct {
	api.Content                   // zero if it is not recognized
	Data        *io.SectionReader // nil for a logical volume that is not a linear part of one partition
	// Logical is the name of a logical volume, as in GROUP/VOLUME.
	Logical string
}

// Volumes returns the partitions of a disk, and the logical volumes in them.
func Volumes(disk *io.SectionReader) (all []Volume, err error) {
	add := func(g *region, logical string) {
		v := Volume{Data: io.NewSectionReader(g.r, g.from, g.size), Logical: logical}
		if found := probeRegion(g); len(found) > 0 {
			v.Content = found[0]
		}
		all = append(all, v)
		if err == nil { // keep the first read error
			err = g.err
		}
	}
	whole := &region{r: disk, size: disk.Size()}
	_, parts := readPartitions(whole)
	err = whole.err
	for _, p := range parts {
		add(p, "")
		volumes := logicalVolumes(p)
		for _, name := range slices.Sorted(maps.Keys(volumes)) {
			if len(all) >= maxPartitions {
				break
			}
			if s := volumes[name]; len(s) == 0 {
				all = append(all, Volume{Logical: name})
			} else {
				add(&region{r: s, size: s.size()}, name)
			}
		}
	}
	return all, err
}

// logicalVolumes returns the logical volumes of the LVM volume group that partition g belongs to, by their
// names in the form GROUP/VOLUME. A volume that is not linear, or not wholly in g, has no segments.
func logicalVolumes(g *region) map[string]segments {
	id, text, _ := readPhysicalVolume(g)
	values := parseLVMMetadata(string(text))
	number := func(text string) int64 {
		// An invalid or huge number only makes its volume unreadable. The limit of 31 bits prevents overflow below.
		n, _ := strconv.ParseUint(text, 10, 31)
		return int64(n)
	}
	all := map[string]segments{}
	for key, count := range values {
		// Each volume has one key of the form GROUP/logical_volumes/VOLUME/segment_count.
		path := strings.Split(key, "/")
		if len(path) != 4 || path[1] != "logical_volumes" || path[3] != "segment_count" {
			continue
		}
		var parts segments
		group, volume := path[0], path[2]
		extent := min(number(values[group+"/extent_size"]), 1<<21) * 512 // in bytes
		for n := range number(count) {
			segment := group + "/logical_volumes/" + volume + "/segment" + strconv.FormatInt(n+1, 10) + "/"
			// The stripes setting has the name of a physical volume, and the segment's first extent on it.
			physical, first, _ := strings.Cut(values[segment+"stripes"], " ")
			physical = group + "/physical_volumes/" + physical + "/"
			start := number(values[physical+"pe_start"])*512 + number(first)*extent
			size := number(values[segment+"extent_count"]) * extent
			isLinear := values[segment+"stripe_count"] == "1"
			isInPartition := strings.ReplaceAll(values[physical+"id"], "-", "") == id && start+size <= g.size
			if !isLinear || !isInPartition {
				parts = nil
				break
			}
			parts = append(parts, io.NewSectionReader(g.r, g.from+start, size))
		}
		all[inventory.Printable([]byte(group+"/"+volume))] = parts
	}
	return all
}

// parseLVMMetadata returns the settings by their paths, such as vg0/extent_size. The items of a
// list are separated by spaces.
func parseLVMMetadata(text string) map[string]string {
	const maxDepth = 8
	values := map[string]string{}
	var sections []string
	// A statement is a comment, the start of a section, the end of a section, or an assignment.
	statement := regexp.MustCompile(`#.*|([\w+.-]{1,128})\s*\{|\}|(\w{1,128})\s*=\s*(\[[^\]]*\]|"(?:[^"\\]|\\.)*"|\S+)`)
	for _, m := range statement.FindAllStringSubmatch(text, -1) {
		section, key, value := m[1], m[2], m[3]
		switch {
		case section != "" && len(sections) == maxDepth:
			return nil
		case section != "":
			sections = append(sections, section)
		case m[0] == "}" && len(sections) > 0:
			sections = sections[:len(sections)-1]
		case key != "":
			items := strings.FieldsFunc(value, func(r rune) bool { return strings.ContainsRune("[]\", \t\n", r) })
			values[strings.Join(sections, "/")+"/"+key] = strings.Join(items, " ")
		}
	}
	return values
}

// segments are the consecutive parts of a logical volume.
type segments []*io.SectionReader

func (s segments) size() (sum int64) {
	for _, part := range s {
		sum += part.Size()
	}
	return sum
}

func (s segments) ReadAt(p []byte, offset int64) (done int, err error) {
	for _, part := range s {
		if offset >= part.Size() {
			offset -= part.Size()
			continue
		}
		n, err := part.ReadAt(p[done:], offset)
		done += n
		if done == len(p) {
			return done, nil
		}
		if err != io.EOF {
			return done, err
		}
		offset = 0 // continue at the start of the next part
	}
	return done, io.EOF
}
