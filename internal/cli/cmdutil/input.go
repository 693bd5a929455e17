package cmdutil

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/moduledir"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/shipped"
	"muster.internal/internal/proto/textfile"
)

// maxFileSize is the maximum size of a file or of standard input, in bytes.
const maxFileSize = 16 << 20

// Open opens a file, or standard input for "-".
func (a *App) Open(path string) (io.ReadCloser, error) {
	if path == "-" {
		return io.NopCloser(a.Stdin), nil
	}
	return os.Open(a.Abs(path))
}

// ReadFile reads a file, or standard input for "-".
func (a *App) ReadFile(path string) ([]byte, error) {
	in, err := a.Open(path)
	if err != nil {
		return nil, err
	}
	defer in.Close()
	b, err := textfile.ReadAll(in, maxFileSize)
	if err != nil {
		return nil, err
	}
	if len(b) > maxFileSize {
		return nil, fmt.Errorf("%s is larger than %s", path, display.Size(maxFileSize))
	}
	return b, nil
}

// ReadInput reads the given file, or standard input for "-". It also returns a name for the input, to
// use in error messages. A file is read whole. From standard input it reads at most limit+1 bytes, so
// that the caller can detect oversized input.
func (a *App) ReadInput(file string, limit int64) (name string, text []byte, err error) {
	if file == "-" {
		text, err = textfile.ReadAll(a.Stdin, limit)
		return "standard input", text, err
	}
	text, err = textfile.From(os.ReadFile(a.Abs(file)))
	if errors.Is(err, fs.ErrNotExist) {
		err = Usagef("file %s not found", display.Clean(file))
	}
	return file, text, err
}

// IsDir reports whether path is a directory.
func (a *App) IsDir(path string) bool {
	info, err := os.Stat(a.Abs(path))
	return err == nil && info.IsDir()
}

// ReadSSHKeys returns the public keys in the file that --ssh-key names.
func (a *App) ReadSSHKeys(path string) ([]string, error) {
	// Detect a key that was given in place of a path, because ReadFile's error would print the key.
	if strings.Contains(path, "PRIVATE KEY") {
		return nil, Usagef("--ssh-key: this is a private key; give the path of the matching .pub file")
	}
	if strings.Contains(path, " AAAA") {
		return nil, Usagef("--ssh-key takes a file, not the key itself; give the path of the .pub file, or pipe the key to --ssh-key -")
	}
	file, err := a.ReadFile(path)
	if err != nil {
		return nil, err
	}
	if bytes.Contains(file, []byte("PRIVATE KEY")) { // A private key must never be sent to the server.
		return nil, Usagef("--ssh-key: %s contains a private key; use the matching .pub file", path)
	}
	keys := api.ParseAuthorizedKeys(string(file))
	if len(keys) == 0 {
		return nil, Usagef("--ssh-key: %s contains no key", path)
	}
	return keys, nil
}

// ReadSecretValue reads the value of the named secret from file, or from standard input if file is
// empty or "-". On a terminal it prompts for the value. If the value is a single line, its line ending
// is removed.
func (a *App) ReadSecretValue(ctx context.Context, name, file string) (string, error) {
	file = cmp.Or(file, "-")
	if file == "-" && a.Interactive {
		return a.PromptSecret(ctx, "Value for "+name+" (one line, hidden): ")
	}
	from, err := a.Open(file)
	if err != nil {
		return "", err
	}
	defer from.Close()
	return ReadInterruptibly(ctx, func() (string, error) {
		// Read up to the largest allowed value, two bytes for "\r\n", and one byte more, so that an
		// oversized value is rejected later instead of being truncated to a valid size here.
		const limit = api.MaxSecret + 3
		b, err := io.ReadAll(io.LimitReader(from, limit))

		// A single line, such as a password, loses any byte order mark, and is converted to UTF-8 if it is
		// UTF-16. Any other value may be a binary file, and keeps its exact bytes.
		decoded := textfile.Decode(b)
		if len(b) < limit && api.Printable(strings.TrimRight(string(decoded), "\r\n")) {
			b = decoded
		}
		if line, rest, ended := strings.Cut(string(b), "\n"); ended && rest == "" {
			return strings.TrimSuffix(line, "\r"), err
		}
		return string(b), err
	})
}

// SourceReader returns a function that reads the files to which the given module.yaml refers. It returns
// nil if the given file is not named module.yaml. If the map used is not nil, the function adds to it
// the absolute path of each file that it is asked for, other than a module.yaml.
func (a *App) SourceReader(file string, used map[string]bool) module.SourceReader {
	if filepath.Base(file) != module.DirectoryFile {
		return nil
	}
	return func(dir, name string) ([]byte, error) {
		isSibling := dir != "."
		dir = filepath.Join(filepath.Dir(a.Abs(file)), filepath.FromSlash(dir))
		if _, err := os.Readlink(dir); err == nil && isSibling {
			return nil, errors.New("the directory is a symbolic link")
		}
		name = filepath.FromSlash(name)
		if used != nil && name != module.DirectoryFile {
			used[filepath.Join(dir, name)] = true
		}
		text, err := readBelow(dir, name, module.MaxBytes+1)
		if p, ok := errors.AsType[*fs.PathError](err); ok {
			err = p.Err // Drop the path, because the caller's message names the file.
		}
		return text, err
	}
}

