package cmdutil

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/textfile"
)

// maxFile is the maximum size of a file or of standard input, in bytes.
const maxFile = 16 << 20

// ReadFile reads a file, or standard input for "-".
func (a *App) ReadFile(path string) ([]byte, error) {
	in := a.Stdin
	if path != "-" {
		f, err := os.Open(a.Abs(path))
		if err != nil {
			return nil, err
		}
		defer f.Close()
		in = f
	}
	b, err := textfile.ReadAll(in, maxFile)
	if err == nil && len(b) > maxFile {
		err = fmt.Errorf("%s is larger than %s", path, display.Size(maxFile))
	}
	return b, err
}

// ReadInput reads file, or standard input if file is "-", and returns the name to use
// in errors. It reads one byte beyond the limit from standard input, so that the caller
// can detect oversized input.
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

func (a *App) IsDir(path string) bool {
	info, err := os.Stat(a.Abs(path))
	return err == nil && info.IsDir()
}

// ReadSSHKeys returns the public keys in the file that --ssh-key names.
func (a *App) ReadSSHKeys(path string) ([]string, error) {
	// The error of readFile would print a key that was given in place of its file.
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
	if bytes.Contains(file, []byte("PRIVATE KEY")) { // it must not leave this computer
		return nil, Usagef("--ssh-key: %s contains a private key; use the matching .pub file", path)
	}
	keys := api.ParseAuthorizedKeys(string(file))
	if len(keys) == 0 {
		return nil, Usagef("--ssh-key: %s contains no key", path)
	}
	return keys, nil
}

// ReadSecretValue reads a secret's value. It reads slightly past the size limit, so
// that an oversized value is rejected instead of truncated.
func (a *App) ReadSecretValue(ctx context.Context, name, file string) (string, error) {
	from := a.Stdin
	switch {
	case file != "" && file != "-":
		f, err := os.Open(a.Abs(file))
		if err != nil {
			return "", err
		}
		defer f.Close()
		from = f
	case a.Interactive:
		return a.PromptSecret(ctx, "Value for "+name+" (one line, hidden): ")
	}
	return ReadInterruptibly(ctx, func() (string, error) {
		b, err := io.ReadAll(io.LimitReader(from, api.MaxSecret+3))
		// Only a single line, such as a password, is converted. Other values may be files.
		if line := strings.TrimRight(string(textfile.Decode(b)), "\r\n"); len(b) < api.MaxSecret+3 && api.Printable(line) {
			b = textfile.Decode(b)
		}
		if line, rest, ended := strings.Cut(string(b), "\n"); ended && rest == "" {
			return strings.TrimSuffix(line, "\r"), err
		}
		return string(b), err
	})
}
