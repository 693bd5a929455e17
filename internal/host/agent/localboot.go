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

// The deadlines of a new image. A machine that misses one restarts, and so falls back.
const (
	// TrialDeadline is how long its initrd has to open the pool, and how long its root has to
	// reach the control plane.
	TrialDeadline = 10 * time.Minute
	// TrialRootDeadline is how long its initrd has to fetch and mount the root.
	TrialRootDeadline = 30 * time.Minute
	// TrialLinkDeadline is how long its root has to link, which follows the first apply.
	TrialLinkDeadline = time.Hour
)

// A Trial is the first network boot of an image with which the agent has not linked.
type Trial struct{ Image, BootID string }

// IsDue reports whether boot t is a trial. good is the image on the EFI partitions, or "", and
// last is the latest trial that ended in neither a link nor a fallback. An image whose fallback
// failed runs without a trial, so that a machine never reboots endlessly.
func (t Trial) IsDue(good string, last Trial) bool {
	return good != "" && good != t.Image && (last.Image != t.Image || last == t) // the agent may restart within a boot
}
