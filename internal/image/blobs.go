package image

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/sys/atomicfile"
)

// Blobs is a content-addressed store: a directory of files named by digest. It is safe
// for concurrent use, but only one process may write to a directory.
type Blobs struct{ dir string }

const tempPrefix = "partial-"

// OpenBlobs creates the directory if necessary and removes the temporary files of
// interrupted Put calls.
func OpenBlobs(dir string) (*Blobs, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	left, err := filepath.Glob(filepath.Join(dir, tempPrefix+"*"))
	if err != nil {
		return nil, err
	}
	for _, f := range left {
		if err := os.Remove(f); err != nil {
			return nil, err
		}
	}
	return &Blobs{dir}, nil
}

// BlobsIn returns the store in dir without changing the directory, so another process may
// be writing to it.
func BlobsIn(dir string) *Blobs { return &Blobs{dir} }

// Path returns the file name of a blob, whether or not it exists. It fails for an
// invalid digest.
func (b *Blobs) Path(digest string) (string, error) {
	if !ValidDigest(digest) {
		return "", api.Invalid("digest", "%q is not \"sha256:\" followed by 64 hex digits", digest)
	}
	return filepath.Join(b.dir, strings.TrimPrefix(digest, "sha256:")), nil
}

// Has reports whether a blob exists.
func (b *Blobs) Has(digest string) bool {
	p, err := b.Path(digest)
	if err != nil {
		return false
	}
	st, err := os.Lstat(p)
	return err == nil && st.Mode().IsRegular()
}

// Open opens a blob for reading. It returns fs.ErrNotExist if the blob does not exist.
func (b *Blobs) Open(digest string) (*os.File, error) {
	p, err := b.Path(digest)
	if err != nil {
		return nil, err
	}
	return os.Open(p)
}

// Put stores the content of r if it has the given digest and size; a negative size is
// not checked. On success the blob is durably stored, and on error nothing is. If the
// blob already exists, r is not read.
func (b *Blobs) Put(digest string, size int64, r io.Reader) (err error) {
	p, err := b.Path(digest)
	if err != nil {
		return err
	}
	if b.Has(digest) {
		return nil
	}
	f, err := os.CreateTemp(b.dir, tempPrefix)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			f.Close()
			os.Remove(f.Name())
		}
	}()
	sum := sha256.New()
	src := r
	if size >= 0 {
		src = io.LimitReader(r, size+1) // one extra byte detects oversized content
	}
	n, err := io.Copy(io.MultiWriter(f, sum), src)
	if err != nil {
		return fmt.Errorf("storing blob %s: %w", digest, err)
	}
	if size >= 0 && n != size {
		return api.Invalid("size", "blob %s: got %s, expected %d bytes", digest, describeSize(n, size), size)
	}
	if got := "sha256:" + hex.EncodeToString(sum.Sum(nil)); got != digest {
		return api.Invalid("digest", "the content has digest %s, want %s", got, digest)
	}
	if err := f.Chmod(0o644); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	if err := f.Close(); err != nil {
		return err
	}
	if err := os.Rename(f.Name(), p); err != nil {
		return err
	}
	return atomicfile.SyncDir(b.dir)
}

func describeSize(n, size int64) string {
	if n > size {
		return "more"
	}
	return fmt.Sprintf("%d", n)
}

// Check reads a blob and verifies its digest.
func (b *Blobs) Check(digest string) error {
	f, err := b.Open(digest)
	if err != nil {
		return err
	}
	defer f.Close()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return fmt.Errorf("reading blob %s: %w", digest, err)
	}
	if got := "sha256:" + hex.EncodeToString(sum.Sum(nil)); got != digest {
		return fmt.Errorf("blob %s is damaged: its content has digest %s; remove it and fetch it again", digest, got)
	}
	return nil
}

// Remove deletes a blob. A missing blob is not an error.
func (b *Blobs) Remove(digest string) error {
	p, err := b.Path(digest)
	if err != nil {
		return err
	}
	if err := os.Remove(p); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// List returns the digests of all blobs, sorted.
func (b *Blobs) List() ([]string, error) {
	es, err := os.ReadDir(b.dir)
	if err != nil {
		return nil, err
	}
	var ds []string
	for _, e := range es {
		if d := "sha256:" + e.Name(); ValidDigest(d) && e.Type().IsRegular() {
			ds = append(ds, d)
		}
	}
	return ds, nil
}

// Missing returns the files of an image that are not in the store.
func (b *Blobs) Missing(i api.Image) []api.ImageFile {
	var ms []api.ImageFile
	for _, f := range Files(i) {
		if !b.Has(f.Digest) {
			ms = append(ms, f)
		}
	}
	return ms
}

// Sweep removes every blob for which the function keep returns false.
func (b *Blobs) Sweep(keep func(digest string) bool) error {
	ds, err := b.List()
	if err != nil {
		return err
	}
	for _, d := range ds {
		if !keep(d) {
			if err := b.Remove(d); err != nil {
				return err
			}
		}
	}
	return nil
}
