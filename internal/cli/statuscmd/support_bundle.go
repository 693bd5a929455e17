package statuscmd

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"runtime"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// SupportBundle returns the command "muster support-bundle".
func SupportBundle(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "support-bundle [FILE]",
		Short: "Collect diagnostic data into an archive without secrets",
		Long: `Write a .tar.gz archive for someone who helps you with a problem. It holds versions,
the results of "muster doctor" and "muster status", the configuration, metrics, the newest
1,000 events of the audit log, and the machines and nodes.

Only listed fields are copied. The archive has no secrets, keys, tokens, passwords,
declarations, module definitions, kernel arguments, provider or webhook URLs, labels, notes
or logs. It does have host names, addresses, serial numbers and operators' names.

A part that cannot be read is left out with a warning, so the command also works while the
control plane is down. It never overwrites a file.`,
		Example: `  muster support-bundle
  muster support-bundle /tmp/case-1234.tar.gz`,
		RunE: func(c *cobra.Command, args []string) error {
			now := a.Now().UTC()
			path := "muster-support-" + now.Format("20060102T150405Z") + ".tar.gz"
			if len(args) > 0 {
				path = args[0]
			}
			b, err := collectBundle(c.Context(), a, now)
			if err != nil {
				return err
			}
			if err := b.save(a.Abs(path)); errors.Is(err, fs.ErrExist) {
				return fmt.Errorf("cannot write the support bundle: %s already exists; choose another name", path)
			} else if err != nil {
				return fmt.Errorf("cannot write the support bundle: %w", err)
			}
			for _, name := range slices.Sorted(maps.Keys(b.Missing)) {
				a.Warn(a.Stderr, "left out %s: %s", name, b.Missing[name])
			}
			return a.PrintResultf(map[string]any{"file": path, "files": b.Files, "missing": b.Missing},
				"wrote %s; it has no secrets, but it names your hosts, addresses and operators", path)
		},
	}
}

// A supportBundle is an archive in the making. Its exported fields are its manifest.
type supportBundle struct {
	CreatedAt time.Time         `json:"created_at"`
	Files     []string          `json:"files"`
	Missing   map[string]string `json:"missing"` // the reason, by file name

	contents [][]byte // in the order of Files
}

// add adds a file. A value that is not a []byte is encoded as JSON.
func (b *supportBundle) add(name string, v any) error {
	content, raw := v.([]byte)
	if !raw {
		var text bytes.Buffer
		if err := cmdutil.WriteJSON(&text, v); err != nil {
			return fmt.Errorf("cannot encode %s: %w", name, err)
		}
		content = text.Bytes()
	}
	b.Files, b.contents = append(b.Files, name), append(b.contents, content)
	return nil
}

func collectBundle(ctx context.Context, a *cmdutil.App, now time.Time) (*supportBundle, error) {
	e, err := examine(ctx, a)
	if err != nil {
		return nil, err
	}
	b := &supportBundle{CreatedAt: now, Missing: map[string]string{}}
	versions := map[string]any{"muster": api.Version{Version: api.Build, Capability: api.Capability}, "platform": runtime.GOOS + "/" + runtime.GOARCH}
	if e.server != nil {
		versions["musterd"] = api.Version{Version: e.server.Version, Capability: e.server.Capability, Time: e.server.Time}
	}
	if err := errors.Join(b.add("versions.json", versions), b.add("doctor.json", e.Diagnosis)); err != nil {
		return nil, err
	}
	for _, part := range bundleParts {
		if e.stopped != "" { // each call would only time out or be refused again
			b.Missing[part.file] = "see the failed checks in doctor.json"
		} else if v, err := part.read(ctx, a.Client); err != nil {
			b.Missing[part.file] = describeFailure(err)
		} else if err := b.add(part.file, v); err != nil {
			return nil, err
		}
	}
	return b, errors.Join(ctx.Err(), b.add("manifest.json", b))
}

// save writes the archive to a new file that only its owner can read.
func (b *supportBundle) save(path string) (err error) {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		if err = errors.Join(err, f.Close()); err != nil {
			os.Remove(path)
		}
	}()
	compressed := gzip.NewWriter(f)
	archive := tar.NewWriter(compressed)
	for i, name := range b.Files {
		if err := archive.WriteHeader(&tar.Header{Name: "muster-support/" + name, Mode: 0o600, Size: int64(len(b.contents[i])), ModTime: b.CreatedAt}); err != nil {
			return err
		}
		if _, err := archive.Write(b.contents[i]); err != nil {
			return err
		}
	}
	return errors.Join(archive.Close(), compressed.Close())
}
