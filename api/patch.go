package api

import (
	"slices"

	"muster.internal/api/resource"
)

// Limits of patch rollouts.
const (
	MaxPatchPackages = 100  // most names in Patch.Packages
	MaxPatchUpdates  = 5000 // most entries in Order.Versions or PatchVersions.Versions
)

// A Patch selects the package updates that a rollout installs. The zero value selects the security updates.
type Patch struct {
	// All selects every update.
	All bool `json:"all,omitempty"`
	// Packages selects the updates of these packages, whether or not they are security updates. The name
	// of a source package stands for the packages that are built from it.
	Packages []string `json:"packages,omitempty"`
	// NoReboot skips the reboot that normally follows the updates on each node. Services then
	// restart only if their package scripts or restart_on say so, and the node is reported as
	// needing a reboot until it has had one.
	NoReboot bool `json:"no_reboot,omitempty"`
}

// Validate returns a CodeInvalid problem unless p is well-formed.
func (p Patch) Validate() error {
	switch {
	case p.All && len(p.Packages) > 0:
		return Invalid("packages", "select either all updates or named packages")
	case len(p.Packages) > MaxPatchPackages:
		return Invalid("packages", "name at most %d packages", MaxPatchPackages)
	}
	if i := slices.IndexFunc(p.Packages, func(name string) bool { return !resource.IsPackageName(name) }); i >= 0 {
		return Invalid("packages", "%.70q is not the name of a package", p.Packages[i])
	}
	return nil
}

// Select returns the updates in l that p selects. It leaves out packages that are not installed
// yet, because the package manager adds those as dependencies.
func (p Patch) Select(l PackageList) (selected []PackageUpdate) {
	named := map[string]bool{}
	for _, installed := range l.Packages {
		if slices.Contains(p.Packages, installed.Name) || slices.Contains(p.Packages, installed.Source) {
			named[installed.Name] = true
		}
	}
	for _, u := range l.Updates {
		if u.Installed == "" {
			continue
		}
		isSelected := p.All || u.Security
		if len(p.Packages) > 0 {
			isSelected = named[u.Name]
		}
		if isSelected {
			selected = append(selected, u)
		}
	}
	return selected
}

// Missing returns a note for each package that p names and that is not installed according to l.
// Without such a note, a misspelled name would look like a package that is up to date.
func (p Patch) Missing(l PackageList) (notes []string) {
	for _, name := range p.Packages {
		if !slices.ContainsFunc(l.Packages, func(k InstalledPackage) bool { return k.Name == name || k.Source == name }) {
			notes = append(notes, name+" (not installed)")
		}
	}
	return notes
}

// Describe returns what p selects, as a noun phrase.
func (p Patch) Describe() string {
	switch {
	case p.All:
		return "all updates"
	case len(p.Packages) > 0:
		return "updates of " + ListSome(p.Packages)
	}
	return "security updates"
}

// A PatchRequest starts a rollout that installs package updates within the disruption budget, and
// reboots the nodes that got any.
type PatchRequest struct {
	NodeIDs []string `json:"node_ids"`
	// Order lists selectors of the nodes that go first. See RebootRequest.Order.
	Order []string `json:"order,omitempty"`
	Patch
	// Image is the name of an image, or empty. If it is set, the nodes that run one of muster's
	// images reboot into that image instead of installing updates, which also updates their
	// kernels.
	Image string `json:"image,omitempty"`
	// DeadlineSeconds, if set, replaces DefaultRebootDeadline as the time limit for a node's reboot.
	// The same limit applies to downloading the updates and to installing them.
	DeadlineSeconds int `json:"deadline_seconds,omitempty"`
	// GiveUp lists, by node ID, the services and workloads whose loss in a reboot is accepted. See
	// RebootRequest.GiveUp.
	GiveUp map[string][]string `json:"give_up,omitempty"`
	// Remove lists, by node ID, the old kernels and roots to remove. See RebootRequest.Remove.
	Remove map[string]Leftovers `json:"remove,omitempty"`
}

// Validate returns a CodeInvalid problem unless r is well-formed.
func (r PatchRequest) Validate() error {
	if r.NoReboot && r.Image != "" {
		return Invalid("no_reboot", "a node gets another image only by a reboot; decline the reboot or name an image, not both")
	}
	return r.Patch.Validate()
}

// A NodePatch is one node's progress in a patch rollout.
type NodePatch struct {
	// Sources identifies the node's package sources; see OrderResult.Sources. It is empty until the
	// node has completed OrderPrepare.
	Sources string `json:"sources,omitempty"`
	// Updates is the number of packages to update, or that were updated.
	Updates int `json:"updates,omitempty"`
	// Reboot is the reason why the node was rebooted, or empty if it was not.
	Reboot string `json:"reboot,omitempty"`
	// DeclinedReboot is the reason why the node needs a reboot, if the rollout skipped that reboot
	// because of Patch.NoReboot.
	DeclinedReboot string `json:"declined_reboot,omitempty"`
	// Skipped names the packages that were selected but are not updated, with the reasons.
	Skipped string `json:"skipped,omitempty"`
}

// Patches reports whether rollout r updates the packages of node n. It is false if r only reboots the
// node, or boots it into another image.
func (r Rollout) Patches(n RolloutNode) bool { return r.Patch != nil && n.Image.Digest == "" }

// PatchVersions is the part of an OrderResult that is too large for a poll.
type PatchVersions struct {
	Order    string            `json:"id"`
	Sources  string            `json:"sources,omitempty"`
	Versions map[string]string `json:"versions,omitempty"`
}

// Validate returns a CodeInvalid problem unless v is well-formed.
func (v PatchVersions) Validate() error { return validateVersions(v.Versions) }

func validateVersions(versions map[string]string) error {
	if len(versions) > MaxPatchUpdates {
		return Invalid("versions", "has more than %d packages", MaxPatchUpdates)
	}
	for name, version := range versions {
		if !resource.IsPackageName(name) || !resource.IsPackageVersion(version) {
			return Invalid("versions", "%.70q is not a package, or %.70q is not a version", name, version)
		}
	}
	return nil
}
