package cli

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"muster.internal/api/module"
)

// sourceReader returns a reader for the files that a module.yaml refers to, or nil if file
// has another name. If used is not nil, it records the absolute path of each source.
func (a *app) sourceReader(file string, used map[string]bool) module.SourceReader {
	if filepath.Base(file) != module.DirectoryFile {
		return nil
	}
	return func(dir, name string) ([]byte, error) {
		dir, name = filepath.Join(filepath.Dir(a.abs(file)), filepath.FromSlash(dir)), filepath.FromSlash(name)
		if used != nil && name != module.DirectoryFile {
			used[filepath.Join(dir, name)] = true
		}
		text, err := readBelow(dir, name, module.MaxBytes+1)
		if p := new(fs.PathError); errors.As(err, &p) {
			err = p.Err // the caller names the file
		}
		return text, err
	}
}

// readBelow reads at most limit bytes of a regular file, without leaving dir.
func readBelow(dir, name string, limit int64) ([]byte, error) {
	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	if info, err := root.Stat(name); err != nil {
		return nil, err
	} else if !info.Mode().IsRegular() {
		return nil, errors.New("not a regular file")
	}
	f, err := root.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, limit))
}
