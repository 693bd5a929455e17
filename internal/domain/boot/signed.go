package boot

import (
	"path"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

// A SignedChain names the two loaders that UEFI firmware accepts with Secure Boot on. The
// firmware loads Shim, which loads GRUB from the same directory.
type SignedChain struct{ Arch, Shim, GRUB string }

var x64Chain = SignedChain{"amd64", "shimx64.efi", "grubx64.efi"}

// SignedChains lists the chain of each architecture.
var SignedChains = []SignedChain{x64Chain, {"arm64", "shimaa64.efi", "grubaa64.efi"}}

// FetchLoadersHint tells how to install the signed chains.
const FetchLoadersHint = "run `muster-booter loaders DIR` and point --ipxe at DIR"

// SignedLoaders returns the file names of all signed chains.
func SignedLoaders() (names []string) {
	for _, c := range SignedChains {
		names = append(names, c.Shim, c.GRUB)
	}
	return names
}

// IsShim reports whether a loader is the first of a signed chain.
func IsShim(loader string) bool {
	return slices.ContainsFunc(SignedChains, func(c SignedChain) bool { return c.Shim == loader })
}

// IsGRUB reports whether a loader is the second of a signed chain.
func IsGRUB(loader string) bool {
	return slices.ContainsFunc(SignedChains, func(c SignedChain) bool { return c.GRUB == loader })
}

// offersSignedChain reports whether firmware gets shim instead of iPXE. DHCP does not tell
// whether Secure Boot is on, so all x64 UEFI firmware does, if the booter has the files.
// The exception is HTTP boot through a proxy, after which GRUB cannot report its netmask.
func (d *Decision) offersSignedChain(env *Env) bool {
	if env.Proxy && d.Class == dhcp.HTTPClass {
		return false
	}
	return slices.Contains(archOf(d.Arch).loaders, x64Loaders[0]) && HasSignedChain(env.HasLoader)
}

// HasSignedChain reports whether both loaders for x64 are available.
func HasSignedChain(has func(name string) bool) bool { return has(x64Chain.Shim) && has(x64Chain.GRUB) }

// matchLoaderToImage replaces shim with iPXE for SmartOS, which GRUB cannot start.
func (d *Decision) matchLoaderToImage(env *Env) Reason {
	if d.Loader != x64Chain.Shim || d.Quirks.loader() != "" || d.Image == nil || d.Image.Kind != api.SmartOSImage {
		return Served
	}
	there := false
	if d.Loader, there = archOf(d.Arch).findLoader(env.HasLoader); !there {
		return LoaderMissing
	}
	return Served
}

// IsOptionalFile reports whether name is a file that shim or GRUB look for at every boot
// and do not need. Its absence is no fault.
func IsOptionalFile(name string) bool {
	dir, file := path.Split(cleanName(name))
	if strings.HasPrefix(dir, "/grub/") {
		return strings.HasSuffix(file, ".lst") || strings.HasPrefix(file, GRUBConfigName) && dir+file != GRUBConfigPath
	}
	return strings.HasSuffix(file, ".efi") && (strings.HasPrefix(file, "revocations") || strings.HasPrefix(file, "shim_certificate"))
}

// IsGRUBConfig reports whether a TFTP name or a URL's path is GRUBConfigPath.
func IsGRUBConfig(name string) bool { return cleanName(name) == GRUBConfigPath }
