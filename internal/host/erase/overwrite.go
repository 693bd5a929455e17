package erase

import (
	"context"

	"muster.internal/api"
)

// maxBadBlocks is the number of unwritable blocks at which an overwrite gives up. A drive can take many
// seconds to fail each write.
const maxBadBlocks = 256

// badBlocks describes the blocks that an overwrite could not write.
type badBlocks struct {
	bytes int64
	first error // the failure of the first one, which gives its offset
}

// overwrite writes zeros from the last checkpoint to the end of the disk. Unwritable blocks make it fail, but
// only at the end, so that a few bad sectors do not leave all the data behind them readable.
func (j *job) overwrite(ctx context.Context) error {
	size := j.disk.Size
	var bad badBlocks
	j.report(j.Overwritten, size)
	for off := j.Overwritten; off < size; {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		n := min(j.chunk, size-off)
		if err := j.disk.writeZeros(off, n); err != nil {
			if err := j.overwriteBlocks(ctx, off, off+n, &bad); err != nil {
				return err
			}
		}
		off += n
		if off < size && !j.reportIsDue() {
			continue
		}
		// Flush before saving the checkpoint. A power cut would lose the blocks in the drive's cache, and
		// the resumed erasure would skip them.
		if err := j.disk.flush(); err != nil {
			return err
		}
		if bad.bytes == 0 { // the checkpoint stays before a bad block, so that a resumed erasure counts it too
			j.Overwritten = off
		}
		if err := j.save(); err != nil {
			return err
		}
		j.report(off, size)
	}
	if bad.bytes > 0 {
		return fail(api.ErasureReasonDevice, destroyDrive, "%d unwritable bytes keep their data, and the rest is overwritten: %v", bad.bytes, bad.first)
	}
	return nil
}

// overwriteBlocks writes zeros from the offset start up to end, one block at a time, and adds the blocks
// that it cannot write to bad. It fails once there are maxBadBlocks of them.
func (j *job) overwriteBlocks(ctx context.Context, start, end int64, bad *badBlocks) error {
	for off := start; off < end; off += blockSize {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		n := min(blockSize, end-off)
		err := j.disk.writeZeros(off, n)
		if err == nil {
			continue
		}
		if bad.first == nil {
			bad.first = err
		}
		bad.bytes += n
		if bad.bytes >= maxBadBlocks*blockSize {
			remaining := bad.bytes + j.disk.Size - (off + n)
			return fail(api.ErasureReasonDevice, destroyDrive,
				"%d bytes keep their data, because the overwrite gave up after %d unwritable blocks: %v", remaining, maxBadBlocks, bad.first)
		}
	}
	return nil
}
