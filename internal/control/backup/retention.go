package backup

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/diskspace"
)

var (
	// datedName matches the archives that expire. One with any other name is kept.
	datedName = regexp.MustCompile(`^muster-\d{4}-\d\d-\d\d-\d{6}\.age$`)
	// partialName matches the file that becomes an archive, and captures the archive's name.
	partialName = regexp.MustCompile(`^\.(.+)\.partial-\w+$`)
)

// checksumsName is the file that has the size and SHA-256 hash of each complete, dated archive of its
// directory, oldest first. Without the private key, nothing else tells a good archive from a damaged one.
const checksumsName = ".muster-checksums"

// Prune makes room for the archive file. It deletes the remains of interrupted backups beside it. If file
// has a dated name, it also deletes the dated archives that were last modified before expiry, except the
// newest, and the newest that is complete and undamaged. It returns the names of the deleted archives.
func Prune(file string, expiry time.Time) (deleted []string, err error) {
	dir, name := filepath.Dir(file), filepath.Base(file)
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var archives []fs.FileInfo // sorted by name, and so by date
	var errs []error
	for _, entry := range entries {
		info, err := entry.Info()
		if err != nil {
			continue // it has just been deleted
		}
		if !info.Mode().IsRegular() {
			continue
		}
		if datedName.MatchString(info.Name()) {
			archives = append(archives, info)
		}
		if match := partialName.FindStringSubmatch(info.Name()); match != nil && (match[1] == name || datedName.MatchString(match[1])) {
			errs = append(errs, removeAbandoned(filepath.Join(dir, info.Name())))
		}
	}
	if datedName.MatchString(name) && len(archives) > 1 {
		deleted, err = removeExpired(dir, archives, expiry)
	}
	return deleted, errors.Join(append(errs, err)...)
}

// removeAbandoned deletes a partial file, unless a running backup has locked it.
func removeAbandoned(path string) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if errors.Is(tryLock(f), syscall.EWOULDBLOCK) {
		return nil
	}
	return os.Remove(path)
}

func tryLock(f *os.File) error { return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) }

func removeExpired(dir string, archives []fs.FileInfo, expiry time.Time) (deleted []string, err error) {
	expired := slices.DeleteFunc(slices.Clone(archives[:len(archives)-1]), func(a fs.FileInfo) bool { return !a.ModTime().Before(expiry) })
	if len(expired) == 0 {
		return nil, nil
	}
	good, err := findNewestGood(dir, archives)
	if err != nil {
		return nil, err
	}
	for _, a := range expired {
		if a.Name() == good {
			continue
		}
		if err := os.Remove(filepath.Join(dir, a.Name())); err != nil {
			return deleted, err
		}
		deleted = append(deleted, a.Name())
	}
	return deleted, nil
}

// findNewestGood returns the name of the archive that has the latest recorded checksum.
func findNewestGood(dir string, archives []fs.FileInfo) (string, error) {
	text, err := os.ReadFile(filepath.Join(dir, checksumsName))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	hashes := map[string]string{} // by name; archives of equal size would be read again and again
	for _, line := range slices.Backward(strings.Split(string(text), "\n")) {
		size, hash, _ := strings.Cut(line, " ")
		for _, a := range slices.Backward(archives) {
			if fmt.Sprint(a.Size()) != size {
				continue
			}
			if hashes[a.Name()] == "" {
				if hashes[a.Name()], err = hashFile(filepath.Join(dir, a.Name())); err != nil {
					return "", err
				}
			}
			if hashes[a.Name()] == hash {
				return a.Name(), nil
			}
		}
	}
	return "", errors.New("none of them is known to be complete and undamaged")
}

func hashFile(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	sum := sha256.New()
	_, err = io.Copy(sum, f)
	return fmt.Sprintf("%x", sum.Sum(nil)), err
}

// WriteFile creates file, which appears only once write has succeeded and its output is durable. It
// leaves the disk's reserve free. write reports whether the archive is complete, and so may replace the
// older ones. WriteFile returns the size in bytes.
func WriteFile(file string, write func(io.Writer) (complete bool, err error)) (int64, error) {
	dir, name := filepath.Dir(file), filepath.Base(file)
	out, err := os.CreateTemp(dir, "."+name+".partial-")
	if err != nil {
		return 0, err
	}
	defer os.Remove(out.Name())
	defer out.Close()
	_ = tryLock(out) // without locks, a concurrent Prune makes the rename fail
	sum := sha256.New()
	complete, err := write(io.MultiWriter(diskspace.Writer(dir, out), sum))
	if err != nil {
		return 0, err
	}
	size, err := out.Seek(0, io.SeekCurrent)
	if err := errors.Join(err, out.Sync()); err != nil {
		return 0, err
	}
	if complete && datedName.MatchString(name) {
		if err := recordChecksum(dir, size, sum.Sum(nil)); err != nil {
			return 0, err
		}
	}
	if err := os.Rename(out.Name(), file); err != nil {
		return 0, err
	}
	return size, atomicfile.SyncDir(dir)
}

// recordChecksum replaces the list instead of appending to it, because another user may own it.
func recordChecksum(dir string, size int64, hash []byte) error {
	path := filepath.Join(dir, checksumsName)
	text, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return atomicfile.Replace(path, fmt.Appendf(text, "%d %x\n", size, hash), 0o644)
}
