package image

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/internal/sys/atomicfile"
)

// An image directory is the portable form of an image: manifest.json and a blob store
// in blobs/. Build creates one, and `muster image add` reads one.
const (
	manifestName = "manifest.json"
	BlobsName    = "blobs" // the directory of the blob store
)

// IsDir reports whether dir has the manifest of an image.
func IsDir(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, manifestName))
	return err == nil
}

// ReadDir opens an image directory. It verifies the manifest and checks that every blob
// exists with the right size. Blob digests are verified when the blobs are copied to
// another store.
func ReadDir(dir string) (api.Image, *Blobs, error) {
	var i api.Image
	raw, err := os.ReadFile(filepath.Join(dir, manifestName))
	if err != nil {
		return i, nil, fmt.Errorf("%s is not an image directory: %w", dir, err)
	}
	if err := strictjson.Unmarshal(raw, &i); err != nil {
		return i, nil, fmt.Errorf("%s: %w", filepath.Join(dir, manifestName), err)
	}
	if err := Verify(i); err != nil {
		return i, nil, fmt.Errorf("%s: %w", filepath.Join(dir, manifestName), err)
	}
	i.Digest = Digest(i)
	b := &Blobs{filepath.Join(dir, BlobsName)}
	for _, f := range Files(i) {
		p, err := b.Path(f.Digest)
		if err != nil {
			return i, nil, err
		}
		st, err := os.Stat(p)
		if err != nil {
			return i, nil, fmt.Errorf("the image's %s is missing: %w", f.Role, err)
		}
		if st.Size() != f.Size {
			return i, nil, fmt.Errorf("the image's %s in %s has %d bytes, but the manifest specifies %d", f.Role, p, st.Size(), f.Size)
		}
	}
	return i, b, nil
}

// WriteDir writes the manifest of an image directory that already holds the blobs. The
// manifest is written last, so a directory that has one is complete.
func WriteDir(dir string, i api.Image) (api.Image, error) {
	if err := Verify(i); err != nil {
		return i, err
	}
	i.Digest = Digest(i)
	raw, err := json.MarshalIndent(i, "", "  ")
	if err != nil {
		return i, err
	}
	f, err := os.CreateTemp(dir, tempPrefix)
	if err != nil {
		return i, err
	}
	defer os.Remove(f.Name()) // no-op after a successful rename
	if _, err := f.Write(append(raw, '\n')); err != nil {
		f.Close()
		return i, err
	}
	if err := f.Chmod(0o644); err != nil {
		f.Close()
		return i, err
	}
	if err := f.Sync(); err != nil {
		f.Close()
		return i, err
	}
	if err := f.Close(); err != nil {
		return i, err
	}
	if err := os.Rename(f.Name(), filepath.Join(dir, manifestName)); err != nil {
		return i, err
	}
	return i, atomicfile.SyncDir(dir)
}
