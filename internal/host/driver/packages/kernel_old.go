package packages

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// This file finds and removes the old kernels of a machine with apt. dnf limits the number of kernels by itself.
// The removal uses dpkg, which refuses to break a dependency, whereas apt would remove or install further packages.

// purgeSimulationTimeout is short, because the answer to a health probe waits for the simulation.
const purgeSimulationTimeout = 10 * time.Second

// An oldKernel is a kernel that can be removed, with its automatically installed packages.
type oldKernel struct {
	release  string
	packages []string
}

func packagesOf(kernels []oldKernel) (names []string) {
	for _, k := range kernels {
		names = append(names, k.packages...)
	}
	return names
}

// findOldKernels returns the kernels that no boot needs, that apt has marked as automatically installed, and on which
// no other package depends. It returns none if it cannot tell.
func (p *Driver) findOldKernels() (old []oldKernel) {
	releases := p.readKernels().Old()
	if len(releases) == 0 {
		return nil
	}
	records, _ := p.readDpkgRecords() // there are none without dpkg
	p.installed, p.automatic = nil, nil
	for _, release := range releases {
		k := p.withPackages(release, records)
		if len(k.packages) > 0 && len(packagesOf(old))+len(k.packages) <= api.MaxLeftovers {
			old = append(old, k)
		}
	}
	isNeeded := func(kernels ...oldKernel) bool {
		command := append([]string{"dpkg", "--no-act", "--purge"}, packagesOf(kernels)...)
		_, err := p.runWithin(purgeSimulationTimeout, managers["apt"], command, always)
		return err != nil
	}
	if len(old) == 0 || !isNeeded(old...) {
		return old
	}
	return slices.DeleteFunc(old, func(k oldKernel) bool { return isNeeded(k) })
}

// withPackages returns a kernel with those of its packages that may be removed, such as linux-image-RELEASE
// and linux-headers-RELEASE. It has none if the kernel's image has to stay.
func (p *Driver) withPackages(release string, records []dpkgRecord) oldKernel {
	k, hasImage := oldKernel{release: release}, false
	for _, r := range records {
		isPart := strings.HasPrefix(r.name, "linux-") && strings.HasSuffix(strings.TrimSuffix(r.name, "-unsigned"), "-"+release)
		if !isPart || r.isHeld() || r.isUnfinished() {
			continue
		}
		if isAutomatic, _ := p.IsAutomatic(r.name); isAutomatic { // after an error, the package stays
			k.packages = append(k.packages, r.name)
			hasImage = hasImage || namesKernel(r.name)
		}
	}
	if !hasImage {
		return oldKernel{}
	}
	return k
}

// OldKernels remembers the packages of a machine's old kernels, because finding them runs dpkg.
type OldKernels struct {
	state    string // of the machine when packages was found
	packages []string
}

// Packages returns the value of api.Leftovers.Kernels.
func (o *OldKernels) Packages(p *Driver) []string {
	files := slices.Concat(loaderFiles, loaderVariables, []string{"var/lib/dpkg/status", "var/lib/apt/extended_states"})
	if state := p.describeFiles(files...); state != o.state {
		o.state, o.packages = state, packagesOf(p.findOldKernels())
	}
	return o.packages
}

// findNamedKernels returns those old kernels whose packages the order names for removal.
func (r *patchRun) findNamedKernels() []oldKernel {
	named := r.Remove.Kernels
	if len(named) == 0 {
		return nil
	}
	isUnnamed := func(name string) bool { return !slices.Contains(named, name) || r.kept[name] != "" }
	return slices.DeleteFunc(r.findOldKernels(), func(k oldKernel) bool { return slices.ContainsFunc(k.packages, isUnnamed) })
}

// removeOldKernels removes the packages that the order names, as far as they still belong to old kernels.
func (r *patchRun) removeOldKernels() error {
	names := packagesOf(r.findNamedKernels())
	if len(names) == 0 {
		return nil
	}
	out, err := r.runWithin(patchTimeout, r.manager, append([]string{"dpkg", "--purge"}, names...), never)
	return explainPatchFailure("remove the old kernels "+listNames(names), err, out)
}
