package image

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// SignedLoaders holds the paths of Debian's signed UEFI loaders for one architecture.
// Firmware with Microsoft's keys starts Shim. Shim starts the GRUB that lies next to it
// under the name grubx64.efi (arm64: grubaa64.efi), and GRUB starts Debian's kernels.
type SignedLoaders struct {
	Shim     string
	DiskGRUB string // reads grub.cfg from its own directory, or else from /EFI/debian
	NetGRUB  string // reads /grub/grub.cfg from the server that it came from
	Versions string // names and versions of the packages
}

// efiNames holds the names that UEFI and GRUB have for each CPU architecture in Arches.
var efiNames = map[string]struct{ uefi, grub string }{"amd64": {"x64", "x86_64"}, "arm64": {"aa64", "arm64"}}

// FetchSignedLoaders downloads the current shim and GRUB of the Debian release loadersRelease into the
// directory cache, which has the same default as Options.Cache.
//
// It takes the newest versions, because firmware and shim updates revoke old loaders. The packages
// are verified against apt's index. Once they are in the cache, no network is needed.
func FetchSignedLoaders(ctx context.Context, cache string, from Mirrors, arch string, logf func(string, ...any)) (SignedLoaders, error) {
	name, ok := efiNames[arch]
	if !ok {
		return SignedLoaders{}, fmt.Errorf("cannot fetch the signed loaders: architecture %q is not one of %s", arch, strings.Join(Arches, ", "))
	}
	cache, err := cacheDir(cache)
	if err != nil {
		return SignedLoaders{}, err
	}
	cache = filepath.Join(cache, "signed-loaders") // a separate directory with its own lock, because Build holds the cache's lock
	unlock, err := lockCache(ctx, cache, logf)
	if err != nil {
		return SignedLoaders{}, err
	}
	defer unlock()
	a := &apt{work: cache, release: loadersRelease, arch: arch, archives: Options{Release: loadersRelease, Mirrors: from}.aptSources, logf: logf}
	if err := a.updateLists(ctx); err != nil {
		return SignedLoaders{}, err
	}
	debs, err := a.download(ctx, []string{"shim-signed", "grub-efi-" + arch + "-signed"})
	if err != nil {
		return SignedLoaders{}, fmt.Errorf("cannot download the signed loaders: %w", err)
	}
	root, err := a.unpack(ctx, debs)
	if err != nil {
		return SignedLoaders{}, err
	}
	grub := filepath.Join(root, "usr/lib/grub", name.grub+"-efi-signed")
	l := SignedLoaders{
		Shim:     filepath.Join(root, "usr/lib/shim", "shim"+name.uefi+".efi.signed"),
		DiskGRUB: filepath.Join(grub, "grub"+name.uefi+".efi.signed"),
		NetGRUB:  filepath.Join(grub, "grubnet"+name.uefi+".efi.signed"),
		Versions: packageSummary([]*variantInputs{{debs: debs}}),
	}
	for _, file := range []string{l.Shim, l.DiskGRUB, l.NetGRUB} {
		if _, err := os.Stat(file); err != nil {
			return SignedLoaders{}, fmt.Errorf("a signed loader is missing from %s: %w", l.Versions, err)
		}
	}
	return l, nil
}
