// Package blob stores the control plane's large, immutable files: those of boot images, and
// audit archives. They are kept in the state directory, or in an S3 bucket that replicas
// share. The files have the same relative paths in either place.
package blob

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"time"
)

// A Store holds blobs by digest, which is "sha256:" and 64 hex digits. It is safe for
// concurrent use. Errors for a missing blob wrap fs.ErrNotExist.
type Store interface {
	// Put durably stores the content of r. If the content does not have the given digest and size,
	// Put returns an api.CodeInvalid problem and stores nothing. A store in a local directory
	// returns a *diskspace.ReserveError if there is too little disk space.
	Put(ctx context.Context, digest string, size int64, r io.Reader) error
	// Open opens a blob. ctx must last until the blob is closed.
	Open(ctx context.Context, digest string) (io.ReadSeekCloser, error)
	Stat(ctx context.Context, digest string) (Info, error)
	// List returns all blobs, sorted by digest.
	List(ctx context.Context) ([]Info, error)
	// Remove deletes a blob. A missing blob is not an error.
	Remove(ctx context.Context, digest string) error
	// String returns the store's location.
	String() string
}

// Info describes a blob.
type Info struct {
	Digest string
	Size   int64 // in bytes
	Stored time.Time
}

var (
	// ErrUnavailable is wrapped by every failure of the S3 server, except for a missing blob.
	ErrUnavailable = errors.New("the S3 storage failed")
	// ErrRefused is wrapped, in addition to ErrUnavailable, if the bucket is missing or the
	// credentials are refused.
	ErrRefused = errors.New("check the bucket's name, AWS_ENDPOINT_URL, AWS_REGION and the credentials")
)

// The names of the stores, which are their subdirectories.
const (
	Images = "blobs"
	Audit  = "audit"
)

// Names lists all stores.
var Names = []string{Images, Audit}

// Storage holds the blob stores of a control plane.
type Storage struct {
	Images Store // also holds packages; blobs that nothing refers to are garbage collected
	Audit  Store // never garbage collected; backups include all of it
	Shared bool  // every replica sees the same blobs

	dir string
}

// Open returns the storage in the bucket that location names, as s3://BUCKET[/PREFIX]. If location is
// empty, the storage is in the state directory dir. Open does no I/O on the storage.
func Open(dir, location string) (*Storage, error) {
	if location == "" {
		return openLocal(dir), nil
	}
	b, err := openBucket(location)
	if err != nil {
		return nil, err
	}
	return &Storage{Images: b.sub(Images), Audit: b.sub(Audit), Shared: true, dir: dir}, nil
}

func openLocal(dir string) *Storage {
	return &Storage{Images: directory(filepath.Join(dir, Images)), Audit: directory(filepath.Join(dir, Audit)), dir: dir}
}

// Store returns the store with the given name, or nil if the name is not in Names.
func (s *Storage) Store(name string) Store {
	return map[string]Store{Images: s.Images, Audit: s.Audit}[name]
}

// Prepare readies the storage for the process that has locked the state directory. It
// deletes the remains of interrupted uploads from the directory. If the storage is a bucket, it also
// copies the blobs that only the directory has to the bucket, and returns their number.
func (s *Storage) Prepare(ctx context.Context) (copied int, err error) {
	for _, name := range Names {
		local := directory(filepath.Join(s.dir, name))
		if err := local.removePartialFiles(); err != nil {
			return copied, err
		}
		if s.Shared {
			n, err := copyMissing(ctx, local, s.Store(name))
			copied += n
			if err != nil {
				return copied, err
			}
		}
	}
	return copied, nil
}

func copyMissing(ctx context.Context, from, to Store) (copied int, err error) {
	wanted, err := from.List(ctx)
	if err != nil {
		return 0, err
	}
	// List the destination instead of calling Stat for each blob, because Stat cannot tell a missing
	// bucket from a missing blob.
	stored, err := Digests(ctx, to)
	if err != nil {
		return 0, err
	}
	for _, b := range wanted {
		if stored[b.Digest] {
			continue
		}
		r, err := from.Open(ctx, b.Digest)
		if err != nil {
			return copied, err
		}
		if err := errors.Join(to.Put(ctx, b.Digest, b.Size, r), r.Close()); err != nil {
			return copied, fmt.Errorf("cannot copy blob %s from %s to %s: %w", b.Digest, from, to, err)
		}
		copied++
	}
	return copied, nil
}

// Digests returns the set of a store's digests.
func Digests(ctx context.Context, s Store) (map[string]bool, error) {
	all, err := s.List(ctx)
	set := make(map[string]bool, len(all))
	for _, b := range all {
		set[b.Digest] = true
	}
	return set, err
}

// Exists reports whether a store has a blob.
func Exists(ctx context.Context, s Store, digest string) (bool, error) {
	_, err := s.Stat(ctx, digest)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}
