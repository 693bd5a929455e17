package cmdutil

import (
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
	"muster.internal/internal/domain/shipped"
)

// SourceReader returns a reader for the files that a module.yaml refers to, or nil if file
// has another name. If used is not nil, it records the absolute path of each source.
func (a *App) SourceReader(file string, used map[string]bool) module.SourceReader {
	if filepath.Base(file) != module.DirectoryFile {
		return nil
	}
	return func(dir, name string) ([]byte, error) {
		dir, name = filepath.Join(filepath.Dir(a.Abs(file)), filepath.FromSlash(dir)), filepath.FromSlash(name)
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

// ReadModule reads and validates a module without contacting the server.
func (a *App) ReadModule(file string) (module.Module, error) {
	if file != "-" && a.IsDir(file) {
		dir := file
		file = filepath.Join(dir, module.DirectoryFile)
		if _, err := os.Stat(a.Abs(file)); errors.Is(err, fs.ErrNotExist) {
			return module.Module{}, WithHint(Usagef("%s is a directory without a %s", dir, module.DirectoryFile), "to add every module in it: muster apply -f "+dir)
		}
	}
	name, text, err := a.ReadInput(file, module.MaxBytes)
	if slices.Contains(shipped.Names(), file) && errors.As(err, new(*UsageError)) {
		return module.Module{}, WithHint(err, "to add the built-in module with this name: muster module add --shipped "+file)
	}
	if err != nil {
		return module.Module{}, err
	}
	var m module.Module
	if text, err = unwrapModuleVersion(text); err != nil {
		return m, Usagef("%s: %v", name, err)
	}
	if read := a.SourceReader(file, nil); read != nil {
		m, err = module.ParseDirectory(name, text, read)
	} else {
		m, err = module.ParseDraft(name, text)
	}
	if err != nil {
		return m, Usagef("%v", err)
	}
	return m, nil
}

// unwrapModuleVersion returns the definition inside the output of "module show -o json"
// or "-o yaml". It returns any other text unchanged.
func unwrapModuleVersion(text []byte) ([]byte, error) {
	var shown struct {
		Document json.RawMessage `json:"document"`
		AddedAt  string          `json:"added_at"`
	}
	if converted, err := resource.ToJSON(text); err == nil && json.Unmarshal(converted, &shown) == nil && shown.Document != nil && shown.AddedAt != "" {
		return shown.Document, strictjson.Options{}.Check(converted)
	}
	return text, nil
}
