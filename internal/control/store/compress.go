package store

import (
	"encoding/json"
	"sync"

	"github.com/klauspost/compress/zstd"
)

// compressor and decompressor return shared instances. Their options are valid, so neither constructor
// fails. The small window bounds the memory that the encoder keeps.
var (
	compressor = sync.OnceValue(func() *zstd.Encoder {
		e, _ := zstd.NewWriter(nil,
			zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(2), zstd.WithWindowSize(512<<10))
		return e
	})
	decompressor = sync.OnceValue(func() *zstd.Decoder {
		d, _ := zstd.NewReader(nil)
		return d
	})
)

func compress(text []byte) []byte { return compressor().EncodeAll(text, nil) }

func decompress(b []byte) ([]byte, error) { return decompressor().DecodeAll(b, nil) }

// EncodeCompressed encodes v as JSON, compressed with Zstandard.
func EncodeCompressed(v any) ([]byte, error) {
	text, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	return compress(text), nil
}

// DecodeCompressed is the inverse of EncodeCompressed.
func DecodeCompressed(b []byte, v any) error {
	text, err := decompress(b)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, v)
}
