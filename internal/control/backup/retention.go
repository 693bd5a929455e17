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
	// datedName matches the names of backup archives that contain a date and time. Prune deletes only
	// archives with such a name.
	datedName = regexp.MustCompile(`^muster-\d{4}-\d\d-\d\d-\d{6}\.age$`)
	// partialName matches the temporary file of an unfinished archive, and captures the archive's name.
	partialName = regexp.MustCompile(`^\.(.+)\.partial-\w+$`)
)

// checksumsName is the file that has the size and SHA-256 hash of each complete, dated archive of its
// directory, oldest first. Pruning cannot decrypt the archives, so it has no other way to tell a good
// archive from a damaged one.
const checksumsName = ".muster-checksums"

// Prune frees space before a backup archive is written to the path file. It deletes the temporary
// files that interrupted backups left in the same directory. If the new archive's name contains a date
// (see datedName), Prune also deletes the archives with such names that were last modified before the
// time expiry. It always keeps the newest archive, and also the newest archive that is complete and
// undamaged. It returns the names of the deleted archives.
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
			continue // the file has just been deleted
		}
		if !info.Mode().IsRegular() {
			continue
		}
		if datedName.MatchString(info.Name()) {
			archives = append(archives, info)
		}
		match := partialName.FindStringSubmatch(info.Name())
		if match == nil {
			continue
		}
		if archiveName := match[1]; archiveName == name || datedName.MatchString(archiveName) {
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

// removeExpired deletes the archives that were last modified before expiry, except the newest archive
// and the newest good archive. archives is sorted oldest first, and must not be empty.
func removeExpired(dir string, archives []fs.FileInfo, expiry time.Time) (deleted []string, err error) {
	allButNewest := slices.Clone(archives[:len(archives)-1])
	expired := slices.DeleteFunc(allButNewest, func(a fs.FileInfo) bool { return !a.ModTime().Before(expiry) })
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

// findNewestGood returns the name of the newest archive that is complete and undamaged. It goes
// through the recorded checksums, newest first, until one matches an archive's size and content.
func findNewestGood(dir string, archives []fs.FileInfo) (string, error) {
	text, err := os.ReadFile(filepath.Join(dir, checksumsName))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	hashes := map[string]string{} // by archive name, so that no archive is read twice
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

// WriteFile stores the archive that the function write produces at the given path, and returns its
// size in bytes. The file appears only once write has succeeded and its output is durable. WriteFile
// fails rather than fill the disk beyond the free space that package diskspace reserves.
//
// write reports whether the archive is complete. Only a complete archive gets a recorded checksum,
// which lets Prune delete the older archives.
func WriteFile(file string, write func(io.Writer) (complete bool, err error)) (int64, error) {
	dir, name := filepath.Dir(file), filepath.Base(file)
	out, err := os.CreateTemp(dir, "."+name+".partial-")
	if err != nil {
		return 0, err
	}
	defer os.Remove(out.Name())
	defer out.Close()
	// The lock keeps a concurrent Prune from deleting the file. If the file system has no locks, the
	// worst outcome is that the rename below fails.
	_ = tryLock(out)
	sum := sha256.New()
	complete, err := write(io.MultiWriter(diskspace.Writer(dir, out), sum))
	if err != nil {
		return 0, err
	}
	size, err := out.Seek(0, io.SeekCurrent)
	if err != nil {
		return 0, err
	}
	if err := out.Sync(); err != nil {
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

// recordChecksum adds a line to the checksums file in dir. It replaces the file instead of appending
// to it, because the file may belong to another user and so not be writable.
func recordChecksum(dir string, size int64, hash []byte) error {
	path := filepath.Join(dir, checksumsName)
	text, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return atomicfile.Replace(path, fmt.Appendf(text, "%d %x\n", size, hash), 0o644)
}
