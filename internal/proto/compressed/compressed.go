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

// Format returns the name of a stream's compression format, given the stream's first bytes. It returns ""
// if it does not recognize the format.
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
	// The longest magic number has 6 bytes. If the stream is shorter, Peek returns all that there is.
	head, _ := r.Peek(6)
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
