package agent

import (
	"slices"
	"strings"
	"time"
)

// LocalArgs returns the kernel arguments with which a machine boots from its disks, given the command
// line of a network boot. It drops the secrets, and the arguments that are valid for only that boot.
func LocalArgs(cmdline string) []string {
	args := slices.DeleteFunc(strings.Fields(cmdline), func(arg string) bool {
		key, _, _ := strings.Cut(arg, "=")
		return slices.Contains([]string{"kernel", "BOOT_IMAGE", "initrd", "muster.bus", "muster.once", "muster.time", "muster.local"}, key)
	})
	return append(args, "muster.local=1")
}

// These deadlines apply to the first boot of a new image. A machine that misses one reboots into the
// last working image on its disks.
const (
	// TrialDeadline is how long the new initrd has to open the storage pool, and also how long the
	// new root file system has to reach the control plane.
	TrialDeadline = 10 * time.Minute
	// TrialRootDeadline is how long the new initrd has to fetch and mount the root file system.
	TrialRootDeadline = 30 * time.Minute
	// TrialLinkDeadline is how long the agent in the new root file system has to complete its first
	// apply and then connect to the control plane as a node.
	TrialLinkDeadline = time.Hour
)

// A Trial is the first network boot of an image from which the agent has never connected to the
// control plane.
type Trial struct{ Image, BootID string }

// IsDue reports whether the boot t is a trial, in which the machine falls back to goodImage if it misses
// a deadline. goodImage is the last working image, which is on the EFI partitions, or "". lastTrial is
// the latest trial that neither connected to the control plane nor succeeded in falling back to
// goodImage. The image of that trial gets no further trial, so that a machine never reboots endlessly.
func (t Trial) IsDue(goodImage string, lastTrial Trial) bool {
	if goodImage == "" || goodImage == t.Image {
		return false
	}
	// lastTrial equals t if the agent has restarted within this boot.
	return lastTrial.Image != t.Image || lastTrial == t
}
