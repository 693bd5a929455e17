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
		if off += n; off < size && !j.reportIsDue() {
			continue
		}
		// A checkpoint must not count blocks that a power cut would take from the drive's cache.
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
