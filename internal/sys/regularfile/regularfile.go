//go:build unix

// Package regularfile opens files in directories that another account controls. That account could
// replace a file with a symbolic link, to make a privileged program read or overwrite any other file,
// or with a named pipe, to make the program wait forever.
//
// Only the last element of a path is checked.
package regularfile

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"syscall"
)

// ErrNotRegular means that a path is a symbolic link, a directory or a special file.
var ErrNotRegular = errors.New("not a regular file")

// maxBytes is the size of the largest file that Read accepts.
const maxBytes = 16 << 20

// Open is like os.OpenFile, but returns ErrNotRegular for anything but a regular file. It creates
// files with mode 0600.
func Open(path string, flag int) (*os.File, error) {
	errNotRegular := &fs.PathError{Op: "open", Path: path, Err: ErrNotRegular}
	f, err := os.OpenFile(path, flag|syscall.O_NOFOLLOW|syscall.O_NONBLOCK|syscall.O_NOCTTY, 0o600)
	if err != nil {
		// The errno for a link or a socket differs between systems.
		if info, statErr := os.Lstat(path); statErr == nil && !info.Mode().IsRegular() {
			return nil, errNotRegular
		}
		return nil, err
	}
	info, err := f.Stat()
	if err != nil {
		f.Close()
		return nil, err
	}
	if !info.Mode().IsRegular() {
		f.Close()
		return nil, errNotRegular
	}
	return f, nil
}

// Read returns the contents of a regular file of at most 16 MiB.
func Read(path string) ([]byte, error) {
	f, err := Open(path, os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	content, err := io.ReadAll(io.LimitReader(f, maxBytes+1))
	if err != nil {
		return nil, err
	}
	if len(content) > maxBytes {
		return nil, fmt.Errorf("%s is larger than %d MiB", path, maxBytes>>20)
	}
	return content, nil
}
