// Package state stores the agent's persistent state: the ledger of owned resources, the
// declarations received, and the originals of adopted files. Each record is stored
// twice with a checksum, and a power loss leaves either its old or its new version.
//
// The package makes no decisions about resources, and never stores credentials (see
// package credential).
package state

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/flock"
)

// A Dir is the agent's state directory, locked by this process.
type Dir struct {
	path string
	lock *flock.Lock
}

// ErrBusy means that another muster-host holds the state lock.
var ErrBusy = errors.New("another muster-host is busy on this machine")

// Open creates the directory if needed and locks it. If another process holds the lock, Open waits for
// at most the given duration, and then returns ErrBusy.
func Open(path string, wait time.Duration) (*Dir, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	if _, err := os.Lstat(filepath.Join(path, atomicfile.CopyMark)); err == nil {
		return nil, fmt.Errorf("%s is an unfinished copy of the agent's state, left by an interrupted move off a disk; "+
			"start muster-host run to recover it", path)
	}
	f, err := openLockFile(filepath.Join(path, "lock"))
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	l, err := flock.Wait(ctx, f)
	if errors.Is(err, flock.ErrHeld) {
		return nil, fmt.Errorf("%w (it holds %s)", ErrBusy, f.Name())
	}
	if err != nil {
		return nil, err
	}
	d := &Dir{path, l}
	// Delete the temporary files of writes that were interrupted.
	atomicfile.Sweep(d.path)
	atomicfile.Sweep(d.Originals())
	return d, nil
}

// openLockFile opens a file for locking. On a read-only file system it opens an
// existing file read-only, so that the state can still be read.
func openLockFile(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR|unix.O_NOFOLLOW, 0o600)
	if errors.Is(err, unix.EROFS) {
		if f, e := os.OpenFile(path, os.O_RDONLY|unix.O_NOFOLLOW, 0); e == nil {
			return f, nil
		}
	}
	return f, err
}

// LockRun takes the lock that a running agent holds on its state directory. Short-lived
// commands can still call Open. It returns ErrAlreadyRunning if another agent holds the
// lock.
func LockRun(path string) (unlock func() error, err error) {
	return lockExclusive(path, "live", ErrAlreadyRunning)
}

// LockJobs takes the lock that a running agent holds while it has jobs, which change resources although the
// directory is not locked. The caller must have the directory open. It returns ErrJobs if the lock is held.
func LockJobs(path string) (unlock func() error, err error) {
	return lockExclusive(path, "jobs", ErrJobs)
}

// ErrJobs means that the running agent is changing resources.
var ErrJobs = errors.New("the running agent is still changing resources")

// HasJobs reports whether a running agent holds LockJobs.
func (d *Dir) HasJobs() bool {
	f, err := os.OpenFile(filepath.Join(d.path, "jobs"), os.O_RDONLY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return false // no agent has had a job yet
	}
	l, err := flock.Take(f)
	if err == nil {
		l.Close()
	}
	return errors.Is(err, flock.ErrHeld)
}

// LockEnrollment takes the lock that an enrollment holds from requesting an agent key until storing it.
// Without it, a second enrollment could revoke the first one's key, and the first could then store that
// revoked key over the valid one.
func LockEnrollment(path string) (unlock func() error, err error) {
	const name = "enrolling"
	release, err := lockExclusive(path, name, errors.New("another muster-host is enrolling this machine"))
	if err != nil {
		return nil, err
	}
	// Remove the lock file, so that a rejected enrollment leaves nothing behind.
	return func() error { return errors.Join(os.Remove(filepath.Join(path, name)), release()) }, nil
}

// lockExclusive locks the named file in the directory path without waiting. It returns errHeld if another
// process holds the lock.
func lockExclusive(path, name string, errHeld error) (unlock func() error, err error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	f, err := openLockFile(filepath.Join(path, name))
	if err != nil {
		return nil, err
	}
	l, err := flock.Take(f)
	switch {
	case errors.Is(err, flock.ErrHeld):
		return nil, fmt.Errorf("%w (it holds %s)", errHeld, f.Name())
	case err != nil:
		return nil, err
	case l.Removed():
		// The previous holder has deleted the file, so this lock would not exclude anyone.
		l.Close()
		return nil, errHeld
	}
	return l.Close, nil
}

// ErrAlreadyRunning means that another agent is using the state directory.
var ErrAlreadyRunning = errors.New("another muster-host is running on this state directory; only one may run on a machine")

// Close unlocks the directory.
func (d *Dir) Close() error { return d.lock.Close() }

// Originals returns the directory that holds backups of the files that existed before the agent took them over.
func (d *Dir) Originals() string { return Originals(d.path) }

// Originals is like Dir.Originals, for the state directory at the given path.
func Originals(path string) string { return filepath.Join(path, "originals") }

// copyPaths returns the paths of the two copies of a record.
func (d *Dir) copyPaths(name string) [2]string {
	return [2]string{filepath.Join(d.path, name+".a"), filepath.Join(d.path, name+".b")}
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// addChecksum prefixes a line with its CRC-32C.
func addChecksum(line []byte) []byte {
	b := make([]byte, 0, len(line)+len("01234567 \n")) // a record may be large, so copy it only once
	b = fmt.Appendf(b, "%08x ", crc32.Checksum(line, castagnoli))
	return append(append(b, line...), '\n')
}

// stripChecksum removes the checksum from a line, and reports whether it matched.
func stripChecksum(line []byte) ([]byte, bool) {
	sumText, rest, found := bytes.Cut(line, []byte(" "))
	sum, err := hex.DecodeString(string(sumText))
	if err != nil {
		return rest, false
	}
	return rest, found && len(sum) == crc32.Size && binary.BigEndian.Uint32(sum) == crc32.Checksum(rest, castagnoli)
}

// Save stores v as JSON in both copies of the named record.
func (d *Dir) Save(name string, v any) error {
	b, err := json.Marshal(v)
	if err != nil {
		return err
	}
	b = addChecksum(b)
	for _, path := range d.copyPaths(name) {
		if err := atomicfile.Replace(path, b, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// Load decodes the named record from the first intact copy. It returns fs.ErrNotExist
// if there is no copy, and ErrDamaged if no copy is intact.
func (d *Dir) Load(name string, v any) error {
	exists := false
	for _, path := range d.copyPaths(name) {
		b, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		exists = true
		if err != nil {
			continue // an unreadable copy counts as damaged
		}
		line, intact := stripChecksum(bytes.TrimSuffix(b, []byte("\n")))
		if intact && json.Unmarshal(line, v) == nil {
			return nil
		}
	}
	if exists {
		return fmt.Errorf("%w: %s", ErrDamaged, filepath.Join(d.path, name))
	}
	return fs.ErrNotExist
}

// Drop removes the named record.
func (d *Dir) Drop(name string) error {
	for _, path := range d.copyPaths(name) {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// ErrDamaged means that no copy of a record is intact.
var ErrDamaged = errors.New("both copies of the record are damaged")

// OriginalName returns the name, within Dir.Originals, of the backup of an adopted resource.
func OriginalName(ref resource.Ref) string {
	sum := sha256.Sum256([]byte(ref))
	return hex.EncodeToString(sum[:12])
}
