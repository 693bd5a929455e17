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
	"runtime"
	"slices"
	"strings"
)

// apt downloads packages without installing them, as any user. It uses private package
// lists if the system's are missing, stale or for another architecture.
type apt struct {
	work         string // cache directory
	arch         string
	logf         func(format string, args ...any)
	privateLists bool // use private package lists
	// archives returns the sources.list lines for the private lists. If it is nil, the
	// system's sources are used.
	archives func(ctx context.Context) ([]string, error)
}

// A deb is a downloaded and verified package file.
type deb struct{ name, version, file, sum string }

// fetch downloads the packages and the libraries that they depend on. kernel is a
// metapackage; fetch also returns the package that it currently resolves to.
func (a *apt) fetch(ctx context.Context, kernel string, names []string) (debs []deb, kernelPackage string, err error) {
	for _, tool := range []string{"apt-get", "apt-cache", "dpkg-deb"} {
		if _, err := exec.LookPath(tool); err != nil {
			return nil, "", fmt.Errorf("%s not found: building an image requires Debian or a derivative", tool)
		}
	}
	if a.arch != runtime.GOARCH || a.archives != nil {
		if err := a.updateLists(ctx); err != nil {
			return nil, "", err
		}
	}
	debs, kernelPackage, err = a.tryFetch(ctx, kernel, names)
	if err == nil || a.privateLists || ctx.Err() != nil {
		return debs, kernelPackage, err
	}
	a.logf("cannot use the system's package lists (%v); downloading private lists", err)
	if err := a.updateLists(ctx); err != nil {
		return nil, "", err
	}
	return a.tryFetch(ctx, kernel, names)
}

func (a *apt) tryFetch(ctx context.Context, meta string, names []string) ([]deb, string, error) {
	kernel, err := a.resolveKernel(ctx, meta)
	if err != nil {
		return nil, "", err
	}
	all, err := a.withLibraries(ctx, names)
	if err != nil {
		return nil, "", err
	}
	debs, err := a.download(ctx, append(all, kernel))
	return debs, kernel, err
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

// withLibraries returns the packages and their transitive library dependencies. An
// initrd needs no other dependencies.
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
				all, next = append(all, d), append(next, d)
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

func parseDepends(record string) []string {
	var deps []string
	for line := range strings.Lines(record) {
		k, v, _ := strings.Cut(line, ": ")
		if k != "Depends" && k != "Pre-Depends" {
			continue
		}
		for d := range strings.SplitSeq(v, ",") {
			d, _, _ = strings.Cut(strings.TrimSpace(d), "|")
			d, _, _ = strings.Cut(strings.TrimSpace(d), " ")
			d, _, _ = strings.Cut(d, ":")
			if d != "" {
				deps = append(deps, d)
			}
		}
	}
	return deps
}

// uriLine matches one package in the output of `apt-get --print-uris`.
var uriLine = regexp.MustCompile(`^'([^']+)' (\S+) (\d+) SHA256:([0-9a-f]{64})$`)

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
	a.logf("downloading %d packages: %s", len(want), strings.Join(want, " "))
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

func parseURIs(out, dir string) ([]deb, error) {
	var debs []deb
	for line := range strings.Lines(out) {
		f := uriLine.FindStringSubmatch(strings.TrimSpace(line))
		if f == nil {
			continue
		}
		part := strings.SplitN(f[2], "_", 3)
		if len(part) != 3 || filepath.Base(f[2]) != f[2] {
			return nil, fmt.Errorf("apt-get returned an invalid package file name %q", f[2])
		}
		version, err := url.PathUnescape(part[1])
		if err != nil {
			return nil, fmt.Errorf("apt-get returned an invalid package file name %q", f[2])
		}
		debs = append(debs, deb{part[0], version, filepath.Join(dir, f[2]), f[4]})
	}
	slices.SortFunc(debs, func(x, y deb) int { return strings.Compare(x.name, y.name) })
	return debs, nil
}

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
	a.logf("unpacking %d packages", len(debs))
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
	if err := os.Rename(tmp, root); err != nil {
		if _, there := os.Stat(root); there == nil {
			return root, nil // a concurrent build created it first
		}
		return "", err
	}
	return root, nil
}

