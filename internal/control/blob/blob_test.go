package blob_test

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/iotest"

	"muster.internal/api"
	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/blob/blobtest"
	"muster.internal/internal/image"
	"muster.internal/internal/testbed"
)

func open(t *testing.T, dir, location string) *blob.Storage {
	t.Helper()
	s, err := blob.Open(dir, location)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func put(t *testing.T, s blob.Store, content []byte) string {
	t.Helper()
	digest := image.DigestOf(content)
	if err := s.Put(t.Context(), digest, int64(len(content)), bytes.NewReader(content)); err != nil {
		t.Fatal(err)
	}
	return digest
}

func TestDirectory(t *testing.T) { testStorage(t, open(t, t.TempDir(), "")) }

func TestBucket(t *testing.T) {
	location, stop := blobtest.InMemory(t)
	testBucket(t, location, stop)
}

func TestSeaweedFS(t *testing.T) {
	testbed.Part(t, "services")
	location, stop := blobtest.SeaweedFS(t)
	t.Run("wrong credentials", func(t *testing.T) {
		t.Setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
		if _, err := open(t, t.TempDir(), location).Prepare(t.Context()); !errors.Is(err, blob.ErrRefused) || strings.Contains(err.Error(), "mistyped") {
			t.Errorf("got %v, want ErrRefused without the secret", err)
		}
	})
	testBucket(t, location, stop)
}

func testBucket(t *testing.T, location string, stop func()) {
	ctx, dir := t.Context(), t.TempDir()
	s := open(t, dir, location)
	testStorage(t, s)

	local := open(t, dir, "")
	kernel, archive := put(t, local.Images, []byte("kernel")), put(t, local.Audit, []byte("archive"))
	for _, want := range []int{2, 0} {
		if copied, err := s.Prepare(ctx); copied != want || err != nil {
			t.Fatalf("copied %d blobs from the directory, want %d: %v", copied, want, err)
		}
	}
	for store, digest := range map[blob.Store]string{s.Images: kernel, s.Audit: archive} {
		if _, err := store.Stat(ctx, digest); err != nil {
			t.Error(err)
		}
	}
	if _, err := open(t, t.TempDir(), "s3://mistyped").Prepare(ctx); !errors.Is(err, blob.ErrRefused) {
		t.Errorf("a missing bucket: %v", err)
	}
	stop()
	if _, err := s.Images.Open(ctx, kernel); !errors.Is(err, blob.ErrUnavailable) || errors.Is(err, blob.ErrRefused) || errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a stopped server: %v", err)
	}
}

func testStorage(t *testing.T, s *blob.Storage) {
	ctx := t.Context()
	for _, size := range []int64{1000, 17 << 20} { // one request, and a multipart upload
		content := make([]byte, size)
		rand.NewChaCha8([32]byte{}).Read(content)
		digest := image.DigestOf(content)
		damaged := bytes.Clone(content)
		damaged[size/2]++
		for name, wrong := range map[string][]byte{"damaged": damaged, "short": content[:size-1], "long": append(bytes.Clone(content), 0)} {
			if err := s.Images.Put(ctx, digest, size, bytes.NewReader(wrong)); !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("%s content of %d bytes: %v", name, size, err)
			}
		}
		cutOff := io.MultiReader(bytes.NewReader(content[:size-1]), iotest.ErrReader(io.ErrUnexpectedEOF))
		if err := s.Images.Put(ctx, digest, size, cutOff); !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Errorf("an interrupted upload of %d bytes: %v", size, err)
		}
		if _, err := s.Images.Open(ctx, digest); !errors.Is(err, fs.ErrNotExist) {
			t.Fatalf("after failed uploads of %d bytes: %v", size, err)
		}

		put(t, s.Images, content)
		if all, err := s.Images.List(ctx); err != nil || len(all) != 1 || all[0].Digest != digest || all[0].Size != size || all[0].Stored.IsZero() {
			t.Errorf("images: %v, %v", all, err)
		}
		if all, err := s.Audit.List(ctx); err != nil || len(all) != 0 {
			t.Errorf("audit archives: %v, %v", all, err)
		}
		r, err := s.Images.Open(ctx, digest)
		if err != nil {
			t.Fatal(err)
		}
		for _, offset := range []int64{size - 100, 0} {
			end, endErr := r.Seek(0, io.SeekEnd)
			_, seekErr := r.Seek(offset, io.SeekStart)
			got, err := io.ReadAll(r)
			if err := errors.Join(endErr, seekErr, err); err != nil || end != size || !bytes.Equal(got, content[offset:]) {
				t.Errorf("read %d of %d bytes from offset %d: %v", len(got), end, offset, err)
			}
		}
		if err := errors.Join(r.Close(), s.Images.Remove(ctx, digest), s.Images.Remove(ctx, digest)); err != nil {
			t.Fatal(err)
		}
		if exists, err := blob.Exists(ctx, s.Images, digest); exists || err != nil {
			t.Errorf("after removal: exists = %v, %v", exists, err)
		}
	}
	if _, err := s.Images.Open(ctx, "sha256:../master.key"); !api.IsCode(err, api.CodeInvalid) {
		t.Errorf("a path as digest: %v", err)
	}
}

func TestOpenRefusesSecretsInURLs(t *testing.T) {
	t.Setenv("AWS_ENDPOINT_URL_S3", "https://key:hunter2@s3.example.net")
	for _, location := range []string{"s3://key:hunter2@bucket", "s3://bucket?secret=hunter2", "s3://key:hunter2/x@bucket", "/srv/hunter2", "s3://bucket"} {
		if _, err := blob.Open(t.TempDir(), location); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: %v", location, err)
		}
	}
}
