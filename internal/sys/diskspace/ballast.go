package diskspace

import (
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"sync"
)

// A Ballast is released in pieces, so that a program that keeps filling the disk cannot take all of
// the ballast's space at once. Each piece is a file, because some file systems free nothing when a
// file is only shortened.
const (
	PieceBytes   = 256 << 10
	pieces       = 16
	BallastBytes = pieces * PieceBytes
	// StartBytes is the part of a Ballast that only ReleaseForStart frees.
	StartBytes = 2 * PieceBytes
)

// A Ballast is the path of a directory of files that only occupy disk space. They are deleted when
// the disk is full and that space is needed. All state is in those files, so several processes can
// share a Ballast. It does nothing until the directory exists.
type Ballast string

func (b Ballast) piece(i int) string { return filepath.Join(string(b), strconv.Itoa(i)) }

// Exists reports whether the directory exists.
func (b Ballast) Exists() bool {
	_, err := os.Lstat(string(b))
	return err == nil
}

// Held returns the number of bytes that the ballast's files occupy, and that Release can free.
func (b Ballast) Held() int64 { return int64(b.count()) * PieceBytes }

// count returns the number of pieces, which are written in order and deleted in reverse.
func (b Ballast) count() int {
	for n := pieces; n > 0; n-- {
		if info, err := os.Lstat(b.piece(n - 1)); err == nil && info.Size() == PieceBytes {
			return n
		}
	}
	return 0
}

// missing returns the number of bytes that Refill would write.
func (b Ballast) missing() int64 {
	if !b.Exists() {
		return 0
	}
	return BallastBytes - b.Held()
}

// Measure returns the usage of the ballast's file system. Space that the ballast has released does not
// count as free, because Refill will need it again.
func (b Ballast) Measure() (Usage, error) {
	u, err := Measure(filepath.Dir(string(b)))
	u.Free = max(u.Free-b.missing(), 0)
	return u, err
}

// filling returns the content of a piece. It is random, because zeros take no space on a file
// system that compresses.
var filling = sync.OnceValue(func() []byte {
	content := make([]byte, PieceBytes)
	rand.Read(content)
	return content
})

// Refill writes the missing pieces.
func (b Ballast) Refill() error {
	for i := pieces - int(b.missing()/PieceBytes); i < pieces; i++ {
		if err := writePiece(b.piece(i)); err != nil {
			return errors.Join(err, os.Remove(b.piece(i)))
		}
	}
	return nil
}

// writePiece always creates a new file, and so follows no link.
func writePiece(path string) error {
	_ = os.Remove(path) // if something stays at the path, creating the file fails
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = f.Write(filling())
	return errors.Join(err, f.Close())
}

// Release deletes as many pieces as it takes to have n bytes free, but keeps StartBytes. It returns no
// error: if too little is free afterwards, the caller's own write fails.
func (b Ballast) Release(n int64) { b.release(n, StartBytes/PieceBytes) }

// ReleaseForStart frees one piece's worth of space for a program that cannot start without it.
func (b Ballast) ReleaseForStart() { b.release(PieceBytes, 0) }

func (b Ballast) release(n int64, keptPieces int) {
	u, err := Measure(filepath.Dir(string(b)))
	if err != nil {
		return
	}
	for i := b.count(); i > keptPieces && u.Free < n; i-- {
		os.Remove(b.piece(i - 1))
		u.Free += PieceBytes
	}
}