// updateLists downloads private package lists and switches to them.
func (a *apt) updateLists(ctx context.Context) error {
	a.privateLists = true
	for _, d := range []string{"apt/state/lists/partial", "apt/cache/archives/partial"} {
		if err := os.MkdirAll(filepath.Join(a.work, d), 0o755); err != nil {
			return err
		}
	}
	if err := os.WriteFile(filepath.Join(a.work, "apt/status"), nil, 0o644); err != nil {
		return err
	}
	if a.archives != nil {
		lines, err := a.archives(ctx)
		if err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(a.work, "apt/sources.list"), []byte(strings.Join(lines, "\n")+"\n"), 0o644); err != nil {
			return err
		}
	}
	if _, err := a.run(ctx, "", "apt-get", "update"); err != nil {
		return fmt.Errorf("cannot download package lists (check the network): %w", err)
	}
	return nil
}

// installSet returns the package files that installing names on an empty system would
// download, one per line.
func (a *apt) installSet(ctx context.Context, names []string) (string, error) {
	nothing := filepath.Join(a.work, "nothing")
	if err := os.WriteFile(nothing, nil, 0o644); err != nil {
		return "", err
	}
	args := []string{"-o", "Dir::State::status=" + nothing, "install", "--print-uris", "--yes", "--no-install-recommends", "?essential", "?priority(required)", "apt"}
	out, err := a.run(ctx, "", "apt-get", append(args, names...)...)
	if err != nil {
		return "", err
	}
	var files []string
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) == 4 && strings.HasPrefix(line, "'") {
			files = append(files, f[1]+" "+f[3]+"\n")
		}
	}
	slices.Sort(files)
	return strings.Join(files, ""), nil
}

// aptSources returns sources.list lines for this system's release, from o.Mirror if
// set. They include the main component and, for OpenZFS, contrib, which few systems
// enable.
func (o Options) aptSources(ctx context.Context) ([]string, error) {
	components := "main"
	if o.ZFS == "openzfs" {
		components = "main contrib"
	}
	if o.Mirror != "" {
		suite, err := releaseCodename()
		return []string{"deb " + o.Mirror + " " + suite + " " + components}, err
	}
	lines, err := systemArchives(ctx, "deb $(REPO_URI) $(RELEASE) "+components, "Created-By: Packages", "Component: main", "Origin: Debian")
	if err == nil && len(lines) == 0 {
		err = errors.New("apt has no Debian source or no package lists on this system: run apt-get update, or specify a mirror")
	}
	return lines, err
}

// releaseCodename returns this system's release codename from os-release(5).
func releaseCodename() (string, error) {
	b, err := os.ReadFile("/etc/os-release")
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(b)) {
		if v, ok := strings.CutPrefix(strings.TrimSpace(line), "VERSION_CODENAME="); ok {
			return strings.Trim(v, `"`), nil
		}
	}
	return "", errors.New("/etc/os-release has no VERSION_CODENAME")
}

// systemArchives returns this system's apt sources in the given format, without
// duplicates.
func systemArchives(ctx context.Context, format string, which ...string) ([]string, error) {
	c := exec.CommandContext(ctx, "apt-get", append([]string{"indextargets", "--format", format}, which...)...)
	c.Env = append(os.Environ(), "LC_ALL=C")
	out, err := c.Output()
	if err != nil {
		return nil, fmt.Errorf("listing this system's apt sources: %w", err)
	}
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	slices.Sort(lines)
	return slices.DeleteFunc(slices.Compact(lines), func(l string) bool { return l == "" }), nil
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
	o := []string{"-q", "-o", "APT::Sandbox::User=root", "-o", "Acquire::Retries=3",
		// Use a private package cache, because only root can write the system's.
		"-o", "Dir::Cache::pkgcache=" + filepath.Join(a.work, a.arch+"-pkgcache.bin"),
		"-o", "Dir::Cache::srcpkgcache=" + filepath.Join(a.work, a.arch+"-srcpkgcache.bin")}
	if a.privateLists {
		o = append(o, "-o", "APT::Architecture="+a.arch, "-o", "APT::Architectures="+a.arch,
			"-o", "Dir::State="+filepath.Join(a.work, "apt/state"),
			"-o", "Dir::State::status="+filepath.Join(a.work, "apt/status"),
			"-o", "Dir::Cache="+filepath.Join(a.work, "apt/cache"))
	}
	if a.archives != nil {
		o = append(o, "-o", "Dir::Etc::sourcelist="+filepath.Join(a.work, "apt/sources.list"), "-o", "Dir::Etc::sourceparts=-")
	}
	return o
}

func firstError(s string) string {
	for line := range strings.Lines(s) {
		if l := strings.TrimSpace(line); strings.HasPrefix(l, "E: ") || strings.HasPrefix(l, "dpkg") {
			return strings.TrimPrefix(l, "E: ")
		}
	}
	s = strings.TrimSpace(s)
	if len(s) > 300 {
		s = s[:300] + "…"
	}
	return s
}
