package api

import (
	"slices"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// The requirements of a node's turn in a rollout.
const (
	RequireKernel      RequirementName = "kernel"       // the next kernel has a readable initramfs and a boot entry
	RequireRoom        RequirementName = "room"         // there is room for what the turn writes
	RequireDownloads   RequirementName = "downloads"    // the packages that the turn installs are downloaded
	RequireFileSystems RequirementName = "file_systems" // every required line of /etc/fstab resolves
	RequireServices    RequirementName = "services"     // every running service could start again
)

// A TurnCheck is what a node has found out about whether it would come back from a patch, a reboot or an
// image upgrade. The node checks before its drain, and again before its reboot.
type TurnCheck struct {
	// Requirements holds the requirements that apply to the turn. Anything doubtful is unchecked.
	Requirements Requirements `json:"requirements,omitempty"`
	// Unmet names the object of each fault that is not in Order.Accepted, such as "web.service" or "fstab:/srv".
	// Unlike the text of a fault, the name is the same in every check, so a person is asked only once.
	Unmet []string `json:"unmet,omitempty"`
}

// A NodeCheck is the latest check that a node of a rollout has reported. If the node has passed it, the
// requirements that are met are left out.
type NodeCheck struct {
	TurnCheck
	// PassedAt is zero unless the check lets the node's turn begin. BootID is the boot in which it was made.
	PassedAt time.Time `json:"passed_at,omitzero"`
	BootID   string    `json:"boot_id,omitempty"`
}

// MaxCheckNotes limits the faults, and the unchecked parts, that a TurnCheck lists for one requirement. Further
// faults appear once the first have been repaired or accepted.
const MaxCheckNotes = 5

// MaxLeftovers limits each list of Leftovers.
const MaxLeftovers = 64

// Leftovers is what earlier updates have left on a node, and no boot of it needs.
type Leftovers struct {
	// Kernels names the packages of the automatically installed kernels, other than the running kernel, that of
	// the next boot and the two newest. A patch can remove them.
	Kernels []string `json:"kernels,omitempty"`
	// Roots names the root file systems of older images, each by the SHA-256 of its archive. An image upgrade
	// can remove them.
	Roots []string `json:"roots,omitempty"`
}

// IsZero reports whether l names nothing.
func (l Leftovers) IsZero() bool { return len(l.Kernels)+len(l.Roots) == 0 }

// Validate returns a CodeInvalid problem unless l is well-formed.
func (l Leftovers) Validate() error {
	isNoPackage := func(name string) bool { return !resource.IsPackageName(name) }
	isNoRoot := func(name string) bool {
		return len(name) != 64 || strings.Trim(name, "0123456789abcdef") != ""
	}
	switch {
	case max(len(l.Kernels), len(l.Roots)) > MaxLeftovers:
		return Invalid("remove", "name at most %d kernel packages and %[1]d roots for a node", MaxLeftovers)
	case slices.ContainsFunc(l.Kernels, isNoPackage), slices.ContainsFunc(l.Roots, isNoRoot):
		return Invalid("remove", "name each kernel by its packages, and each root by its SHA-256, as a dry run does")
	}
	return nil
}

// Leftovers returns, by node ID, what the previewed rollout would remove. The result can be passed as
// RebootRequest.Remove. It is nil if nothing would be removed.
func (p ImpactPreview) Leftovers() (all map[string]Leftovers) {
	for _, n := range p.Nodes {
		if n.Leftovers.IsZero() {
			continue
		}
		if all == nil {
			all = map[string]Leftovers{}
		}
		all[n.ID] = n.Leftovers
	}
	return all
}
