package diskspace

import (
	"bytes"
	"errors"
	"io"
	"math"
	"os"
	"path/filepath"
	"testing"
)

const mib = 1 << 20

func isRefused(err error) bool { return errors.As(err, new(*ReserveError)) }

func TestReserveSuitsTheFileSystem(t *testing.T) {
	for size, want := range map[int64]int64{48 * mib: 8 * mib, 2000 * mib: 200 * mib, 4 << 40: 1 << 30} {
		if got := (Usage{Size: size}).Reserve(); got != want {
			t.Errorf("a file system of %d bytes keeps %d, want %d", size, got, want)
		}
	}
}

func TestClaimsShareTheSpareSpace(t *testing.T) {
	dir, free := t.TempDir(), int64(18*mib)
	defer SimulateForTest(dir, func() Usage { return Usage{Size: 48 * mib, Free: free} })()
	first, err := NewClaim(dir, 6*mib)
	if err != nil {
		t.Fatal(err)
	}
	for _, size := range []int64{6 * mib, math.MaxInt64} {
		if _, err := NewClaim(dir, size); !isRefused(err) {
			t.Errorf("a second claim of %d bytes: %v", size, err)
		}
	}
	if err := Check(dir, 4*mib); err != nil {
		t.Errorf("a file that fits beside the claim: %v", err)
	}
	content := first.Reader(bytes.NewReader(make([]byte, 6*mib)))
	if _, err := io.CopyN(io.Discard, content, mib); err != nil {
		t.Fatal(err)
	}
	free = 12 * mib // another program has written
	if n, err := io.Copy(io.Discard, content); n > 0 || !isRefused(err) {
		t.Errorf("read %d bytes of a file that no longer fits: %v", n, err)
	}
	first.Release()
	if err := Check(dir, 4*mib); err != nil {
		t.Errorf("after the release: %v", err)
	}
}

func TestFileOfUnknownSizeStopsAtTheReserve(t *testing.T) {
	dir, file := t.TempDir(), new(bytes.Buffer)
	defer SimulateForTest(dir, func() Usage { return Usage{Size: 48 * mib, Free: 9*mib - int64(file.Len())} })()
	endless := io.LimitReader(bytes.NewReader(make([]byte, 2*mib)), math.MaxInt64)
	if _, err := io.Copy(Writer(dir, file), endless); !isRefused(err) || file.Len() != mib {
		t.Errorf("wrote %d bytes: %v", file.Len(), err)
	}
}

func TestFileSystemWithoutASizeIsNotFull(t *testing.T) {
	dir := t.TempDir()
	defer SimulateForTest(dir, func() Usage { return Usage{} })()
	if err := Check(dir, 1<<40); err != nil {
		t.Error(err)
	}
	u, err := Measure(dir)
	if err != nil {
		t.Fatal(err)
	}
	if u.IsFull() || u.IsKnown() {
		t.Errorf("got %+v", u)
	}
}

func TestBallast(t *testing.T) {
	dir := t.TempDir()
	b, others := Ballast(filepath.Join(dir, "ballast")), int64(0)
	defer SimulateForTest(dir, func() Usage { return Usage{Size: 48 * mib, Free: 48*mib - others - b.Held()} })()
	if err := errors.Join(os.Mkdir(string(b), 0o700), b.Refill()); err != nil {
		t.Fatal(err)
	}
	b.Release(mib)
	if b.Held() != BallastBytes {
		t.Errorf("%d bytes are left, although there was room", b.Held())
	}
	others = 48*mib - BallastBytes
	b.Release(2 * mib)
	if b.Held() != BallastBytes-2*mib {
		t.Errorf("%d bytes are left after releasing 2 MiB", b.Held())
	}
	if u, err := b.Measure(); err != nil || !u.IsFull() {
		t.Errorf("the released space counts as free: %+v, %v", u, err)
	}
}
