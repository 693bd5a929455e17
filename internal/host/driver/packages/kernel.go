package packages

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// installedKernels returns the releases of the kernels that the machine may boot. A container boots
// none, and nor does a node with one of muster's images, whatever its root contains.
func (p *Driver) installedKernels() (releases []string) {
	if p.image != "" || len(p.glob("run/systemd/container")) > 0 {
		return nil
	}
	for _, path := range p.glob("boot/vmlinuz-[0-9]*") {
		releases = append(releases, strings.TrimPrefix(filepath.Base(path), "vmlinuz-"))
	}
	for _, path := range p.glob("usr/lib/modules/*/vmlinuz") { // systemd-boot copies it to another name
		releases = append(releases, filepath.Base(filepath.Dir(path)))
	}
	return releases
}

// newerKernel returns the newest installed kernel, if it is newer than the running one and of the
// same flavor. The running one may have been removed.
func (p *Driver) newerKernel(running string) (newer string) {
	installed := p.installedKernels()
	if slices.Contains(installed, running) {
		newer = p.rebuiltKernel(running)
	}
	newest := running
	for _, release := range installed {
		if kernelFlavor(release) == kernelFlavor(running) && resource.CompareVersions("", release, newest) > 0 {
			newest, newer = release, release
		}
	}
	return newer
}

// rebuiltKernel returns the version of Debian's package of the running kernel, if that is newer than what
// was booted. Some updates keep the kernel's release.
func (p *Driver) rebuiltKernel(running string) string {
	build, _ := os.ReadFile(filepath.Join(p.root, "proc/sys/kernel/version")) // "#1 SMP Debian 6.1.27-1 (2023-05-08)"
	_, booted, isDebian := strings.Cut(string(build), " Debian ")
	if booted, _, _ = strings.Cut(booted, " "); !isDebian {
		return ""
	}
	versions, _ := readDpkg(p.root) // Collect reports that error
	if v := versions["linux-image-"+running]; v != "" && resource.CompareVersions("apt", v, booted) > 0 {
		return v
	}
	return ""
}

// kernelFlavor returns the words of a kernel's release that name its variant, such as cloud, rt or 64k.
func kernelFlavor(release string) string {
	const variant pattern = `^(\D+|\d+k)$`
	words := strings.FieldsFunc(release, func(r rune) bool { return strings.ContainsRune("-+.", r) })
	return strings.Join(slices.DeleteFunc(words, func(w string) bool { return w == "bpo" || !variant.matches(w) }), " ")
}

// kernelGap returns why no patch updates the running kernel, with the remedy, or "".
func (p *Driver) kernelGap(running string) string {
	switch installed := p.installedKernels(); {
	case p.image != "":
		return "it comes from image " + p.image + "; rebuild that, and add --image"
	case len(installed) == 0 || p.newerKernel(running) != "":
		return ""
	case !slices.Contains(installed, running):
		return running + " is not among the installed kernels; boot one of those, or update it where it comes from"
	}
	versions, _ := readDpkg(p.root) // Collect reports that error
	if versions["linux-image-"+running] != "" && !slices.ContainsFunc(slices.Collect(maps.Keys(versions)), isKernelMetapackage) {
		return "no metapackage, such as linux-image-amd64, brings new versions; install one"
	}
	return ""
}

// namesKernel reports whether a package or a source package is Debian's or Ubuntu's kernel.
func namesKernel(name string) bool {
	return name == api.KernelPackage || strings.HasPrefix(name, "linux-image-")
}

// isKernelMetapackage reports whether a package depends on the newest kernel. Its name has no release.
func isKernelMetapackage(name string) bool {
	return strings.HasPrefix(name, "linux-image-") && strings.Count(name, ".") < 2
}
