package blob

import (
	"crypto/sha256"
	"fmt"
	"hash"
	"io"

	"muster.internal/api"
)

// A Verifier reads content that must have a given digest and size. It withholds the last
// bytes unless both match, so to a receiver that knows the size, wrong content looks truncated.
type Verifier struct {
	r      io.Reader
	digest string
	size   int64
	read   int64
	sum    hash.Hash
	err    error
}

// NewVerifier returns a Verifier of r. A mismatch is an api.CodeInvalid problem.
func NewVerifier(r io.Reader, digest string, size int64) *Verifier {
	return &Verifier{r: r, digest: digest, size: size, sum: sha256.New()}
}

func (v *Verifier) Read(b []byte) (int, error) {
	if v.err != nil {
		return 0, v.err
	}
	var n int
	if left := v.size - v.read; left > 0 {
		n, v.err = v.r.Read(b[:min(int64(len(b)), left)])
		v.sum.Write(b[:n])
		v.read += int64(n)
	}
	switch {
	case v.err != nil && v.err != io.EOF:
		v.err = fmt.Errorf("reading blob %s: %w", v.digest, v.err)
	case v.read >= v.size:
		v.err = v.checkEnd()
	case v.err == io.EOF:
		v.err = api.Invalid("size", "blob %s: got %d, expected %d bytes", v.digest, v.read, v.size)
	}
	if err := v.Err(); err != nil {
		return 0, err
	}
	return n, v.err
}

// checkEnd returns io.EOF if the content ends here and has the right digest.
func (v *Verifier) checkEnd() error {
	if n, _ := io.ReadFull(v.r, make([]byte, 1)); n > 0 {
		return api.Invalid("size", "blob %s: got more, expected %d bytes", v.digest, v.size)
	}
	if got := fmt.Sprintf("sha256:%x", v.sum.Sum(nil)); got != v.digest {
		return api.Invalid("digest", "the content has digest %s, want %s", got, v.digest)
	}
	return io.EOF
}

// Err returns the mismatch or read error that ended the content, if any.
func (v *Verifier) Err() error {
	if v.err == io.EOF {
		return nil
	}
	return v.err
}
