package image

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"muster.internal/internal/domain/boot"
	"muster.internal/internal/sys/atomicfile"
)

// loadersRelease is the first Debian release whose ipxe package has arm64 loaders (Debian 12's has none).
// loadersVersion is the version of that package that muster is tested with, and loadersSum its SHA-256.
const (
	loadersRelease = "trixie"
	loadersVersion = "1.21.1+git20250501.dad20602+dfsg-1"
	loadersSum     = "eeaca79dbde0fb86c102bf1d362c6f6a67ed0ddab38b3dd12e1b332339f5dd99"
)

// debianKeys is the keyring for Debian's package indexes. On an up-to-date Debian 12 it also has
// the keys of Debian 13, so it can verify the indexes of loadersRelease.
const debianKeys = "/usr/share/keyrings/debian-archive-keyring.gpg"

// LoaderOptions configures FetchLoaders.
type LoaderOptions struct {
	Dir      string    // destination; created if necessary
	Cache    string    // same default as Options.Cache
	Progress io.Writer // receives one line per step; may be nil
}

// FetchLoaders copies the iPXE loaders and the signed shim and GRUB to o.Dir, and returns their file
// names. It extracts them from the packages of loadersRelease on this system's apt mirror, and installs
// nothing.
//
// For iPXE, it prefers the tested version and verifies its pinned SHA-256. If the mirror
// no longer has that version, it uses the release's current one, verified against apt's
// index and this system's Debian keys.
func FetchLoaders(ctx context.Context, o LoaderOptions) ([]string, error) {
	if o.Progress == nil {
		o.Progress = io.Discard
	}
	logf := func(format string, args ...any) { fmt.Fprintf(o.Progress, format+"\n", args...) }
	cache, err := cacheDir(o.Cache)
	if err != nil {
		return nil, err
	}
	cache = filepath.Join(cache, "loaders") // a separate directory, because the package lists differ from those of image builds
	unlock, err := lockCache(ctx, cache, logf)
	if err != nil {
		return nil, err
	}
	defer unlock()
	a := &apt{work: cache, release: loadersRelease, arch: runtime.GOARCH, archives: newerDebian, logf: logf}
	d, err := a.fetchIPXE(ctx)
	if err != nil {
		return nil, err
	}
	root, err := a.unpack(ctx, []deb{d})
	if err != nil {
		return nil, err
	}
	names, err := copyLoaders(filepath.Join(root, "usr/lib/ipxe"), o.Dir)
	if err != nil {
		return nil, err
	}
	logf("ipxe %s: %s are in %s", d.version, strings.Join(names, ", "), o.Dir)
	for _, chain := range boot.SignedChains {
		l, err := FetchSignedLoaders(ctx, o.Cache, Mirrors{}, chain.Arch, logf)
		if err != nil {
			return nil, err
		}
		if err := errors.Join(installLoader(l.NetGRUB, o.Dir, chain.GRUB), installLoader(l.Shim, o.Dir, chain.Shim)); err != nil {
			return nil, err
		}
		logf("%s: %s, %s are in %s", l.Versions, chain.Shim, chain.GRUB, o.Dir)
		names = append(names, chain.Shim, chain.GRUB)
	}
	return names, nil
}

// installLoader copies a file into dir. It replaces an existing file atomically, because
// a booter may be reading it.
func installLoader(from, dir, name string) error {
	b, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return atomicfile.Replace(filepath.Join(dir, name), b, 0o644) // the booter reads the file as an unprivileged user
}

// fetchIPXE returns the verified ipxe package, downloading it if it is not cached.
func (a *apt) fetchIPXE(ctx context.Context) (deb, error) {
	cached := filepath.Join(a.work, "debs", "ipxe_"+loadersVersion+"_all.deb")
	if fileSum(cached) == loadersSum {
		return deb{name: "ipxe", version: loadersVersion, file: cached, sum: loadersSum}, nil
	}
	if err := a.updateLists(ctx); err != nil {
		return deb{}, err
	}
	debs, err := a.download(ctx, []string{"ipxe=" + loadersVersion})
	if err == nil {
		if debs[0].sum != loadersSum {
			return deb{}, fmt.Errorf("refusing to use the mirror's ipxe %s: its SHA-256 is %s, want %s", loadersVersion, debs[0].sum, loadersSum)
		}
		return debs[0], nil
	}
	a.logf("this mirror no longer has ipxe %s (%v); using the current version from %s", loadersVersion, err, loadersRelease)
	if debs, err = a.download(ctx, []string{"ipxe"}); err != nil {
		return deb{}, err
	}
	return debs[0], nil
}

// newerDebian returns a sources.list line for loadersRelease on this system's Debian
// mirror.
func newerDebian(ctx context.Context) ([]string, error) {
	lines, err := systemArchives(ctx, "$(ORIGIN)|$(LABEL)|$(REPO_URI)", "Created-By: Packages")
	if err != nil {
		return nil, err
	}
	var sources []string
	for _, l := range lines {
		f := strings.Split(strings.TrimSpace(l), "|")
		if len(f) != 3 || f[0] != "Debian" || f[1] != "Debian" {
			continue
		}
		signed := ""
		if _, err := os.Stat(debianKeys); err == nil {
			signed = "[signed-by=" + debianKeys + "] "
		}
		sources = append(sources, "deb "+signed+f[2]+" "+loadersRelease+" main\n")
	}
	if len(sources) == 0 {
		return nil, errors.New("apt has no Debian source or no package lists on this system: run apt-get update, " +
			"or fetch the loaders on another system with muster-booter loaders")
	}
	return sources[:1], nil
}

// copyLoaders copies the iPXE loaders that a booter can serve.
func copyLoaders(from, to string) ([]string, error) {
	if _, err := os.Stat(to); err != nil {
		if err := errors.Join(os.MkdirAll(to, 0o755), os.Chmod(to, 0o755)); err != nil {
			return nil, err
		}
	}
	var names []string
	for _, n := range boot.Loaders() {
		err := installLoader(filepath.Join(from, n), to, n)
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, err
		}
		names = append(names, n)
	}
	for _, set := range boot.LoaderSets() {
		if !slices.ContainsFunc(set.Files, func(n string) bool { return slices.Contains(names, n) }) {
			return nil, fmt.Errorf("the package ipxe has no loader for %s", set.Arch)
		}
	}
	return names, nil
}
