package hosttest

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"io"
	"strings"
	"testing"
)

// MakeTar builds a tar file. An entry "NAME=CONTENT" is a regular file, "NAME->TARGET" a symbolic link,
// "NAME=>TARGET" a hard link, and "NAME|" a named pipe.
func MakeTar(t *testing.T, entries ...string) string {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, e := range entries {
		name, content, _ := strings.Cut(e, "=")
		h := &tar.Header{Name: name, Mode: 0o4777, Size: int64(len(content)), Uid: 99}
		for mark, flag := range map[string]byte{"->": tar.TypeSymlink, "=>": tar.TypeLink, "|": tar.TypeFifo} {
			if name, target, found := strings.Cut(e, mark); found {
				h, content = &tar.Header{Name: name, Linkname: target, Typeflag: flag}, ""
			}
		}
		if err := w.WriteHeader(h); err != nil {
			t.Fatal(err)
		}
		io.WriteString(w, content)
	}
	w.Close()
	return b.String()
}

// MakeZip builds a zip file that holds one executable file.
func MakeZip(name, content string) string {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	h := &zip.FileHeader{Name: name, Method: zip.Deflate}
	h.SetMode(0o755)
	f, _ := w.CreateHeader(h)
	io.WriteString(f, content)
	w.Close()
	return b.String()
}
