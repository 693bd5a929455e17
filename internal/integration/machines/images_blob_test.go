package machines_test

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/image"
	"muster.internal/internal/sys/diskspace"
)

// A blob is deleted with the last image that references it, and not earlier.
func TestBlobIsDeletedWithLastImage(t *testing.T) {
	c, clock := OpenControl(t)
	s := c.As(Root)
	put := func(content string) api.ImageFile {
		d := image.DigestOf([]byte(content))
		if err := s.PutBlob(t.Context(), d, int64(len(content)), bytes.NewReader([]byte(content))); err != nil {
			t.Fatal(err)
		}
		return api.ImageFile{Digest: d, Size: int64(len(content))}
	}
	made := func(name string, kernel, initrd api.ImageFile) api.Image {
		kernel.Role, initrd.Role = "kernel", "initrd"
		return api.Image{Name: name, Kind: api.LinuxImage, Variants: []api.ImageVariant{{Arch: "amd64", Files: []api.ImageFile{kernel, initrd}}}}
	}
	add := func(i api.Image) {
		t.Helper()
		if _, err := s.AddImage(t.Context(), i, true); err != nil {
			t.Fatal(err)
		}
	}
	remove := func(name string) {
		t.Helper()
		if err := s.RemoveImage(t.Context(), name); err != nil {
			t.Fatal(err)
		}
	}
	wantBlobs := func(when string, want map[string]bool) {
		t.Helper()
		for content, want := range want { // avoid HasBlob, which would touch the blob
			if exists, err := c.Images.BlobExists(t.Context(), image.DigestOf([]byte(content))); exists != want || err != nil {
				t.Errorf("%s: blob %q exists = %v", when, content, !want)
			}
		}
	}
	kernel, old, newer, other := put("kernel"), put("old"), put("newer"), put("other")
	orphan := put("orphan")
	add(made("a", kernel, old))
	add(made("a", kernel, newer)) // supersedes the first, which a boot record may still reference
	add(made("b", kernel, other))
	add(made("young", kernel, put("young")))

	remove("young")
	wantBlobs("within a day", map[string]bool{"kernel": true, "old": true, "newer": true, "other": true, "young": false, "orphan": true})

	clock.Advance(25 * time.Hour)
	if ok, err := s.HasBlob(t.Context(), orphan.Digest); !ok || err != nil {
		t.Fatal(ok, err)
	}
	remove("b")
	wantBlobs("a day later", map[string]bool{"kernel": true, "old": true, "newer": true, "other": false, "young": false, "orphan": true})

	// After HasBlob returns true, the blob can be referenced for a day.
	clock.Advance(23 * time.Hour)
	remove("no such image")
	add(made("c", kernel, orphan))
	clock.Advance(25 * time.Hour)
	remove("a")
	wantBlobs("after removing two images", map[string]bool{"kernel": true, "old": false, "newer": false, "orphan": true})

	// An image whose blobs were collected needs them uploaded again.
	_, err := s.AddImage(t.Context(), made("b", kernel, other), false)
	if !api.IsCode(err, api.CodeConflict) {
		t.Errorf("adding an image with missing blobs: %v", err)
	}
	put("other")
	add(made("b", kernel, other))
	remove("b")
	remove("c")
	clock.Advance(25 * time.Hour)
	remove("no such image")
	if left, err := c.Core.Blobs.Images.List(t.Context()); err != nil || len(left) != 0 {
		t.Errorf("remaining blobs: %v %v", left, err)
	}
}

// An image added after collection has read the manifests keeps its blobs, because it
// touched them.
func TestCollectionKeepsTouchedBlobs(t *testing.T) {
	c, clock := OpenControl(t)
	content := []byte("kernel")
	d := image.DigestOf(content)
	if err := c.As(Root).PutBlob(t.Context(), d, int64(len(content)), iotest.OneByteReader(bytes.NewReader(content))); err != nil {
		t.Fatal(err)
	}
	clock.Advance(48 * time.Hour)
	i := api.Image{Variants: []api.ImageVariant{{Files: []api.ImageFile{{Digest: d}}}}}
	if missing, err := c.Images.MissingFiles(t.Context(), i); len(missing) != 0 || err != nil {
		t.Fatal(missing, err)
	}
	if err := c.Images.CollectBlobs(t.Context()); err != nil {
		t.Fatal(err)
	}
	if missing, err := c.Images.MissingFiles(t.Context(), i); len(missing) != 0 || err != nil {
		t.Errorf("a blob was collected before its manifest was stored: %v %v", missing, err)
	}
}

// A manifest is never stored without its files, also if a removal deletes them while it is being added.
func TestImageLosesItsFilesWhileItIsAdded(t *testing.T) {
	c, _ := OpenControl(t)
	s := c.As(Root)
	first, _ := imageOf(t, c, "first", "kernel")
	second, _ := imageOf(t, c, "second", "kernel")
	Must[api.Image](t)(s.AddImage(t.Context(), first, false))
	checks := len(image.Files(second))
	c.Core.Blobs.Images = afterStat{c.Core.Blobs.Images, func() {
		checks--
		if checks != 0 {
			return
		}
		if err := s.RemoveImage(t.Context(), "first"); err != nil {
			t.Error(err)
		}
	}}
	_, err := s.AddImage(t.Context(), second, false)
	WantErrorText(t, err, "upload it again")
}

// afterStat is a store that calls after once it has looked a blob up.
type afterStat struct {
	blob.Store
	after func()
}

func (a afterStat) Stat(ctx context.Context, digest string) (blob.Info, error) {
	defer a.after()
	return a.Store.Stat(ctx, digest)
}

// Nothing is collected if the manifests cannot be read.
func TestCollectionNeedsManifests(t *testing.T) {
	c, clock := OpenControl(t)
	file := filepath.Join(c.Core.Dir, "blobs", image.DigestOf([]byte("x"))[len("sha256:"):])
	if err := os.WriteFile(file, []byte("x"), 0o600); err != nil {
		t.Fatal(err)
	}
	clock.Advance(48 * time.Hour)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := c.Images.CollectBlobs(ctx); err == nil {
		t.Error("collection succeeded without the database")
	}
	if _, err := os.Stat(file); err != nil {
		t.Error(err)
	}
	if err := c.Images.CollectBlobs(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(file); !os.IsNotExist(err) {
		t.Errorf("an old unreferenced blob still exists: %v", err)
	}
}

func TestAbandonedUploadMakesRoomForAnother(t *testing.T) {
	c, clock := OpenControl(t)
	put := func(content string) error {
		return c.As(Root).PutBlob(t.Context(), image.DigestOf([]byte(content)), int64(len(content)), bytes.NewReader([]byte(content)))
	}
	if err := put("abandoned"); err != nil {
		t.Fatal(err)
	}
	abandoned := filepath.Join(c.Core.Dir, "blobs", image.DigestOf([]byte("abandoned"))[len("sha256:"):])
	t.Cleanup(diskspace.SimulateForTest(filepath.Dir(abandoned), func() diskspace.Usage {
		if _, err := os.Stat(abandoned); err == nil {
			return diskspace.Usage{Size: 48 << 20, Free: 8 << 20}
		}
		return diskspace.Usage{Size: 48 << 20, Free: 9 << 20}
	}))
	clock.Advance(25 * time.Hour)
	WantErrorText(t, put("kernel"), "in reserve")
	if err := put("kernel"); err != nil {
		t.Errorf("the retry: %v", err)
	}
}
