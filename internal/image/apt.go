package image

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/toolout"
)

// apt downloads packages without installing them, and does not need root. It keeps package lists
// of its own, because an image's release, architecture and components need not be this
// system's.
type apt struct {
	work    string // cache directory
	release string
	arch    string
	logf    func(format string, args ...any)
	// archives returns the sources.list lines.
	archives func(ctx context.Context) ([]string, error)
}

// state returns the path of a file among apt's lists and caches.
func (a *apt) state(name string) string {
	return filepath.Join(a.work, "apt-"+a.release+"-"+a.arch, name)
}

// A deb is a downloaded and verified package file.
type deb struct{ name, version, file, sum string }

// fetch downloads the packages and the libraries that they depend on. The argument kernel names a
// metapackage. fetch also downloads the kernel package that it currently depends on, and returns that
// package's name.
func (a *apt) fetch(ctx context.Context, kernel string, names []string) (debs []deb, kernelPackage string, err error) {
	if err := a.updateLists(ctx); err != nil {
		return nil, "", err
	}
	if _, err := exec.LookPath("kmod"); err != nil {
		return nil, "", errNoKmod
	}
	if kernelPackage, err = a.resolveKernel(ctx, kernel); err != nil {
		return nil, "", err
	}
	all, err := a.withLibraries(ctx, names)
	if err != nil {
		return nil, "", err
	}
	debs, err = a.download(ctx, append(all, kernelPackage))
	return debs, kernelPackage, err
}

// resolveKernel returns the package that a kernel metapackage currently depends on.
func (a *apt) resolveKernel(ctx context.Context, meta string) (string, error) {
	deps, err := a.dependencies(ctx, meta)
	if err != nil {
		return "", err
	}
	for _, d := range deps {
		if strings.HasPrefix(d, "linux-image-") {
			return d, nil
		}
	}
	return "", fmt.Errorf("package %s depends on no linux-image package: %s", meta, strings.Join(deps, ", "))
}

// withLibraries returns the named packages and the libraries that they depend on, directly or not.
// Other dependencies are left out, because the packages go into an initrd, which does not need them.
func (a *apt) withLibraries(ctx context.Context, names []string) ([]string, error) {
	all, next := slices.Clone(names), names
	for len(next) > 0 {
		deps, err := a.dependencies(ctx, next...)
		if err != nil {
			return nil, err
		}
		next = nil
		for _, d := range deps {
			library := strings.HasPrefix(d, "lib") || strings.HasPrefix(d, "zlib")
			if library && !slices.Contains(all, d) {
				all = append(all, d)
				next = append(next, d)
			}
		}
	}
	slices.Sort(all)
	return all, nil
}

// dependencies returns the direct dependencies of the packages, taking the first of any
// alternatives.
func (a *apt) dependencies(ctx context.Context, names ...string) ([]string, error) {
	out, err := a.run(ctx, "", "apt-cache", append([]string{"show", "--no-all-versions"}, names...)...)
	if err != nil {
		return nil, fmt.Errorf("package %s: %w", strings.Join(names, " "), err)
	}
	return parseDepends(out), nil
}

// parseDepends returns the package names in the Depends and Pre-Depends fields of apt-cache's output.
func parseDepends(record string) []string {
	var deps []string
	for line := range strings.Lines(record) {
		k, v, _ := strings.Cut(line, ": ")
		if k != "Depends" && k != "Pre-Depends" {
			continue
		}
		for d := range strings.SplitSeq(v, ",") {
			d, _, _ = strings.Cut(strings.TrimSpace(d), "|") // drop the other alternatives
			d, _, _ = strings.Cut(strings.TrimSpace(d), " ") // drop the version constraint
			d, _, _ = strings.Cut(d, ":")                    // drop the architecture
			if d != "" {
				deps = append(deps, d)
			}
		}
	}
	return deps
}

// uriLine matches one package in the output of `apt-get --print-uris`.
var uriLine = regexp.MustCompile(`^'([^']+)' (\S+) (\d+) SHA256:([0-9a-f]{64})$`)

