// Package diskspace keeps large files from filling a file system. Every write of such a file is
// checked by a Claim, which keeps a reserve free for the database. In case another program uses up
// that reserve, a Ballast occupies some space that can be released.
package diskspace

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"sync"
)

// The reserve is a tenth of the file system, within these bounds.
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
func Measure(dir string) (Usage, error) {
	u, err := measure(dir)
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

// measure is like Measure, but leaves the size 0 for a file system that reports none.
func measure(dir string) (Usage, error) {
	if u, found := findSimulated(dir); found {
		return u, nil
	}
	size, free, err := statfs(dir)
	// If dir does not exist, measure the nearest parent directory that does.
	for at := dir; errors.Is(err, fs.ErrNotExist) && at != filepath.Dir(at); {
		at = filepath.Dir(at)
		size, free, err = statfs(at)
	}
	if err != nil {
		return Usage{}, fmt.Errorf("cannot read the free space of %s: %w", dir, err)
	}
	return Usage{Dir: dir, Size: size, Free: free}, nil
}

// A ReserveError refuses a write that would use the reserve.
type ReserveError struct {
	Usage
	Needed int64 // bytes for this file and for the other files that are being written
}

func (e *ReserveError) Error() string {
	const mib = 1 << 20
	return fmt.Sprintf("the disk has %.1f MiB free and keeps %d MiB in reserve, which leaves no room for another %.1f MiB",
		float64(e.Free)/mib, e.Reserve()/mib, max(float64(e.Needed)/mib, 0.1))
}

// promised holds, by directory, the bytes that this process has claimed and not yet written.
var promised = struct {
	sync.Mutex
	bytes map[string]int64
}{bytes: map[string]int64{}}

// A Claim is the permission to write one file. The free space is checked again for each chunk of
// the file, because its size may be unknown and other programs write too.
type Claim struct {
	dir  string
	left int64 // bytes that are set aside and not yet written
}

// NewClaim sets size bytes aside for a file in dir, so that of several files that do not fit together,
// the first is completed. size is 0 if it is unknown. The error is a *ReserveError if the file does
// not fit. If there is no error, the caller must call Release.
func NewClaim(dir string, size int64) (*Claim, error) {
	c := &Claim{dir: dir}
	return c, c.update(size, size)
}

// Check returns a *ReserveError if writing n bytes in dir now would use the reserve.
func Check(dir string, n int64) error { return (&Claim{dir: dir}).use(n) }

// use checks that n bytes can be written now, and that the rest of the claim still fits. It then
// deducts n from the claim.
func (c *Claim) use(n int64) error { return c.update(max(n, c.left), max(c.left-n, 0)) }

// update checks that needed bytes fit beside the other claims, and then keeps left bytes set aside.
func (c *Claim) update(needed, left int64) error {
	promised.Lock()
	defer promised.Unlock()
	u, err := Measure(c.dir)
	if err != nil {
		return err
	}
	others := promised.bytes[c.dir] - c.left
	if needed > u.Spare()-others {
		return &ReserveError{Usage: u, Needed: max(needed, needed+others)} // the sum may overflow
	}
	c.setAside(left)
	return nil
}

// setAside changes the claim to left bytes. The caller holds the lock of promised.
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

// Reader returns a reader of the file's content that fails instead of yielding bytes that do not fit.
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

// Writer returns a writer to a file of unknown size in dir, which calls Check before each write.
func Writer(dir string, file io.Writer) io.Writer { return checkedWriter{dir, file} }

type checkedWriter struct {
	dir  string
	file io.Writer
}

func (w checkedWriter) Write(p []byte) (int, error) {
	if err := Check(w.dir, int64(len(p))); err != nil {
		return 0, err
	}
	return w.file.Write(p)
}
