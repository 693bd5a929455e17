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
	formats := map[string]string{
		"\xfd7zXZ\x00":     "xz",
		"\x1f\x8b\x08":     "gzip",
		"\x28\xb5\x2f\xfd": "zstd",
		"\x50\x2a\x4d\x18": "zstd", // a skippable frame, with which the output of pzstd begins
		"BZh":              "bzip2",
	}
	for magic, name := range formats {
		if bytes.HasPrefix(head, []byte(magic)) {
			return name
		}
	}
	return ""
}

// NewReader returns the decompressed content of r.
func NewReader(r *bufio.Reader) (io.ReadCloser, error) {
	head, _ := r.Peek(6) // the longest magic number; a shorter stream needs no special handling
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
