package machinecmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/diskcmd"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// printNode prints a node's problems, load, disks and placements.
func printNode(a *cmdutil.App, w io.Writer, d api.NodeDetail) {
	if d.Held != "" { // the node gets no declarations, because its registration is not approved
		a.Warn(w, "the node is %s", explain.Held(d.Held))
	}
	for _, warning := range explain.NodeWarnings(d) {
		a.Warn(w, "%s", warning)
	}
	if problem := d.Link.ClockProblem(); problem != "" {
		a.Warn(w, "%s", problem)
	}
	printKeptBootRecords(w, d.Node)
	for _, c := range d.Commands {
		line := explain.PendingCommand(c, a.RelativeTime)
		if c.Turn != nil {
			line += "; see muster rollout status " + api.ShortID(c.Turn.Rollout)
		}
		fmt.Fprintln(w, display.Clean(line))
	}
	if d.DeliveryFailure != nil {
		a.Warn(w, "%s", explain.DeliveryFailure(*d.DeliveryFailure))
	}
	if q := d.Quorum; q != nil {
		line := fmt.Sprintf("%s: %s; %s", strings.TrimSpace("quorum "+q.Quorum), q.State, q.Detail)
		fmt.Fprintln(w, display.Clean(strings.TrimSuffix(line, "; ")))
	}
	printNodeClaims(a, w, d)
	printExpungeSteps(w, d.ExpungeSteps)
	printErasureSteps(w, d.Erasure)
	printLoad(a, w, d.Load)
	printNodeDisks(a, w, d)

	rows := make([][]any, len(d.Placements))
	for i, p := range d.Placements {
		state := a.Cell(p.State)
		if p.State != api.PlacementLost {
			state += modulecmd.HeldSuffix(a, d.Held)
		}
		health := healthCells(a, d.Health, p.ID)
		if slices.Contains(d.Stopped, p.ID) {
			health = []any{api.HealthStopped, ""}
		}
		rows[i] = append([]any{cmp.Or(d.PlacementNames[p.ID], api.ShortID(p.ID)), p.Module, cmdutil.Plain(string(p.Kind)), state}, health...)
	}
	a.PrintSection(w, []string{"PLACEMENT", "MODULE", "KIND", "STATE", "HEALTH", "SINCE"}, rows)
	modulecmd.PrintHandOvers(a, w, d.HandOvers...)
	modulecmd.PrintLeftBehind(w, d.LeftBehind)
	for _, v := range d.Moves {
		fmt.Fprintf(w, "move %s: %s from %s to %s, started %s\n", v.ID, v.Placement, v.From, v.To, a.RelativeTime(&v.StartedAt))
	}

	for _, x := range d.Foreign {
		if x.AcknowledgedAt == nil {
			a.Warn(w, "%s %s runs on this node and is not managed by muster", x.Kind, x.Name)
			continue
		}
		fmt.Fprintf(w, "%s %s runs on this node and is not managed by muster; acknowledged by %s\n",
			display.Clean(x.Kind), display.Clean(x.Name), display.Clean(x.AcknowledgedBy))
	}
}

// printNodeDisks prints a table of a node's disks, and a warning for each faulty disk.
func printNodeDisks(a *cmdutil.App, w io.Writer, n api.NodeDetail) {
	slices.SortStableFunc(n.Disks, func(a, b api.NodeDisk) int { return strings.Compare(a.Disk.Path, b.Disk.Path) })
	rows := cmdutil.Rows(n.Disks, func(d api.NodeDisk) []any {
		health := d.Health.Condition
		if health == api.DiskHealthy && !cmdutil.OrZero(n.Link).Linked {
			health = api.DiskUnknown // The last report of a disconnected node may be out of date.
		}
		return []any{d.Disk.Path, d.Disk.Name(), api.ShortID(d.ID), display.Size(d.Disk.Size), diskcmd.FormatPoolMembership(d),
			diskcmd.FormatDiskPolicy(d), diskcmd.DiskState(a, d), health, cmdutil.FormatLabels(d.Labels)}
	})
	a.PrintSection(w, []string{"DISK", "SERIAL", "ID", "SIZE", "POOL", "POLICY", "STATE", "HEALTH", "LABELS"}, rows)
	for _, d := range n.Disks {
		diskcmd.WarnFailingDisk(a, w, d)
	}
}

// healthCells returns the HEALTH and SINCE cells of one placement.
func healthCells(a *cmdutil.App, all []api.PlacementHealth, id string) []any {
	for _, h := range all {
		switch {
		case h.ID != id:
			continue
		case h.Unknown != "":
			return []any{a.Colorize(cmdutil.Yellow, "unknown"), "-"}
		case !h.Healthy:
			return []any{a.Colorize(cmdutil.Red, "unhealthy: "+cmp.Or(h.Reason, "not responding")), h.Since}
		case !h.CaughtUp:
			return []any{a.Colorize(cmdutil.Yellow, "not caught up"), h.Since}
		default:
			return []any{a.Colorize(cmdutil.Green, "healthy"), h.Since}
		}
	}
	return []any{"-", "-"}
}

// printLoad prints a node's load summary, which may be nil.
func printLoad(a *cmdutil.App, w io.Writer, l *api.Load) {
	if l == nil {
		return
	}
	usage := func(u api.Usage, size func(int64) string) string {
		return fmt.Sprintf("%d%% of %s", u.Percent(), size(u.TotalBytes))
	}
	var filesystems []string
	for _, f := range l.Filesystems {
		filesystems = append(filesystems, display.Clean(f.Mount)+" "+usage(f.Usage, display.Size))
	}
	fmt.Fprintln(w)
	a.PrintFields(w,
		"load", fmt.Sprintf("%.2f, %.2f, %.2f (measured %s)", l.Load1, l.Load5, l.Load15, a.RelativeTime(&l.ObservedAt)),
		"cpu", fmt.Sprintf("%d%% of %s", l.CPUPercent, api.Count(l.CPUs, "CPU")),
		"memory", usage(l.Memory, display.BinarySize),
		"filesystems", strings.Join(filesystems, ", "),
		"uptime", display.ShortDuration(time.Duration(l.UptimeSeconds)*time.Second),
	)
}

// printNodeClaims prints the claims with which external schedulers block the removal of a node or of
// its disks.
func printNodeClaims(a *cmdutil.App, w io.Writer, d api.NodeDetail) {
	modulecmd.PrintClaims(a, w, d.Claims)
	for _, disk := range d.Disks {
		modulecmd.PrintClaims(a, w, disk.Claims, disk)
	}
}
