// Package compressed reads streams that are compressed with xz, gzip, zstd or bzip2.
package compressed

import (
	"bufio"
	"bytes"
	"compress/bzip2"
	"compress/gzip"
	"errors"
	"io"

	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz"
)

// Format returns the name of the compression of a stream that begins with head, or "".
func Format(head []byte) string {
	for name, magic := range map[string]string{"xz": "\xfd7zXZ\x00", "gzip": "\x1f\x8b\x08",
		"zstd": "\x28\xb5\x2f\xfd", "bzip2": "BZh"} {
		if bytes.HasPrefix(head, []byte(magic)) {
			return name
		}
	}
	if bytes.HasPrefix(head, []byte("\x50\x2a\x4d\x18")) { // pzstd begins with a frame to skip
		return "zstd"
	}
	return ""
}

// NewReader returns the decompressed content of r.
func NewReader(r *bufio.Reader) (io.ReadCloser, error) {
	head, _ := r.Peek(6) // a shorter stream has no format
	switch Format(head) {
	case "xz":
		x, err := xz.NewReader(r)
		return io.NopCloser(x), err
	case "gzip":
		return gzip.NewReader(r)
	case "bzip2":
		return io.NopCloser(bzip2.NewReader(r)), nil
	case "zstd":
		z, err := zstd.NewReader(r, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(128<<20))
		if err != nil {
			return nil, err
		}
		return z.IOReadCloser(), nil
	}
	return nil, errors.New("it is not compressed with xz, gzip, zstd or bzip2")
}