// download returns the verified files of the named packages, and downloads those that the cache lacks.
func (a *apt) download(ctx context.Context, names []string) ([]deb, error) {
	dir := filepath.Join(a.work, "debs")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	// Run outside dir, because apt-get omits files that exist in its working directory.
	out, err := a.run(ctx, a.work, "apt-get", append([]string{"download", "--print-uris"}, names...)...)
	if err != nil {
		return nil, err
	}
	debs, err := parseURIs(out, dir)
	if err != nil {
		return nil, err
	}
	if len(debs) != len(names) {
		return nil, fmt.Errorf("apt-get found only %d of %d packages: %s", len(debs), len(names), strings.Join(names, " "))
	}
	var want []string
	for _, d := range debs {
		if fileSum(d.file) != d.sum {
			want = append(want, d.name+"="+d.version)
		}
	}
	if len(want) == 0 {
		return debs, nil
	}
	a.logf("downloading %s", api.Count(len(want), "package"))
	if _, err := a.run(ctx, dir, "apt-get", append([]string{"download"}, want...)...); err != nil {
		return nil, err
	}
	for _, d := range debs {
		if got := fileSum(d.file); got != d.sum {
			return nil, fmt.Errorf("package file %s does not match the package list (SHA-256 %s, expected %s)", d.file, got, d.sum)
		}
	}
	return debs, nil
}

// parseURIs returns the packages that the output of `apt-get --print-uris` lists, with their files in dir.
func parseURIs(out, dir string) ([]deb, error) {
	var debs []deb
	for line := range strings.Lines(out) {
		match := uriLine.FindStringSubmatch(strings.TrimSpace(line))
		if match == nil {
			continue
		}
		file, sum := match[2], match[4]
		part := strings.SplitN(file, "_", 3) // NAME_VERSION_ARCH.deb
		if len(part) != 3 || filepath.Base(file) != file {
			return nil, fmt.Errorf("apt-get returned an invalid package file name %q", file)
		}
		version, err := url.PathUnescape(part[1]) // apt writes the colon after an epoch as %3a
		if err != nil {
			return nil, fmt.Errorf("apt-get returned an invalid package file name %q", file)
		}
		debs = append(debs, deb{name: part[0], version: version, file: filepath.Join(dir, file), sum: sum})
	}
	slices.SortFunc(debs, func(x, y deb) int { return strings.Compare(x.name, y.name) })
	return debs, nil
}

// fileSum returns a file's SHA-256 hash in hex, or "" if the file cannot be read.
func fileSum(name string) string {
	f, err := os.Open(name)
	if err != nil {
		return ""
	}
	defer f.Close()
	h := sha256.New()
	if _, err := io.Copy(h, f); err != nil {
		return ""
	}
	return hex.EncodeToString(h.Sum(nil))
}

