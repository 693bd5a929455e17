package backup

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"filippo.io/age"
	"github.com/google/go-cmp/cmp"

	"muster.internal/internal/control/blob"
	"muster.internal/internal/control/db"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

var oddRows = db.Chunk{Table: "t", Columns: []string{"a", "b"}, Rows: [][]any{
	{nil, true}, {int64(math.MaxInt64), int64(math.MinInt64)}, {"", []byte{}}, {"<\x00\u2028", []byte{0, 255}}, {"not UTF-8: \xff", "12"}}}

// writeArchive writes oddRows and an incompressible blob.
func writeArchive(t *testing.T, out io.Writer, blobSize int64) age.Identity {
	content := func() io.Reader { return io.LimitReader(rand.NewChaCha8([32]byte{}), blobSize) }
	sum := sha256.New()
	_, err := io.Copy(sum, content())
	check(t, err)
	identity, err := age.GenerateX25519Identity()
	check(t, err)
	w, err := NewWriter(out, Manifest{Seq: 7}, []age.Recipient{identity.Recipient()})
	check(t, err)
	check(t, w.AddFile("master.key", []byte("the key")))
	check(t, w.AddChunk(oddRows))
	check(t, w.AddBlob(t.Context(), blob.Audit, blob.Info{Digest: fmt.Sprintf("sha256:%x", sum.Sum(nil)), Size: blobSize}, content()))
	check(t, w.Close())
	return identity
}

func read(t *testing.T, file []byte, identity age.Identity, v Visitor) error {
	a, err := Open(bytes.NewReader(file), int64(len(file)), []age.Identity{identity})
	if err != nil {
		return err
	}
	return a.Read(t.Context(), v)
}

func TestRoundTrip(t *testing.T) {
	var file bytes.Buffer
	identity := writeArchive(t, &file, 1000)
	var got []any
	check(t, read(t, file.Bytes(), identity, Visitor{
		Manifest: func(m Manifest) error { got = append(got, m.Seq); return nil },
		File:     func(name string, content []byte) error { got = append(got, name, string(content)); return nil },
		Chunk:    func(c db.Chunk) error { got = append(got, c); return nil },
		Blob: func(store string, _ blob.Info, r io.Reader) error {
			n, err := io.Copy(io.Discard, r)
			got = append(got, store, n)
			return err
		},
	}))
	if diff := cmp.Diff([]any{int64(7), "master.key", "the key", oddRows, "audit", int64(1000)}, got); diff != "" {
		t.Error(diff)
	}
	if err := read(t, file.Bytes(), writeArchive(t, io.Discard, 1), Visitor{}); err != ErrWrongKey {
		t.Errorf("another key: %v", err)
	}
}

func TestDamageIsDetected(t *testing.T) {
	var out bytes.Buffer
	identity := writeArchive(t, &out, 150<<10)
	file := out.Bytes()
	header, err := age.ExtractHeader(bytes.NewReader(file))
	check(t, err)
	const nonce, chunk = 16, 64<<10 + 16 // age's sizes
	body := len(header) + nonce
	variants := map[string][]byte{"appended": append(bytes.Clone(file), 0)}
	for _, at := range []int{0, 30, len(header) - 5, len(header), body, body + chunk, body + 2*chunk, len(file) - 17, len(file) - 1} {
		changed := bytes.Clone(file)
		changed[at] ^= 1
		variants[fmt.Sprint("changed at ", at)], variants[fmt.Sprint("cut at ", at)] = changed, file[:at]
	}
	for name, content := range variants {
		// A changed header can look like one for somebody else.
		if err := read(t, content, identity, Visitor{}); !errors.Is(err, ErrDamaged) && (name != "changed at 30" || err != ErrWrongKey) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestBlobsAreStreamed(t *testing.T) {
	const size = 64 << 20
	f, err := os.Create(filepath.Join(t.TempDir(), "archive"))
	check(t, err)
	defer f.Close()
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	identity := writeArchive(t, f, size)
	length, err := f.Seek(0, io.SeekCurrent)
	check(t, err)
	a, err := Open(f, length, []age.Identity{identity})
	check(t, err)
	check(t, a.Read(t.Context(), Visitor{}))
	if runtime.ReadMemStats(&after); after.Sys-before.Sys > size*3/4 {
		t.Errorf("memory grew by %d MiB", (after.Sys-before.Sys)>>20)
	}
}

func TestKeyErrorsHoldNoSecret(t *testing.T) {
	identity, err := age.GenerateX25519Identity()
	check(t, err)
	secret, file := identity.String(), filepath.Join(t.TempDir(), "key")
	check(t, os.WriteFile(file, []byte("hunter2\n"), 0o600))
	_, asRecipient := Recipients([]string{secret}, "")
	_, asFileName := Identities(secret, "")
	_, notAKey := Identities(file, "")
	_, tooShort := Recipients(nil, file)
	for i, err := range []error{asRecipient, asFileName, notAKey, tooShort} {
		if err == nil || strings.Contains(err.Error(), secret[20:]) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("case %d: %v", i, err)
		}
	}
}
