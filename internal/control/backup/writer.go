package backup

import (
	"archive/tar"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"time"

	"filippo.io/age"
	"github.com/klauspost/compress/zstd"

	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
)

// A Writer writes an archive, which is valid only after Close. After an error, do not call Close.
type Writer struct {
	tar        *tar.Writer
	compressed *zstd.Encoder
	encrypted  io.WriteCloser
	created    time.Time
	chunks     int
}

// NewWriter starts an archive that each of the recipients can decrypt.
func NewWriter(out io.Writer, m Manifest, recipients []age.Recipient) (w *Writer, err error) {
	w = &Writer{created: m.CreatedAt}
	if w.encrypted, err = age.Encrypt(out, recipients...); err != nil {
		return nil, err
	}
	w.compressed, err = zstd.NewWriter(w.encrypted, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(windowBytes))
	if err != nil {
		return nil, err
	}
	w.tar = tar.NewWriter(w.compressed)
	m.Format = format
	text, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return nil, err
	}
	return w, w.addBytes(manifestName, text)
}

// AddFile adds a file from musterd's state directory to the archive.
func (w *Writer) AddFile(name string, content []byte) error {
	return w.addBytes(filesDir+"/"+name, content)
}

// AddChunk adds rows of the database.
func (w *Writer) AddChunk(c db.Chunk) error {
	text, err := encodeChunk(c)
	if err != nil {
		return err
	}
	w.chunks++
	return w.addBytes(fmt.Sprintf("%s/%s/%06d.json", databaseDir, c.Table, w.chunks), text)
}

// AddBlob adds a blob of the named store, and verifies its digest.
func (w *Writer) AddBlob(ctx context.Context, store string, b blob.Info, content io.Reader) error {
	name := store + "/" + strings.TrimPrefix(b.Digest, "sha256:")
	return w.add(name, b.Size, blob.NewVerifier(contextReader{ctx, content}, b.Digest, b.Size))
}

func (w *Writer) addBytes(name string, content []byte) error {
	if len(content) > maxEntryBytes {
		return fmt.Errorf("%s has %d bytes, which is more than can be restored", name, len(content))
	}
	return w.add(name, int64(len(content)), bytes.NewReader(content))
}

func (w *Writer) add(name string, size int64, content io.Reader) error {
	if err := w.tar.WriteHeader(&tar.Header{Name: name, Size: size, Mode: 0o600, ModTime: w.created}); err != nil {
		return err
	}
	_, err := io.Copy(w.tar, content)
	return err
}

// Close completes the archive.
func (w *Writer) Close() error {
	for _, layer := range []io.Closer{w.tar, w.compressed, w.encrypted} {
		if err := layer.Close(); err != nil {
			return err
		}
	}
	return nil
}
