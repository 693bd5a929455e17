package blob

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"muster.internal/internal/image"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/diskspace"
)

// A directory is a Store on the local disk.
type directory string

func (d directory) String() string { return string(d) }

func (d directory) files() *image.Blobs { return image.BlobsIn(string(d)) }

// removePartialFiles deletes the files that interrupted uploads have left. image.OpenBlobs does that as
// a side effect, so its result is not needed.
func (d directory) removePartialFiles() error {
	_, err := image.OpenBlobs(string(d))
	return err
}

func (d directory) Put(_ context.Context, digest string, size int64, r io.Reader) error {
	if err := os.MkdirAll(string(d), 0o755); err != nil {
		return err
	}
	// Reserve the disk space first, so that concurrent uploads cannot fill the disk and all fail.
	claim, err := diskspace.NewClaim(string(d), size)
	if err != nil {
		return err
	}
	defer claim.Release()
	if err := d.files().Put(digest, size, claim.Reader(r)); err != nil {
		return err
	}
	// MkdirAll may just have created d, so make its entry in the parent directory durable.
	return atomicfile.SyncDir(filepath.Dir(string(d)))
}

func (d directory) Open(_ context.Context, digest string) (io.ReadSeekCloser, error) {
	f, err := d.files().Open(digest)
	if err != nil {
		return nil, err
	}
	return f, nil
}

func (d directory) Stat(_ context.Context, digest string) (Info, error) {
	path, err := d.files().Path(digest)
	if err != nil {
		return Info{}, err
	}
	st, err := os.Lstat(path)
	if err != nil {
		return Info{}, err
	}
	if !st.Mode().IsRegular() {
		return Info{}, &fs.PathError{Op: "stat", Path: path, Err: fs.ErrNotExist}
	}
	return Info{digest, st.Size(), st.ModTime()}, nil
}

func (d directory) List(ctx context.Context) (all []Info, err error) {
	digests, err := d.files().List()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, digest := range digests {
		b, err := d.Stat(ctx, digest)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, err
		}
		all = append(all, b)
	}
	return all, nil
}

func (d directory) Remove(_ context.Context, digest string) error { return d.files().Remove(digest) }
