package agent

import (
	"slices"
	"strings"
	"time"
)

// LocalArgs returns the kernel arguments with which a machine boots from its disks, given
// the command line of a network boot. It drops the secrets and whatever holds for one boot.
func LocalArgs(cmdline string) []string {
	args := slices.DeleteFunc(strings.Fields(cmdline), func(arg string) bool {
		key, _, _ := strings.Cut(arg, "=")
		return slices.Contains([]string{"kernel", "BOOT_IMAGE", "initrd", "muster.bus", "muster.once", "muster.time", "muster.local"}, key)
	})
	return append(args, "muster.local=1")
}

// TrialDeadline is how long a new image has to reach the control plane, once its init has started.
const TrialDeadline = 10 * time.Minute

// A Trial records the boots of an image with which the agent has not linked yet.
type Trial struct {
	Image string   `json:"image"`
	Boots []string `json:"boots"` // the kernel's boot IDs
}

// A TrialStep is what a network boot does about its image.
type TrialStep int

const (
	// TrialNone boots the image without a deadline.
	TrialNone TrialStep = iota
	// TrialBegin boots the image, and reboots if it misses TrialDeadline.
	TrialBegin
	// TrialFallBack boots the disks instead.
	TrialFallBack
)

// Next returns the trial after a network boot of image, and what that boot must do. good is
// the image on the EFI partitions, or "". If the fallback also ends in a network boot, the
// image runs, so that a machine never reboots endlessly.
func (t Trial) Next(good, image, bootID string) (Trial, TrialStep) {
	if good == "" || good == image {
		return Trial{}, TrialNone
	}
	if t.Image != image {
		t = Trial{Image: image}
	}
	if !slices.Contains(t.Boots, bootID) && len(t.Boots) < 3 { // the agent may restart within a boot
		t.Boots = append(slices.Clone(t.Boots), bootID)
	}
	switch len(t.Boots) {
	case 1:
		return t, TrialBegin
	case 2:
		return t, TrialFallBack
	}
	return t, TrialNone
}
