package find

import (
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// HasOnlyAskedToBoot reports whether muster knows a machine only from its network boot requests. The
// boot loader reports the serial number minutes before the booted image registers the machine, so an
// operator can already name such a machine.
func HasOnlyAskedToBoot(v api.MachineView) bool {
	isUnknown := v.ServerUUID == "" && v.MachineID == "" && v.NodeID == ""
	return isUnknown && len(v.Boots) > 0 && !v.LastSeen.IsZero()
}

// Lacking returns the error for a machine that lacks a record which a command needs. If the machine is
// still in its first network boot, the error says so, or says why the boot is stuck. For any other
// machine, Lacking returns err.
func Lacking(ctx context.Context, f api.Fleet, v api.MachineView, err error) error {
	if !HasOnlyAskedToBoot(v) {
		return err
	}
	explain := "muster boot explain " + v.MAC
	if problem := bootProblem(ctx, f, v); problem != "" {
		return cmdutil.WithHint(
			api.Problemf(api.CodeConflict, "machine %s is %s, and has not yet registered: %s", v.Name, v.Status, problem),
			explain)
	}
	return cmdutil.WithHint(api.Problemf(api.CodeConflict, "machine %s is still booting, and has not yet reported its disks", v.Name),
		"try again when muster machine ls shows it as awaiting_approval; approve waits for that with --wait, and "+explain+" shows its progress")
}

// bootProblem returns the reason why a machine's network boot is not advancing. It returns "" if the
// boot is advancing, or if its progress cannot be read. v must have a boot record.
func bootProblem(ctx context.Context, f api.Fleet, v api.MachineView) string {
	x, err := f.ExplainBoot(ctx, v.MAC)
	if err != nil {
		return "" // The operator may lack the permission to read boot traces.
	}
	// A boot request that no booter answered is a problem only while the boot record is in the state
	// discovered, that is, until the machine is admitted. Booters report with a delay, so the last
	// reported request of a machine that was just admitted may still be an unanswered one.
	isStuck := x.Verdict == api.BootStuck || x.Verdict == api.BootLoop || x.Verdict == api.BootRefused
	if isStuck || v.Boots[0].State == api.Discovered {
		return strings.TrimSuffix(display.Clean(x.Summary), ".")
	}
	return ""
}
