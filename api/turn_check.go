package api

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
	Requirements Requirements `json:"requirements"`
	// Unmet names the object of each fault, such as "web.service" or "fstab:/srv". Unlike the text of a fault,
	// the name is the same in every check, so a person who has accepted it is not asked again.
	Unmet []string `json:"unmet,omitempty"`
}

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
