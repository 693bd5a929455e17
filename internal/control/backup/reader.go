package backup

import (
	"archive/tar"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"
	"strings"

	"filippo.io/age"
	"github.com/klauspost/compress/zstd"

	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
)

var (
	// ErrWrongKey is returned for an archive that was encrypted for someone else.
	ErrWrongKey = errors.New("the identity or passphrase does not decrypt the archive; use one that was given to musterd backup")
	// ErrDamaged is wrapped by the errors for an archive that cannot be read to its end.
	ErrDamaged = errors.New("the archive is damaged, truncated or not a backup of muster")
)

// damaged wraps an error from reading an archive in ErrDamaged, unless the read was only canceled.
func damaged(cause error) error {
	if errors.Is(cause, context.Canceled) {
		return cause
	}
	return fmt.Errorf("%w (%.200v); use another copy", ErrDamaged, cause)
}

// An Archive is an open backup file whose header has been decrypted. It can be read several times.
type Archive struct {
	file io.ReaderAt
	size int64
	// key is the symmetric key from the archive's age header. It is kept so that each Read need not
	// decrypt the header again, which is slow with a passphrase.
	key age.Identity
}

// Open decrypts the header of an archive.
func Open(file io.ReaderAt, size int64, identities []age.Identity) (*Archive, error) {
	const maxHeaderBytes = 1 << 20
	header, err := age.ExtractHeader(io.NewSectionReader(file, 0, min(size, maxHeaderBytes)))
	if err != nil {
		return nil, damaged(errors.New("it has no valid age header"))
	}
	key, err := age.DecryptHeader(header, identities...)
	if errors.As(err, new(*age.NoIdentityMatchError)) {
		return nil, ErrWrongKey
	} else if err != nil {
		return nil, damaged(err)
	}
	return &Archive{file, size, age.NewInjectedFileKeyIdentity(key)}, nil
}

// A Visitor receives the contents of an archive. Any of its functions may be nil.
type Visitor struct {
	Manifest func(Manifest) error // called first
	File     func(name string, content []byte) error
	Chunk    func(db.Chunk) error
	Blob     func(store string, b blob.Info, content io.Reader) error
}

// Read passes the contents to v. It returns nil only if the whole archive is intact.
func (a *Archive) Read(ctx context.Context, v Visitor) error {
	decrypted, err := age.Decrypt(contextReader{ctx, io.NewSectionReader(a.file, 0, a.size)}, a.key)
	if err != nil {
		return damaged(err)
	}
	plain, err := zstd.NewReader(decrypted, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(2*windowBytes))
	if err != nil {
		return err
	}
	defer plain.Close()
	entries := tar.NewReader(plain)
	if err := readManifest(entries, v); err != nil {
		return err
	}
	for {
		h, err := entries.Next()
		if err == io.EOF {
			break
		} else if err != nil {
			return damaged(err)
		}
		if err := readEntry(h, entries, v); err != nil {
			return err
		}
	}
	// Read whatever follows the tar file, because age detects truncation only at the end of its input.
	for _, rest := range []io.Reader{plain, decrypted} {
		if _, err := io.Copy(io.Discard, rest); err != nil {
			return damaged(err)
		}
	}
	return nil
}

func readManifest(entries *tar.Reader, v Visitor) error {
	h, err := entries.Next()
	if err != nil {
		return damaged(err)
	}
	var m Manifest
	invalid := damaged(errors.New("it has no valid manifest"))
	if h.Name != manifestName {
		return invalid
	}
	if err := json.NewDecoder(io.LimitReader(entries, maxEntryBytes)).Decode(&m); err != nil {
		return invalid
	}
	if m.Format == 0 {
		return invalid
	}
	if m.Format != format {
		return fmt.Errorf("musterd %.64s wrote the archive in format %d, but this musterd reads format %d; use a newer musterd", m.Version, m.Format, format)
	}
	if v.Manifest == nil {
		return nil
	}
	return v.Manifest(m)
}

func readEntry(h *tar.Header, content io.Reader, v Visitor) error {
	dir, name, _ := strings.Cut(h.Name, "/")
	if slices.Contains(blob.Names, dir) {
		return readBlob(dir, blob.Info{Digest: "sha256:" + name, Size: h.Size}, content, v)
	}
	isKnownDir := dir == filesDir || dir == databaseDir
	if !isKnownDir || h.Size > maxEntryBytes {
		return damaged(fmt.Errorf("unexpected entry %q", h.Name))
	}
	text, err := io.ReadAll(content)
	if err != nil {
		return damaged(err)
	}
	if dir == filesDir {
		if v.File == nil {
			return nil
		}
		return v.File(name, text)
	}
	c, err := decodeChunk(path.Dir(name), text)
	if err != nil {
		return damaged(fmt.Errorf("%q: %w", h.Name, err))
	}
	if v.Chunk == nil {
		return nil
	}
	return v.Chunk(c)
}

// readBlob passes a blob to v, and verifies all of its content even if v reads only a part.
func readBlob(store string, b blob.Info, content io.Reader, v Visitor) error {
	verified := blob.NewVerifier(content, b.Digest, b.Size)
	if v.Blob != nil {
		// If the visitor failed because the content is damaged, the copy below reports that instead.
		if err := v.Blob(store, b, verified); err != nil && verified.Err() == nil {
			return err
		}
	}
	if _, err := io.Copy(io.Discard, verified); err != nil {
		return damaged(err)
	}
	return nil
}

// A contextReader stops reading when its context ends.
type contextReader struct {
	ctx context.Context
	io.Reader
}

func (r contextReader) Read(b []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.Reader.Read(b)
}