// readBelow reads at most limit bytes of the named regular file in dir. It fails if the name, or a
// symbolic link, leads outside dir.
func readBelow(dir, name string, limit int64) ([]byte, error) {
	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	info, err := root.Stat(name)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, errors.New("not a regular file")
	}
	f, err := root.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, limit))
}

// ReadModule reads and validates a module without contacting the server. file is a file, a module's
// directory, or "-". With the returned Document, the caller can add line numbers to the errors that
// the server finds later.
func (a *App) ReadModule(file string) (m module.Module, d Document, err error) {
	if file != "-" && a.IsDir(file) {
		dir := file
		file = filepath.Join(dir, module.DirectoryFile)
		if _, err := os.Stat(a.Abs(file)); errors.Is(err, fs.ErrNotExist) {
			return m, d, WithHint(Usagef("%s is a directory without a %s", dir, module.DirectoryFile),
				"to add every module in it: muster apply -f "+dir)
		}
	}
	d.Name, d.Text, err = a.ReadInput(file, module.MaxBytes)
	if slices.Contains(shipped.Names(), file) && errors.As(err, new(*UsageError)) {
		return m, d, WithHint(err, "to add the built-in module with this name: muster module add --shipped "+file)
	}
	if err != nil {
		return m, d, err
	}
	definition := moduledir.Document{File: d.Name, Root: parseMapping(d.Text)}
	if definition.Root != nil && definition.UsesVariables() {
		m, err = a.expandModule(&d, definition)
		return m, d, err
	}
	text, err := unwrapModuleVersion(&d)
	if err != nil {
		return m, d, err
	}
	m, err = module.ParseWith(d.Name, text, func(converted []byte) (module.Module, []resource.FieldError) {
		return shipped.Decode(converted, a.SourceReader(file, nil))
	})
	a.WarnOfJinja(d.Name, m.Resources)
	return m, d, d.Locate(err)
}

// parseMapping returns the root of text, or nil if text is anything but one YAML or JSON mapping.
func parseMapping(text []byte) *yaml.Node {
	var document, second yaml.Node
	in := yaml.NewDecoder(bytes.NewReader(text))
	if in.Decode(&document) != nil {
		return nil
	}
	hasSecond := in.Decode(&second) != io.EOF && (second.IsZero() || second.Content[0].Tag != "!!null")
	if hasSecond || document.Content[0].Kind != yaml.MappingNode {
		return nil
	}
	return document.Content[0]
}

// expandModule returns the plain module that a definition with variables describes.
func (a *App) expandModule(d *Document, definition moduledir.Document) (module.Module, error) {
	if definition.IsBase() {
		return module.Module{}, WithHint(Usagef("%s has no name, so it is only a base for other modules", d.Name),
			fmt.Sprintf("to use it, add a file such as: {module: NAME, from: %s, vars: {}}", filepath.Dir(d.Name)))
	}
	expansion, errs := moduledir.Expand(definition, func(file string) module.SourceReader { return a.SourceReader(file, nil) })
	if len(errs) > 0 {
		return module.Module{}, InvalidInput(d.Name, errs)
	}
	for _, warning := range expansion.Warnings {
		a.Warn(a.Stderr, "%s", warning)
	}
	a.WarnOfJinja(d.Name, expansion.Module.Resources)
	d.expansion = expansion
	return expansion.Module, nil
}

// WarnOfJinja warns of each plain template among the resources of a file that has a Jinja statement.
func (a *App) WarnOfJinja(file string, resources []resource.Resource) {
	for _, warning := range moduledir.TemplateWarnings(resources) {
		a.Warn(a.Stderr, "%s: %s", file, warning)
	}
}

// unwrapModuleVersion returns the module definition in d. If d holds the output of "module show -o json"
// or "-o yaml", the definition is its "document" field. Otherwise it is the whole text of d.
func unwrapModuleVersion(d *Document) ([]byte, error) {
	var shown struct {
		Document json.RawMessage `json:"document"`
		AddedAt  string          `json:"added_at"`
	}
	converted, err := resource.ToJSON(d.Text)
	if err != nil {
		return d.Text, nil // The module parser reports the syntax error.
	}
	if json.Unmarshal(converted, &shown) == nil && shown.Document != nil && shown.AddedAt != "" {
		return d.Unwrap("document", shown.Document)
	}
	return d.Text, nil
}
