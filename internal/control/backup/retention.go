package backup

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/diskspace"
	"muster.internal/internal/sys/regularfile"
)

var (
	// datedName matches the names of backup archives that contain a date and time. Prune deletes only
	// archives with such a name.
	datedName = regexp.MustCompile(`^muster-\d{4}-\d\d-\d\d-\d{6}\.age$`)
	// partialName matches the temporary file of an unfinished archive, and captures the archive's name.
	partialName = regexp.MustCompile(`^\.(.+)\.partial-\w+$`)
	// recordedHash matches what follows the name of an archive in its record.
	recordedHash = regexp.MustCompile(`^([0-9a-f]{64}|` + incomplete + `)$`)
)

// incomplete is recorded in place of the SHA-256 hash of an archive that lacks blobs.
const incomplete = "incomplete"

// recordsFile returns the file in dir that has the name and hash of each dated archive of owner. Pruning
// cannot decrypt the archives, so it has no other way to tell a good archive from a damaged one, or from
// that of another installation.
func recordsFile(dir, owner string) string {
	sum := sha256.Sum256([]byte(owner))
	return filepath.Join(dir, fmt.Sprintf(".muster-archives-%x", sum[:8]))
}

// readRecords returns the hashes in file, by the name of the archive. Others may control the directory
// and are meant to get only encrypted archives, so readRecords returns nothing but well-formed records.
// Anything but a regular file counts as empty, which means that no archive is deleted.
func readRecords(file string) (map[string]string, error) {
	hashes := map[string]string{}
	text, err := regularfile.Read(file)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, regularfile.ErrNotRegular) {
		return hashes, nil
	}
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(string(text)) {
		name, hash, _ := strings.Cut(strings.TrimSpace(line), " ")
		if datedName.MatchString(name) && recordedHash.MatchString(hash) {
			hashes[name] = hash
		}
	}
	return hashes, nil
}

// addRecord adds a line to file. It replaces the file instead of appending to it, because the file may
// belong to another user and so not be writable.
func addRecord(file, name, hash string) error {
	hashes, err := readRecords(file)
	if err != nil {
		return err
	}
	hashes[name] = hash
	var text []byte
	for _, archive := range slices.Sorted(maps.Keys(hashes)) {
		text = fmt.Appendf(text, "%s %s\n", archive, hashes[archive])
	}
	return atomicfile.Replace(file, text, 0o644)
}

// Prune frees space before a backup archive is written to the path file. It deletes the temporary
// files that interrupted backups left in the same directory. If the new archive's name contains a date
// (see datedName), Prune also deletes the archives with such names that WriteFile wrote for the same owner,
// and that were last modified before the time expiry. It always keeps the owner's newest archive, and also the
// newest one that is complete and undamaged. It returns the names of the deleted archives.
func Prune(file, owner string, expiry time.Time) (deleted []string, err error) {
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
	if datedName.MatchString(name) {
		deleted, err = removeExpired(dir, owner, archives, expiry)
	}
	return deleted, errors.Join(append(errs, err)...)
}

// removeAbandoned deletes a partial file, unless a running backup has locked it.
func removeAbandoned(path string) error {
	f, err := regularfile.Open(path, os.O_WRONLY)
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

// removeExpired deletes the owner's archives that were last modified before expiry, except its newest archive
// and its newest good archive. Its error names an expired archive of another owner. archives is sorted oldest first.
func removeExpired(dir, owner string, archives []fs.FileInfo, expiry time.Time) (deleted []string, err error) {
	hashes, err := readRecords(recordsFile(dir, owner))
	if err != nil {
		return nil, err
	}
	var own []fs.FileInfo
	var errForeign error
	for _, a := range archives {
		if hashes[a.Name()] != "" {
			own = append(own, a)
		} else if a.ModTime().Before(expiry) {
			errForeign = fmt.Errorf("%s, and possibly others, may belong to another installation, because no backup of this one, with this host name and CA, "+
				"recorded it; delete it when nobody needs it, and give each installation its own directory", a.Name())
		}
	}
	if len(own) == 0 {
		return nil, errForeign
	}
	allButNewest := slices.Clone(own[:len(own)-1])
	expired := slices.DeleteFunc(allButNewest, func(a fs.FileInfo) bool { return !a.ModTime().Before(expiry) })
	if len(expired) == 0 {
		return nil, errForeign
	}
	good, err := findNewestGood(dir, own, hashes)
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
	return deleted, errForeign
}

// findNewestGood returns the name of the newest archive whose content has the recorded hash.
func findNewestGood(dir string, archives []fs.FileInfo, hashes map[string]string) (string, error) {
	for _, a := range slices.Backward(archives) {
		hash, err := hashFile(filepath.Join(dir, a.Name()))
		if err != nil {
			return "", err
		}
		if hash == hashes[a.Name()] {
			return a.Name(), nil
		}
	}
	return "", errors.New("none of them is known to be complete and undamaged")
}

func hashFile(path string) (string, error) {
	f, err := regularfile.Open(path, os.O_RDONLY)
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
// which lets Prune delete the owner's older archives. owner is any text that identifies the installation.
func WriteFile(file, owner string, write func(io.Writer) (complete bool, err error)) (int64, error) {
	dir, name := filepath.Dir(file), filepath.Base(file)
	out, err := os.CreateTemp(dir, "."+name+".partial-")
	if err != nil {
		return 0, err
	}
	defer os.Remove(out.Name())
	defer out.Close()
	// The lock keeps a concurrent Prune from deleting the file. If the file system has no locks, the
	// worst outcome is that publish fails.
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
	if err := publish(out.Name(), file); err != nil {
		return 0, err
	}
	if datedName.MatchString(name) {
		hash := incomplete
		if complete {
			hash = fmt.Sprintf("%x", sum.Sum(nil))
		}
		if err := addRecord(recordsFile(dir, owner), name, hash); err != nil {
			return 0, err
		}
	}
	return size, atomicfile.SyncDir(dir)
}

// publish gives a finished archive its name. It does not replace a file, because the timers of two
// installations can choose the same name by starting in the same second.
func publish(partial, file string) error {
	if os.Link(partial, file) == nil {
		return nil
	}
	if _, err := os.Lstat(file); err == nil {
		return errors.New("another backup has taken this name meanwhile; try again, and give each installation its own directory")
	}
	return os.Rename(partial, file) // the file system has no hard links
}
