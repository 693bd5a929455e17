package erase

import "context"

// overwrite writes zeros from the last checkpoint to the end of the disk.
func (j *job) overwrite(ctx context.Context) error {
	size := j.disk.Size
	j.report(j.Overwritten, size)
	for off := j.Overwritten; off < size; {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		n := min(j.chunk, size-off)
		if err := j.disk.writeZeros(off, n); err != nil {
			return err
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
		j.Overwritten = off
		if err := j.save(); err != nil {
			return err
		}
		j.report(off, size)
	}
	return nil
}
