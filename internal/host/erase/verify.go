package erase

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// Markers are blocks of known text that are spread over the disk before it is erased. They show whether
// the drive has done anything. The former data cannot show that, because encrypted data looks the same
// as the random bytes that a crypto erase leaves.
const (
	markerText    = "muster erasure marker"
	maxMarkers    = 1024
	markerSpacing = 256 << 10 // the least distance between markers, which limits their number on a small disk
	maxBadMarkers = 8         // how many markers may be unwritable
)

// markerOffsets returns the byte offsets at which to write marker blocks on a disk of the given size.
// They are evenly spaced, and include the first and the last block.
func markerOffsets(size int64) (all []int64) {
	last := size/blockSize - 1
	gaps := min(maxMarkers-1, max(1, size/markerSpacing))
	for i := range gaps + 1 {
		all = append(all, last*i/gaps*blockSize)
	}
	return slices.Compact(all)
}

func (j *job) marker(off int64) []byte {
	line := fmt.Sprintf("%s %s %d\n", markerText, j.Request.ID, off)
	return bytes.Repeat([]byte(line), blockSize/len(line)+1)[:blockSize]
}

// writeMarkers writes blocks of known text across the disk before it is erased, reads them back, and
// records their offsets in j.Markers. It skips a few bad sectors, which the drive's own erasure may remap.
func (j *job) writeMarkers(ctx context.Context) error {
	j.Markers = nil
	offsets := markerOffsets(j.disk.Size)
	unwritable := 0
	for _, off := range offsets {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		copy(j.disk.buffer, j.marker(off))
		if err := j.disk.write(off, blockSize); err != nil {
			unwritable++
			if unwritable > min(maxBadMarkers, len(offsets)/2) {
				return err
			}
			continue
		}
		j.Markers = append(j.Markers, off)
	}
	if err := j.disk.flush(); err != nil {
		return err
	}
	for _, off := range j.Markers {
		b, err := j.disk.read(off, blockSize)
		if err != nil {
			return err
		}
		if !bytes.Equal(b, j.marker(off)) {
			return fail(api.ErasureReasonVerification, destroyDrive, "the drive accepted a write at offset %d but did not store it", off)
		}
	}
	return nil
}

// markersAreGone reports whether all blocks that held a marker can be read, and no longer hold one.
func (j *job) markersAreGone() bool {
	for _, off := range j.Markers {
		b, err := j.disk.read(off, blockSize)
		if err != nil {
			return false
		}
		if bytes.Contains(b, []byte(markerText)) {
			return false
		}
	}
	return true
}

// verify reads the whole disk after its erasure. The marker blocks that writeMarkers wrote must be gone,
// and every block must hold zeros, or the same kind of content that the drive has put in their place.
func (j *job) verify(ctx context.Context) error {
	d, v := j.disk, &j.Result.Verification
	*v = api.ErasureVerification{Markers: len(j.Markers)}
	nextStep := overwriteOrDestroy
	if j.Plan.Method == api.ErasureOverwrite {
		nextStep = "make sure that nothing else writes to the disk and erase it again, or destroy it physically"
	}

	// Check the markers, and learn from their blocks what this drive returns for erased blocks.
	var expected fill
	for _, off := range j.Markers {
		b, err := d.read(off, blockSize)
		if err != nil {
			return err
		}
		if bytes.Contains(b, []byte(markerText)) {
			return fail(api.ErasureReasonVerification, nextStep, "the drive reported success, but the marker at offset %d is still there", off)
		}
		if j.Plan.Method != api.ErasureOverwrite {
			expected.learn(b)
		}
	}

	// Check every block.
	for v.BytesRead < d.Size {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		chunk, err := d.read(v.BytesRead, min(j.chunk, d.Size-v.BytesRead))
		if err != nil {
			return err
		}
		for b := range slices.Chunk(chunk, blockSize) {
			if !expected.matches(b) {
				return fail(api.ErasureReasonVerification, nextStep,
					"the drive reported success, but the block at offset %d still holds data", v.BytesRead)
			}
			v.BytesRead += int64(len(b))
		}
		if j.reportIsDue() {
			j.report(v.BytesRead, d.Size)
		}
	}

	// A disk that the drive has filled with anything but zeros would not look empty to the inventory.
	if expected.random || len(expected.patterns) > 0 {
		if err := d.blankEnds(); err != nil {
			return err
		}
	}
	if expected.random {
		j.note("reading back cannot tell old encrypted or compressed data from the drive's random data; " +
			"only the markers show that it was replaced")
	}
	d.dropKernelCaches()
	v.Passed, v.Found = true, expected.String()
	return nil
}

// blankEnds zeroes the first and the last MiB of the disk, so that the inventory reports the disk as empty.
func (d *disk) blankEnds() error {
	n := min(1<<20, d.Size)
	for _, off := range []int64{0, d.Size - n} {
		if err := d.writeZeros(off, n); err != nil {
			return err
		}
	}
	return d.flush()
}

// A fill describes what a drive returns for erased blocks besides zeros. The standards leave
// that to the vendor.
type fill struct {
	patterns [][]byte
	random   bool
}

const maxPatterns = 2

var zeroBlock [blockSize]byte

// learn makes f accept the content of b, a block that the drive is known to have erased.
func (f *fill) learn(b []byte) {
	switch {
	case f.matches(b):
	case looksRandom(b):
		f.random = true
	case len(f.patterns) < maxPatterns:
		f.patterns = append(f.patterns, bytes.Clone(b))
	}
}

// matches reports whether b looks erased. The last block of a disk may be shorter than blockSize.
func (f *fill) matches(b []byte) bool {
	if bytes.HasPrefix(zeroBlock[:], b) {
		return true
	}
	if slices.ContainsFunc(f.patterns, func(p []byte) bool { return bytes.HasPrefix(p, b) }) {
		return true
	}
	return f.random && looksRandom(b)
}

func (f *fill) String() string {
	var parts []string
	if len(f.patterns) > 0 {
		parts = append(parts, "a fixed pattern")
	}
	if f.random {
		parts = append(parts, "random data")
	}
	if len(parts) == 0 {
		return "zeros"
	}
	return strings.Join(parts, " and ")
}

// looksRandom reports whether b has nearly as many different byte values as random data. Among
// 4,096 random bytes, the probability that 16 of the 256 values are missing is below 1e-80.
func looksRandom(b []byte) bool {
	var seen [256]byte
	for _, c := range b {
		seen[c] = 1
	}
	required := min(240, len(b)/8+64) // a short block cannot have as many different values
	return bytes.Count(seen[:], []byte{1}) >= required
}