// unpack extracts the packages into a cache directory and returns it. The same packages
// always use the same directory.
func (a *apt) unpack(ctx context.Context, debs []deb) (string, error) {
	id := sha256.New()
	for _, d := range debs {
		fmt.Fprintln(id, d.sum)
	}
	root := filepath.Join(a.work, "root-"+hex.EncodeToString(id.Sum(nil))[:16])
	if _, err := os.Stat(root); err == nil {
		return root, nil
	}
	a.logf("unpacking %s", api.Count(len(debs), "package"))
	tmp, err := os.MkdirTemp(a.work, "unpacking-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(tmp)
	for _, d := range debs {
		if _, err := a.run(ctx, "", "dpkg-deb", "-x", d.file, tmp); err != nil {
			return "", err
		}
	}
	if err := linkMergedDirs(tmp); err != nil {
		return "", err
	}
	if err := os.Rename(tmp, root); err != nil {
		if _, statErr := os.Stat(root); statErr == nil {
			return root, nil // a concurrent build created it first
		}
		return "", err
	}
	return root, nil
}

// linkMergedDirs lets callers find a file at its traditional path, although Debian 13's
// packages have all their files below /usr.
func linkMergedDirs(root string) error {
	for _, d := range []string{"bin", "sbin", "lib", "lib64"} {
		if err := os.Symlink("usr/"+d, filepath.Join(root, d)); err != nil && !errors.Is(err, os.ErrExist) {
			return err
		}
	}
	return nil
}

// updateLists downloads the package lists. If that fails, it falls back on the lists that an earlier
// build downloaded from the same sources, so that a build works without a network.
func (a *apt) updateLists(ctx context.Context) error {
	for _, d := range []string{"lists/partial", "cache/archives/partial"} {
		if err := os.MkdirAll(a.state(d), 0o755); err != nil {
			return err
		}
	}
	lines, err := a.archives(ctx)
	if err != nil {
		return err
	}
	sources := []byte(strings.Join(lines, "\n") + "\n")
	if err := errors.Join(os.WriteFile(a.state("status"), nil, 0o644), os.WriteFile(a.state("sources.list"), sources, 0o644)); err != nil {
		return err
	}
	_, err = a.run(ctx, "", "apt-get", "update", "--error-on=any")
	if err == nil {
		// Remember which sources the downloaded lists are from.
		return os.WriteFile(a.state("updated.list"), sources, 0o644)
	}
	if updated, _ := os.ReadFile(a.state("updated.list")); ctx.Err() == nil && bytes.Equal(updated, sources) {
		a.logf("cannot update the package lists (%v); using those of an earlier build", err)
		return nil
	}
	return fmt.Errorf("cannot download the package lists of Debian %s: %w; check the network and the mirror. "+
		"An image needs the release, its updates and its security archive; see muster image build --security-mirror", a.release, err)
}

// installSet returns the package files that would be downloaded to install a base system and the named
// packages. Each line has a file's name and size.
func (a *apt) installSet(ctx context.Context, names []string) (string, error) {
	args := []string{"install", "--print-uris", "--yes", "--no-install-recommends", "?essential", "?priority(required)", "apt"}
	out, err := a.run(ctx, "", "apt-get", append(args, names...)...)
	if err != nil {
		return "", err
	}
	var files []string
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) >= 3 && strings.HasPrefix(line, "'") {
			files = append(files, f[1]+" "+f[2]+"\n") // name with version, and size
		}
	}
	slices.Sort(files)
	return strings.Join(files, ""), nil
}

// run runs a tool and returns its standard output. On failure, the error includes the
// tool's error message.
func (a *apt) run(ctx context.Context, dir, tool string, args ...string) (string, error) {
	if strings.HasPrefix(tool, "apt-") {
		args = append(a.commonArgs(), args...)
	}
	c := exec.CommandContext(ctx, tool, args...)
	c.Dir = dir
	c.Env = append(os.Environ(), "LC_ALL=C", "DEBIAN_FRONTEND=noninteractive")
	var out, stderr bytes.Buffer
	c.Stdout, c.Stderr = &out, &stderr
	if err := c.Run(); err != nil {
		if ctx.Err() != nil {
			return "", ctx.Err()
		}
		return "", fmt.Errorf("%s: %s (%w)", tool, firstError(stderr.String()), err)
	}
	return out.String(), nil
}

func (a *apt) commonArgs() []string {
	args := []string{"-q"}
	for _, o := range []string{
		"APT::Sandbox::User=root", "Acquire::Retries=3", "APT::Architecture=" + a.arch, "APT::Architectures=" + a.arch,
		"Dir::State=" + a.state(""), "Dir::State::lists=" + a.state("lists"), "Dir::State::status=" + a.state("status"),
		"Dir::Cache=" + a.state("cache"), "Dir::Cache::pkgcache=pkgcache.bin", "Dir::Cache::srcpkgcache=srcpkgcache.bin",
		"Dir::Etc::sourcelist=" + a.state("sources.list"), "Dir::Etc::sourceparts=-",
		// Ignore this system's version pins and default release, which do not apply to the image's release.
		"Dir::Etc::preferences=-", "Dir::Etc::preferencesparts=-", "APT::Default-Release=",
		// Only the lists of packages are needed. Uncompressed, they are faster to query.
		"Acquire::Languages=none", "Acquire::GzipIndexes=false",
		"Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false", "Acquire::IndexTargets::deb::Contents-deb::DefaultEnabled=false",
	} {
		args = append(args, "-o", o)
	}
	return args
}

// firstError returns the first error line in the output of apt or dpkg.
func firstError(s string) string {
	for line := range strings.Lines(s) {
		if l := strings.TrimSpace(line); strings.HasPrefix(l, "E: ") || strings.HasPrefix(l, "dpkg") {
			return strings.TrimPrefix(l, "E: ")
		}
	}
	return toolout.Cause(s, 300)
}
