package module

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"path"
	"strings"
	"unicode/utf8"

	"muster.internal/api/resource"
)

// DirectoryFile is the name of the definition in a module that is a directory.
const DirectoryFile = "module.yaml"

// A SourceReader reads a file of a module directory. dir is "." for the module's own
// directory, or "../NAME" for one beside it. name is a clean relative path, and the reader
// must not follow a symbolic link out of dir.
type SourceReader func(dir, name string) ([]byte, error)

// inlineSources replaces each file's source and template_source with the content of the file
// that it names.
func (m *Module) inlineSources(read SourceReader) (errs []resource.FieldError) {
	size := 0
	for i, list := range m.ResourceLists() {
		for k := range list {
			if list[k].File == nil {
				continue
			}
			field := "file.source"
			if list[k].File.Source == "" {
				field = "file.template_source"
			}
			n, err := inlineSource(list[k].File, read)
			if size += n; err == nil && size > MaxBytes {
				err = fmt.Errorf("the module's files are larger than %d MiB; download large files with url and sha256", MaxBytes>>20)
			}
			if err != nil {
				errs = append(errs, resourceError(ResourceListFields[i], list, k, field, err.Error()))
			}
			if size > MaxBytes {
				return errs
			}
		}
	}
	return errs
}

func inlineSource(f *resource.File, read SourceReader) (size int, err error) {
	name := cmp.Or(f.Source, f.TemplateSource)
	if name == "" {
		return 0, nil
	}
	if f.Content+f.ContentBase64+f.Template+f.URL != "" || f.Source != "" && f.TemplateSource != "" {
		return 0, errors.New("the file already has other content")
	}
	text, err := readSource(name, read)
	if err != nil {
		return 0, fmt.Errorf("cannot read %q: %w", name, err)
	}
	switch isText := utf8.Valid(text); {
	case f.Source != "" && isText:
		f.Content = string(text)
	case f.Source != "":
		f.ContentBase64 = base64.StdEncoding.EncodeToString(text)
	case isText:
		f.Template = string(text)
	default:
		return 0, fmt.Errorf("%q is not UTF-8 text", name)
	}
	f.Source, f.TemplateSource = "", ""
	return len(text), nil
}

// readSource reads only within module directories, so that adding someone else's module
// cannot upload the operator's own files.
func readSource(name string, read SourceReader) ([]byte, error) {
	errOutside := errors.New("the path must be below the module's directory, or be ../NAME/FILE in another module's")
	if path.IsAbs(name) || path.Clean(name) != name || strings.ContainsAny(name, `\:`) || name == "." || name == ".." {
		return nil, errOutside
	}
	rest, isBeside := strings.CutPrefix(name, "../")
	if !isBeside {
		return read(".", name)
	}
	other, name, found := strings.Cut(rest, "/")
	if !found || other == ".." {
		return nil, errOutside
	}
	if _, err := read("../"+other, DirectoryFile); err != nil {
		return nil, errOutside
	}
	return read("../"+other, name)
}
