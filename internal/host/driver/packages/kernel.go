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

// installedKernels returns the releases of the installed kernels. It returns nil in a container and
// on a node that boots one of muster's images, because neither boots a kernel from its root file system.
func (p *Driver) installedKernels() (releases []string) {
	if p.image != "" || len(p.glob("run/systemd/container")) > 0 {
		return nil
	}
	for _, path := range p.glob("boot/vmlinuz-[0-9]*") {
		releases = append(releases, strings.TrimPrefix(filepath.Base(path), "vmlinuz-"))
	}
	// With systemd-boot the copy in /boot has another name, so look next to the modules too.
	for _, path := range p.glob("usr/lib/modules/*/vmlinuz") {
		releases = append(releases, filepath.Base(filepath.Dir(path)))
	}
	return releases
}

// newerKernel returns the newest installed kernel that is newer than the running kernel and of the
// same flavor, or "". The running kernel itself need not be installed any more.
func (p *Driver) newerKernel(running string) (newer string) {
	installed := p.installedKernels()
	if slices.Contains(installed, running) {
		newer = p.rebuiltKernel(running) // a newer package may have the same release as the running kernel
	}
	newest := running
	for _, release := range installed {
		if kernelFlavor(release) == kernelFlavor(running) && resource.CompareVersions("", release, newest) > 0 {
			newest, newer = release, release
		}
	}
	return newer
}

// rebuiltKernel detects an update of Debian's kernel that has kept the release (uname -r). It returns
// the version of the running kernel's package if that is newer than the version that was booted, or "".
func (p *Driver) rebuiltKernel(running string) string {
	// The file reads like "#1 SMP Debian 6.1.27-1 (2023-05-08)".
	build, _ := os.ReadFile(filepath.Join(p.root, "proc/sys/kernel/version"))
	_, rest, isDebian := strings.Cut(string(build), " Debian ")
	if !isDebian {
		return ""
	}
	booted, _, _ := strings.Cut(rest, " ")
	versions, _ := readDpkg(p.root) // Collect reports that error
	if v := versions["linux-image-"+running]; v != "" && resource.CompareVersions("apt", v, booted) > 0 {
		return v
	}
	return ""
}

// kernelFlavor returns the words of a kernel's release that name its variant, such as cloud, rt or 64k.
func kernelFlavor(release string) string {
	// A variant is a word without digits, or a page size. "bpo" only marks a Debian backport.
	const variant pattern = `^(\D+|\d+k)$`
	words := strings.FieldsFunc(release, func(r rune) bool { return strings.ContainsRune("-+.", r) })
	return strings.Join(slices.DeleteFunc(words, func(w string) bool { return w == "bpo" || !variant.matches(w) }), " ")
}

// kernelGap returns why package updates cannot update the running kernel, with the remedy. It returns
// "" if they can, or if the machine has no kernel of its own.
func (p *Driver) kernelGap(running string) string {
	installed := p.installedKernels()
	switch {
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

// isKernelMetapackage reports whether a package, such as linux-image-amd64, only depends on the newest
// kernel. Unlike the name of a real kernel package, its name contains no release such as 6.1.0.
func isKernelMetapackage(name string) bool {
	return strings.HasPrefix(name, "linux-image-") && strings.Count(name, ".") < 2
}
