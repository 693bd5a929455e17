package machines_test

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/blob/blobtest"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/image"
	"muster.internal/internal/testbed"
)

// pausedRemoval is a store that calls before ahead of each removal.
type pausedRemoval struct {
	blob.Store
	before func()
}

func (p pausedRemoval) Remove(ctx context.Context, digest string) error {
	p.before()
	return p.Store.Remove(ctx, digest)
}

// imageOf uploads content, and returns a manifest whose kernel and initrd are that blob.
func imageOf(t *testing.T, c *control.Control, name, content string) (i api.Image, digest string) {
	t.Helper()
	digest, size := image.DigestOf([]byte(content)), int64(len(content))
	if err := c.As(control.Local).PutBlob(t.Context(), digest, size, strings.NewReader(content)); err != nil {
		t.Fatal(err)
	}
	files := []api.ImageFile{{Role: "kernel", Digest: digest, Size: size}, {Role: "initrd", Digest: digest, Size: size}}
	return api.Image{Name: name, Kind: api.LinuxImage, Variants: []api.ImageVariant{{Arch: "amd64", Files: files}}}, digest
}

// openBlobReplicas opens two replicas with their own directories. It returns the second one's log.
func openBlobReplicas(t *testing.T, blobs string, now *time.Time) (a, b *control.Control, log *bytes.Buffer) {
	url, log := NewPostgresURL(t), new(bytes.Buffer)
	open := func(dir string, log io.Writer) *control.Control {
		c, err := control.Open(t.Context(), control.Config{Dir: dir, Store: url, Blobs: blobs, Now: func() time.Time { return *now }, Log: slog.New(slog.NewTextHandler(log, nil))})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		return c
	}
	first, second := t.TempDir(), t.TempDir()
	a = open(first, io.Discard)
	if err := os.CopyFS(second, os.DirFS(first)); err != nil {
		t.Fatal(err)
	}
	return a, open(second, log), log
}

func TestReplicasShareBucket(t *testing.T) {
	location, stop := blobtest.InMemory(t)
	ctx, now := t.Context(), time.Now()
	a, b, log := openBlobReplicas(t, location, &now)
	if strings.Contains(log.String(), "--blobs") {
		t.Errorf("a warning despite shared storage: %s", log)
	}
	used, usedDigest := imageOf(t, a, "used", "kernel")
	if _, err := b.As(control.Local).AddImage(ctx, used, false); err != nil {
		t.Fatal(err)
	}
	late, lateDigest := imageOf(t, a, "late", "unreferenced")
	archive := image.DigestOf([]byte("archive"))
	if err := a.Core.Blobs.Audit.Put(ctx, archive, 7, strings.NewReader("archive")); err != nil {
		t.Fatal(err)
	}

	// b is asked to add an image just when a has decided to delete its blob.
	now = now.Add(48 * time.Hour)
	a.Core.Blobs.Images = pausedRemoval{a.Core.Blobs.Images, func() {
		if _, err := b.As(control.Local).AddImage(ctx, late, false); !api.IsCode(err, api.CodeUnavailable) {
			t.Errorf("adding an image whose blob is being deleted: %v", err)
		}
	}}
	if err := a.As(control.Local).RemoveImage(ctx, "other"); err != nil {
		t.Fatal(err)
	}
	for digest, want := range map[string]bool{usedDigest: true, lateDigest: false} {
		if exists, err := b.As(control.Local).HasBlob(ctx, digest); exists != want || err != nil {
			t.Errorf("blob %s: exists = %v, %v", digest, exists, err)
		}
	}
	if _, err := b.Core.Blobs.Audit.Stat(ctx, archive); err != nil {
		t.Errorf("the audit archive was collected: %v", err)
	}
	imageOf(t, b, "late", "unreferenced") // the deletion's lease was released

	stop()
	if _, err := b.As(control.Local).Blob(ctx, usedDigest); !api.IsCode(err, api.CodeUnavailable) {
		t.Errorf("reading a blob while S3 is down: %v", err)
	}
	if strings.Contains(log.String(), blobtest.SecretKey) {
		t.Errorf("the log has the secret key: %s", log)
	}
}

func TestNotReadyWithoutBucket(t *testing.T) {
	location, stop := blobtest.InMemory(t)
	p := NewServer(t, "")
	cfg := p.Stopped()
	cfg.Blobs, cfg.Listen = location, "127.0.0.1:0"
	c, err := control.Open(t.Context(), cfg)
	p.OK(err)
	defer c.Close()
	p.OK(c.Start())
	anonymous, err := client.New(c.URL(), "", client.Trust{CA: c.CA()})
	p.OK(err)
	defer anonymous.Close()
	p.OK(anonymous.Ready(t.Context()))

	stop()
	testbed.WaitFor(t, "/readyz to fail", func() bool {
		err = anonymous.Ready(t.Context()) // a success is reused for a second
		return err != nil
	})
	if !api.IsCode(err, api.CodeUnavailable) || !strings.Contains(err.Error(), "the image storage") {
		t.Errorf("/readyz while S3 is down: %v", err)
	}
	MustCall(p, anonymous.Version)
}

func TestReplicasWithoutBucketNameTheRemedy(t *testing.T) {
	t.Parallel()
	now := time.Now()
	a, b, log := openBlobReplicas(t, "", &now)
	if !strings.Contains(log.String(), "--blobs s3://") {
		t.Errorf("no warning at start-up: %s", log)
	}
	i, digest := imageOf(t, a, "debian", "kernel")
	if _, err := a.As(control.Local).AddImage(t.Context(), i, false); err != nil {
		t.Fatal(err)
	}
	_, readErr := b.As(control.Local).Blob(t.Context(), digest)
	_, addErr := b.As(control.Local).AddImage(t.Context(), i, false)
	for _, err := range []error{readErr, addErr} {
		if err == nil || !strings.Contains(err.Error(), "image debian") || !strings.Contains(err.Error(), "--blobs s3://") {
			t.Errorf("got %v, want the image's name and the remedy", err)
		}
	}
	if names, err := b.Images.IncompleteImages(t.Context()); len(names) != 1 || names[0] != "debian" || err != nil {
		t.Errorf("incomplete images: %v, %v", names, err)
	}
}
