// Package atomicfile replaces files atomically. After a power failure, either the old
// or the new file exists in full. The content is never more widely readable than its
// mode allows.
//
// The package does not interpret file contents.
package atomicfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"syscall"

	"github.com/rogpeppe/go-internal/robustio"
)

// Replace atomically creates or replaces a file. It creates missing parent directories
// with mode 0700. On error, the old file remains and no temporary file is left.
func Replace(path string, content []byte, mode fs.FileMode) error {
	return ReplaceFrom(path, bytes.NewReader(content), mode)
}

// ReplaceFrom is like Replace, for content that is too large to keep in memory.
func ReplaceFrom(path string, content io.Reader, mode fs.FileMode) error {
	if err := replace(path, content, mode); err != nil {
		return fmt.Errorf("writing %s: %w", path, err)
	}
	return nil
}

func replace(path string, content io.Reader, mode fs.FileMode) error {
	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	// The temporary file has mode 0600 until it is complete. Its name contains the process ID, so
	// that Sweep can tell whether the process that is writing it still runs.
	f, err := os.CreateTemp(dir, fmt.Sprintf(".%s.%d.*", filepath.Base(path), os.Getpid()))
	if err != nil {
		return stripPath(err)
	}
	defer os.Remove(f.Name()) // no-op after a successful rename
	_, err = io.Copy(f, content)
	if err = errors.Join(err, f.Chmod(mode), f.Sync(), f.Close()); err != nil {
		return stripPath(err)
	}
	// Windows refuses the rename while another process has the file open; robustio retries.
	if err := robustio.Rename(f.Name(), path); err != nil {
		return stripPath(err)
	}
	return SyncDir(dir)
}

// stripPath removes the temporary file's name from an error. The name is random, and
// would defeat callers that log each distinct error only once.
func stripPath(err error) error {
	var pathErr *fs.PathError
	var linkErr *os.LinkError
	switch {
	case errors.As(err, &pathErr):
		return fmt.Errorf("%s: %w", pathErr.Op, pathErr.Err)
	case errors.As(err, &linkErr):
		return fmt.Errorf("%s: %w", linkErr.Op, linkErr.Err)
	}
	return err
}

// SyncDir makes file creations, renames and removals in dir durable. It succeeds on
// FUSE file systems that do not support syncing directories, and does nothing on
// Windows, which refuses to sync one.
func SyncDir(dir string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	if err := d.Sync(); err != nil && !errors.Is(err, syscall.EINVAL) && !errors.Is(err, syscall.ENOSYS) {
		return err
	}
	return nil
}

// CopyMark is the name of a marker file in a directory into which another directory is
// being copied. While the marker exists, the directory's other contents are invalid.
const CopyMark = "moving"

// Ensure replaces a file unless it already has this content. It creates missing directories.
func Ensure(name, text string, mode os.FileMode) error {
	if old, err := os.ReadFile(name); err == nil && string(old) == text {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	return Replace(name, []byte(text), mode)
}

// RemoveIfExists removes a file or an empty directory. It does not make the removal durable.
func RemoveIfExists(file string) error {
	if err := os.Remove(file); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
