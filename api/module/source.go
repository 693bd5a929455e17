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

// DirectoryFile is the name of the file that defines the module in a module directory.
const DirectoryFile = "module.yaml"

// A SourceReader reads a file of a module directory. dir is "." for the module's own
// directory, or "../NAME" for a sibling directory. name is a clean relative path, and the reader
// must not follow a symbolic link out of dir.
type SourceReader func(dir, name string) ([]byte, error)

// inlineSources replaces the source or template_source field of each file resource in m with the
// content of the file that the field names.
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
			if err != nil {
				errs = append(errs, resourceError(ResourceListFields[i], list, k, field, err.Error()))
				continue
			}
			size += n
			if size > MaxBytes {
				message := fmt.Sprintf("the module's files are larger than %d MiB; download large files with url and sha256", MaxBytes>>20)
				return append(errs, resourceError(ResourceListFields[i], list, k, field, message))
			}
		}
	}
	return errs
}

// inlineSource replaces the Source or TemplateSource of f, if it has one, with the content of the
// named file. It returns the size of that file in bytes.
func inlineSource(f *resource.File, read SourceReader) (size int, err error) {
	name := cmp.Or(f.Source, f.TemplateSource)
	if name == "" {
		return 0, nil
	}
	hasBothSources := f.Source != "" && f.TemplateSource != ""
	if hasBothSources || cmp.Or(f.Content, f.ContentBase64, f.Template, f.URL) != "" {
		return 0, errors.New("the file already has other content")
	}
	text, err := ReadSource(name, read)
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
	f.Empty = len(text) == 0
	return len(text), nil
}

// ReadSource returns the content of the named file, which must be in the module's directory or in
// a sibling directory that also holds a module. Without this limit, someone else's module could
// name an operator's private file, and adding the module would upload that file.
func ReadSource(name string, read SourceReader) ([]byte, error) {
	errOutside := errors.New("the path must be below the module's directory, or be ../NAME/FILE in another module's")
	// On Windows, a backslash or a drive letter could lead out of the directory.
	isCleanRelative := !path.IsAbs(name) && path.Clean(name) == name && !strings.ContainsAny(name, `\:`)
	if !isCleanRelative || name == "." || name == ".." {
		return nil, errOutside
	}
	rest, isInSibling := strings.CutPrefix(name, "../")
	if !isInSibling {
		return read(".", name)
	}
	sibling, name, found := strings.Cut(rest, "/")
	if !found || sibling == ".." {
		return nil, errOutside
	}
	if _, err := read("../"+sibling, DirectoryFile); err != nil {
		return nil, errOutside // the sibling is not a module directory
	}
	return read("../"+sibling, name)
}
