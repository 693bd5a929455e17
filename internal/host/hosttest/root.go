package hosttest

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	"muster.internal/internal/sys/atomicfile"
)

// PackRoot builds a root file system archive in the format of an image, and returns it with its SHA-256.
// For a regular file, the header's Linkname field must hold the file's content; FileEntry builds such headers.
func PackRoot(t *testing.T, entries ...tar.Header) (content []byte, sum string) {
	t.Helper()
	var b bytes.Buffer
	z, err := zstd.NewWriter(&b)
	if err != nil {
		t.Fatal(err)
	}
	w := tar.NewWriter(z)
	for _, h := range entries {
		body := ""
		if h.Typeflag == tar.TypeReg {
			h.Linkname, body = "", h.Linkname
		}
		h.Size = int64(len(body))
		h.ModTime = time.Unix(1700000000, 0)
		h.Format = tar.FormatPAX
		if err := w.WriteHeader(&h); err != nil {
			t.Fatal(err)
		}
		if _, err := w.Write([]byte(body)); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	if err := z.Close(); err != nil {
		t.Fatal(err)
	}
	digest := sha256.Sum256(b.Bytes())
	return b.Bytes(), hex.EncodeToString(digest[:])
}

// DirEntry returns a directory for PackRoot.
func DirEntry(name string) tar.Header {
	return tar.Header{Typeflag: tar.TypeDir, Name: name, Mode: 0o755, Uid: os.Getuid(), Gid: os.Getgid()}
}

// FileEntry returns a regular file for PackRoot.
func FileEntry(name, body string, mode int64) tar.Header {
	return tar.Header{Typeflag: tar.TypeReg, Name: name, Linkname: body, Mode: mode, Uid: os.Getuid(), Gid: os.Getgid()}
}

// LinkEntry returns a hard or symbolic link for PackRoot.
func LinkEntry(kind byte, name, to string) tar.Header {
	return tar.Header{Typeflag: kind, Name: name, Linkname: to, Mode: 0o777, Uid: os.Getuid(), Gid: os.Getgid()}
}

// PutText writes a file below dir.
func PutText(t *testing.T, dir, name, text string) {
	t.Helper()
	if err := atomicfile.Ensure(filepath.Join(dir, name), text, 0o644); err != nil {
		t.Fatal(err)
	}
}

// WantText checks the content of a file below dir.
func WantText(t *testing.T, dir, name, want string) {
	t.Helper()
	if got, err := os.ReadFile(filepath.Join(dir, name)); string(got) != want {
		t.Errorf("%s = %q, %v; want %q", name, got, err, want)
	}
}

// ServeRoot serves the root file system of an image that has these entries in addition to /etc
// and /var/lib, until the test ends. It returns the archive's URL and hash.
func ServeRoot(t *testing.T, entries ...tar.Header) (url, sum string) {
	t.Helper()
	content, sum := PackRoot(t, append([]tar.Header{DirEntry("etc"), DirEntry("var"), DirEntry("var/lib")}, entries...)...)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Write(content) }))
	t.Cleanup(s.Close)
	return s.URL, sum
}
