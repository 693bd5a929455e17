package cloud

import (
	"context"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/internal/image"
)

// IsURL reports whether the source of an import is to be downloaded.
func IsURL(source string) bool {
	return strings.HasPrefix(source, "http://") || strings.HasPrefix(source, "https://")
}

// describeSource returns a file name or URL for messages. It omits the parts of a URL that can hold credentials.
func describeSource(source string) string {
	if !IsURL(source) {
		return source
	}
	u, err := url.Parse(source)
	if err != nil {
		return "the URL"
	}
	return u.Scheme + "://" + u.Host + u.Path
}

func defaultName(source string) string {
	name := path.Base(filepath.ToSlash(describeSource(source)))
	for _, extension := range slices.Concat([]string{".xz", ".gz", ".zst", ".bz2", ".tar"}, image.DiskExtensions) {
		name = strings.TrimSuffix(name, extension)
	}
	return name
}

// parseChecksum returns the hash function that a checksum needs, and its hex digits. The prefix "sha256:"
// or "sha512:" is optional.
func parseChecksum(checksum string) (hash.Hash, string, error) {
	name, digits, hasPrefix := strings.Cut(strings.ToLower(checksum), ":")
	if !hasPrefix {
		digits = name
	}
	if sum, err := hex.DecodeString(digits); err == nil {
		switch {
		case len(sum) == sha256.Size && (!hasPrefix || name == "sha256"):
			return sha256.New(), digits, nil
		case len(sum) == sha512.Size && (!hasPrefix || name == "sha512"):
			return sha512.New(), digits, nil
		}
	}
	return nil, "", fmt.Errorf("the checksum %.140q is neither SHA-256 (64 hex digits) nor SHA-512 (128)", checksum)
}

// CheckChecksum returns an error if checksum is not valid as Source.Checksum.
func CheckChecksum(checksum string) error {
	_, _, err := parseChecksum(checksum)
	return err
}

// open returns the source file, downloaded if necessary, once its checksum has matched. release closes
// the file, and deletes it if it was downloaded.
func (s Source) open(ctx context.Context) (f *os.File, size int64, release func(), err error) {
	var h hash.Hash
	var want string
	if s.Checksum != "" {
		if h, want, err = parseChecksum(s.Checksum); err != nil {
			return nil, 0, nil, err
		}
	}
	switch {
	case IsURL(s.From) && h == nil:
		return nil, 0, nil, errors.New("a URL needs --checksum; the distribution publishes it next to the image, in a file such as SHA256SUMS")
	case IsURL(s.From):
		if f, err = os.CreateTemp("", "muster-download-"); err != nil {
			return nil, 0, nil, err
		}
		release = func() {
			f.Close()
			os.Remove(f.Name())
		}
		size, err = s.download(ctx, io.MultiWriter(f, h))
	default:
		if f, err = os.Open(s.From); err != nil {
			return nil, 0, nil, errors.Unwrap(err) // drop the path from the error, because the caller adds it
		}
		release = func() { f.Close() }
		size, err = s.measureFile(ctx, f, h)
	}
	if err != nil {
		release()
		return nil, 0, nil, err
	}
	if h != nil {
		if err := verifyHash(h, want); err != nil {
			release()
			return nil, 0, nil, err
		}
	}
	return f, size, release, nil
}

// measureFile returns the size of the local file f. Unless h is nil, it also writes the file's content to h.
func (s Source) measureFile(ctx context.Context, f *os.File, h hash.Hash) (int64, error) {
	size, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return 0, err
	}
	if h != nil {
		_, err = s.copyStep(ctx, "verifying", h, io.NewSectionReader(f, 0, size), size)
	}
	return size, err
}

// SHA256 returns the SHA-256 hash of the file at the URL s.From, in hex. If s.Checksum is such a hash, it is
// returned as it is. Otherwise the file is downloaded, and verified against s.Checksum if that is set.
// Without a checksum the server must be trusted, so the URL must then be https.
func (s Source) SHA256(ctx context.Context) (string, error) {
	sum, err := s.sha256(ctx)
	if err != nil {
		return "", fmt.Errorf("cannot compute the hash of %s: %w", describeSource(s.From), err)
	}
	return sum, nil
}

func (s Source) sha256(ctx context.Context) (string, error) {
	sum := sha256.New()
	if s.Checksum == "" {
		if !strings.HasPrefix(s.From, "https://") {
			return "", errors.New("anyone on the path can change an http download; use https, or give the publisher's --checksum")
		}
		_, err := s.download(ctx, sum)
		return hex.EncodeToString(sum.Sum(nil)), err
	}
	h, want, err := parseChecksum(s.Checksum)
	if err != nil {
		return "", err
	}
	if h.Size() == sha256.Size {
		return want, nil // the given checksum is already the answer
	}
	if _, err := s.download(ctx, io.MultiWriter(sum, h)); err != nil {
		return "", err
	}
	return hex.EncodeToString(sum.Sum(nil)), verifyHash(h, want)
}

func verifyHash(h hash.Hash, want string) error {
	if hex.EncodeToString(h.Sum(nil)) != want {
		return fmt.Errorf("its checksum is %x, not %s; the file is damaged, or the checksum is that of another file", h.Sum(nil), want)
	}
	return nil
}

func (s Source) download(ctx context.Context, to io.Writer) (int64, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.From, nil)
	if err != nil {
		return 0, withoutURL(err)
	}
	request.Header.Set("Accept-Encoding", "identity") // the checksum is that of the file as stored
	request.Close = true
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return 0, withoutURL(err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return 0, fmt.Errorf("the server answered %d %s; check the URL", response.StatusCode, http.StatusText(response.StatusCode))
	}
	n, err := s.copyStep(ctx, "downloading", to, response.Body, response.ContentLength)
	if err != nil {
		return n, fmt.Errorf("the download stopped after %d bytes: %w", n, err)
	}
	return n, nil
}

// withoutURL removes the URL, which can hold credentials, from an error of net/http.
func withoutURL(err error) error {
	if e, ok := errors.AsType[*url.Error](err); ok {
		return e.Err
	}
	return err
}
