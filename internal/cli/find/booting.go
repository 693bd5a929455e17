package find

import (
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// HasOnlyAskedToBoot reports whether a machine is listed because of its boot requests, and has yet to
// announce itself. A boot loader reports the serial number minutes before that.
func HasOnlyAskedToBoot(v api.MachineView) bool {
	isUnknown := v.ServerUUID == "" && v.MachineID == "" && v.NodeID == ""
	return isUnknown && len(v.Boots) > 0 && !v.LastSeen.IsZero()
}

// Lacking returns the error for a machine that lacks a record which a command needs. That is err, unless the
// machine is still on its way to having any.
func Lacking(ctx context.Context, f api.Fleet, v api.MachineView, err error) error {
	if !HasOnlyAskedToBoot(v) {
		return err
	}
	explain := "muster boot explain " + v.MAC
	if problem := bootProblem(ctx, f, v); problem != "" {
		return cmdutil.WithHint(api.Problemf(api.CodeConflict, "machine %s is %s, and has not yet registered: %s", v.Name, v.Status, problem), explain)
	}
	return cmdutil.WithHint(api.Problemf(api.CodeConflict, "machine %s is still booting, and has not yet reported its disks", v.Name),
		"try again when muster machine ls shows it as awaiting_approval; approve waits for that with --wait, and "+explain+" shows its progress")
}

// bootProblem returns why a machine's boot does not advance, or "" if it does or that is unknown.
func bootProblem(ctx context.Context, f api.Fleet, v api.MachineView) string {
	x, err := f.ExplainBoot(ctx, v.MAC)
	if err != nil {
		return "" // the caller may not read boot traces
	}
	// A booter reports its trace with a delay, so the trace of an admitted machine may still end with an unanswered request.
	isStuck := x.Verdict == api.BootStuck || x.Verdict == api.BootLoop || x.Verdict == api.BootRefused
	if isStuck || v.Boots[0].State == api.Discovered {
		return strings.TrimSuffix(display.Clean(x.Summary), ".")
	}
	return ""
}
