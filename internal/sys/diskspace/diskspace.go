// Package diskspace keeps large files from filling a file system. Every write of such a file is
// checked by a Claim, which keeps a reserve free for the database. In case another program uses up
// that reserve, a Ballast keeps some space occupied with files that can be deleted to make room.
package diskspace

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
)

// The reserve, the space that large files must leave free, is a tenth of the file system within these
// bounds.
const (
	minReserve = 8 << 20
	maxReserve = 1 << 30
)

// fullBelow is the number of free bytes below which a file system counts as full.
const fullBelow = 1 << 20

// Usage describes the file system of a directory. Sizes are in bytes.
type Usage struct {
	Dir        string
	Size, Free int64
}

// Reserve returns the free space that large files must leave.
func (u Usage) Reserve() int64 { return min(max(u.Size/10, minReserve), maxReserve) }

// Spare returns the space that is left for large files. It is negative if the reserve is in use.
func (u Usage) Spare() int64 { return u.Free - u.Reserve() }

// IsKnown reports whether the file system reports its size, which some FUSE mounts do not.
func (u Usage) IsKnown() bool { return u.Size != unlimited }

// IsFull reports whether even small writes are about to fail.
func (u Usage) IsFull() bool { return u.Free < fullBelow }

// Measure returns the usage of the file system that holds dir, or that would hold it if it existed.
func Measure(dir string) (Usage, error) { return measureThrough(dir, nil) }

// measureThrough is like Measure, but asks an open file in dir if it is given one, which needs no access to dir.
func measureThrough(dir string, file *os.File) (Usage, error) {
	u, err := measure(dir, file)
	if err != nil {
		return u, err
	}
	if u.Size == 0 {
		u.Size, u.Free = unlimited, unlimited
	}
	return u, nil
}

// unlimited stands for the size of a file system that reports none, as many FUSE mounts do.
// Such a file system never counts as full, so only its own errors stop a write.
const unlimited = 1 << 60

// measure is like measureThrough, but leaves the size 0 for a file system that reports none.
func measure(dir string, file *os.File) (Usage, error) {
	if u, found := findSimulated(dir); found {
		return u, nil
	}
	size, free, err := statfs(dir, file)
	// If dir does not exist, measure the nearest parent directory that does.
	for at := dir; errors.Is(err, fs.ErrNotExist) && at != filepath.Dir(at); {
		at = filepath.Dir(at)
		size, free, err = statfs(at, nil)
	}
	if err != nil {
		return Usage{}, fmt.Errorf("cannot read the free space of %s: %w", dir, err)
	}
	return Usage{Dir: dir, Size: size, Free: free}, nil
}

// A ReserveError means that a write was refused, because it would leave less free space than Usage.Reserve.
type ReserveError struct {
	Usage
	Needed int64 // bytes for this file and for the other files that are being written
}

func (e *ReserveError) Error() string {
	const mib = 1 << 20
	return fmt.Sprintf("the disk has %.1f MiB free and keeps %d MiB in reserve, which leaves no room for another %.1f MiB",
		float64(e.Free)/mib, e.Reserve()/mib, max(float64(e.Needed)/mib, 0.1))
}

// promised holds, by directory, the bytes that this process's Claims have set aside and not yet written.
var promised = struct {
	sync.Mutex
	bytes map[string]int64
}{bytes: map[string]int64{}}

// A Claim sets disk space aside for one file while that file is being written. The free space is
// checked again for each chunk of the file, because its size may be unknown and other programs write
// too.
type Claim struct {
	dir  string
	file *os.File // see measureThrough; may be nil
	left int64    // bytes that are set aside and not yet written
}

// NewClaim sets the given number of bytes aside for a file in dir. If several files do not fit
// together, the later ones are thus refused, and the first can be completed. Pass 0 if the file's size
// is unknown. The error is a *ReserveError if the file does not fit. If there is no error, the caller
// must call Release.
func NewClaim(dir string, size int64) (*Claim, error) {
	c := &Claim{dir: dir}
	return c, c.update(size, size)
}

// Check returns a *ReserveError if writing n bytes in dir now would leave less free space than
// Usage.Reserve.
func Check(dir string, n int64) error { return (&Claim{dir: dir}).use(n) }

// use checks that n bytes can be written now, and that the rest of the claim still fits. It then
// deducts n from the claim.
func (c *Claim) use(n int64) error { return c.update(max(n, c.left), max(c.left-n, 0)) }

// update returns a *ReserveError unless the number of bytes in neededBytes fits beside what other Claims
// have set aside in the directory. If it fits, update changes the amount that c sets aside to bytesLeft.
func (c *Claim) update(neededBytes, bytesLeft int64) error {
	promised.Lock()
	defer promised.Unlock()
	u, err := measureThrough(c.dir, c.file)
	if err != nil {
		return err
	}
	others := promised.bytes[c.dir] - c.left
	if neededBytes > u.Spare()-others {
		return &ReserveError{Usage: u, Needed: max(neededBytes, neededBytes+others)} // max guards against an overflow of the sum
	}
	c.setAside(bytesLeft)
	return nil
}

// setAside changes the number of bytes that c sets aside. The caller must hold the mutex of the
// variable promised.
func (c *Claim) setAside(left int64) {
	promised.bytes[c.dir] += left - c.left
	c.left = left
	if promised.bytes[c.dir] == 0 {
		delete(promised.bytes, c.dir)
	}
}

// Release ends the claim, so that other files can use the bytes that were set aside and not written.
func (c *Claim) Release() {
	promised.Lock()
	defer promised.Unlock()
	c.setAside(0)
}

// Reader wraps the source of the file's content. Each read is deducted from c, and fails with a
// *ReserveError if the bytes read no longer fit on the disk.
func (c *Claim) Reader(content io.Reader) io.Reader { return claimReader{c, content} }

type claimReader struct {
	claim   *Claim
	content io.Reader
}

func (r claimReader) Read(p []byte) (int, error) {
	n, err := r.content.Read(p)
	if n == 0 {
		return 0, err
	}
	if err := r.claim.use(int64(n)); err != nil {
		return 0, err
	}
	return n, err
}

// Writer returns a writer to a file of unknown size in dir, which makes the check of Check before each write.
func Writer(dir string, file io.Writer) io.Writer { return checkedWriter{dir, file} }

type checkedWriter struct {
	dir  string
	file io.Writer
}

func (w checkedWriter) Write(p []byte) (int, error) {
	file, _ := w.file.(*os.File) // a backup writes its archive as a user who may be unable to reach dir
	if err := (&Claim{dir: w.dir, file: file}).use(int64(len(p))); err != nil {
		return 0, err
	}
	return w.file.Write(p)
}
