package machinecmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/diskcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func nodeShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "show NODE",
		Short:       "Show a node's details, load, disks and placements",
		Example:     `  muster node show 8CX2P53`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			return cmdutil.Show(a, printNode)(f.Node(c.Context(), n.ID))
		}),
	}
}

func printNode(a *cmdutil.App, w io.Writer, d api.NodeDetail) {
	generation, version := "", ""
	if d.Link != nil {
		generation, version = fmt.Sprint(d.Link.CurrentGeneration), display.Clean(d.Link.Version)
	}
	a.PrintFields(w, "node", d.ID, "machine", d.ServerUUID, "hostname", d.Hostname, "serial", d.Serial,
		"policy", formatNodePolicy(d.Node, d.Expunged), "state", a.Cell(d.State)+modulecmd.HeldSuffix(a, d.Held), "created", d.CreatedAt, "seen", d.LastSeen, "agent", formatLink(a, d.Node), "generation", generation, "version", version, "image", cmdutil.OrZero(d.Link).Image.Name,
		"boots from", d.BootSources(), "overlay", d.Overlay.String(), "labels", cmdutil.FormatLabels(d.Labels), "reserved", formatCapacity(d.Reservoir), "note", d.Note)
	if d.Held != "" {
		a.Warn(w, "the node is %s", explain.Held(d.Held))
	}
	if reason := d.ImageProblem(); reason != "" {
		a.Warn(w, "%s", reason)
	}
	if problem := cmdutil.OrZero(d.LocalBoot).Problem; problem != "" {
		a.Warn(w, "booting from disk: %s", problem)
	}
	warnClockSkew(a, w, d.Link)
	configcmd.WarnAgentRollback(a, w, d.AgentRollback)
	printKeptBootRecords(w, d.Node)
	warnForced(a, w, d.Node)
	for _, o := range d.Commands {
		status := "not delivered yet"
		if o.DeliveredAt != nil {
			status = "delivered " + a.RelativeTime(o.DeliveredAt)
		}
		fmt.Fprintf(w, "pending command, requested %s by %s: %s (%s)\n", a.RelativeTime(&o.RequestedAt), display.Clean(o.RequestedBy), o.Kind.Describe(), status)
	}
	if d.DeliveryFailure != nil {
		a.Warn(w, "%s", explain.DeliveryFailure(*d.DeliveryFailure))
	}
	if q := d.Quorum; q != nil {
		fmt.Fprintln(w, display.Clean(strings.TrimSuffix(fmt.Sprintf("%s: %s; %s", strings.TrimSpace("quorum "+q.Quorum), q.State, q.Detail), "; ")))
	}
	printNodeClaims(a, w, d)
	printTombstone(a, w, d.Expunged)
	printExpungeSteps(a, w, d.ExpungeSteps)
	printErasureSteps(a, w, d.Erasure)
	printLoad(a, w, d.Load)
	if len(d.Disks) > 0 {
		slices.SortStableFunc(d.Disks, func(a, b api.NodeDisk) int { return strings.Compare(a.Disk.Path, b.Disk.Path) })
		rows := make([][]any, len(d.Disks))
		for i, k := range d.Disks {
			rows[i] = []any{k.ID, k.Disk.Path, k.Disk.Serial, display.Size(k.Disk.Size), diskcmd.FormatPoolMembership(k), diskcmd.FormatDiskPolicy(k), diskcmd.DiskState(a, k), k.Health.Condition, cmdutil.FormatLabels(k.Labels)}
		}
		fmt.Fprintln(w)
		a.PrintTable(w, []string{"DISK", "PATH", "SERIAL", "SIZE", "POOL", "POLICY", "STATE", "HEALTH", "LABELS"}, rows)
		for _, k := range d.Disks {
			diskcmd.WarnFailingDisk(a, w, k)
		}
	}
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
		rows[i] = append([]any{p.ID, p.Module, cmdutil.Plain(string(p.Kind)), state}, health...)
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
		fmt.Fprintf(w, "%s %s runs on this node and is not managed by muster; acknowledged by %s\n", display.Clean(x.Kind), display.Clean(x.Name), display.Clean(x.AcknowledgedBy))
	}
}

func warnClockSkew(a *cmdutil.App, w io.Writer, l *api.NodeLink) {
	if problem := l.ClockProblem(); problem != "" {
		a.Warn(w, "%s", problem)
	}
}

// healthCells returns the HEALTH and SINCE cells of one placement.
func healthCells(a *cmdutil.App, all []api.PlacementHealth, id string) []any {
	for _, h := range all {
		switch {
		case h.ID != id:
		case !h.Healthy:
			return []any{a.Colorize(cmdutil.Red, "down: "+cmp.Or(h.Reason, "not responding")), h.Since}
		case !h.CaughtUp:
			return []any{a.Colorize(cmdutil.Yellow, "up, not caught up"), h.Since}
		default:
			return []any{a.Colorize(cmdutil.Green, "up"), h.Since}
		}
	}
	return []any{"-", "-"}
}

// printLoad prints a node's load summary, which may be nil.
func printLoad(a *cmdutil.App, w io.Writer, l *api.Load) {
	if l == nil {
		return
	}
	usage := func(u api.Usage) string {
		return fmt.Sprintf("%d%% of %s", u.Percent(), display.Size(u.TotalBytes))
	}
	var filesystems []string
	for _, f := range l.Filesystems {
		filesystems = append(filesystems, display.Clean(f.Mount)+" "+usage(f.Usage))
	}
	fmt.Fprintln(w)
	a.PrintFields(w, "load", fmt.Sprintf("%.2f, %.2f, %.2f (measured %s)", l.Load1, l.Load5, l.Load15, a.RelativeTime(&l.ObservedAt)),
		"cpu", fmt.Sprintf("%d%% of %s", l.CPUPercent, api.Count(l.CPUs, "CPU")), "memory", usage(l.Memory),
		"filesystems", strings.Join(filesystems, ", "), "uptime", display.ShortDuration(time.Duration(l.UptimeSeconds)*time.Second))
}

func printNodeClaims(a *cmdutil.App, w io.Writer, d api.NodeDetail) {
	modulecmd.PrintClaims(a, w, d.Claims)
	for _, k := range d.Disks {
		modulecmd.PrintClaims(a, w, k.Claims)
	}
}

func nodeLogs(a *cmdutil.App) *cobra.Command {
	var o cmdutil.LogOptions
	c := &cobra.Command{
		Use:   "logs NODE",
		Short: "Show or follow a node's logs",
		Long:  "Show a node's systemd journal, or the log of one unit or container.\n\n" + cmdutil.LogHelp,
		Example: `  muster machine logs 8CX2P53
  muster machine logs 8CX2P53 --unit muster-host --since 1h
  muster machine logs 8CX2P53 --container cache --follow`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			return a.StreamLogs(c, f.NodeLogs, n.ID, o)
		}),
	}
	c.Flags().StringVarP(&o.Query.Unit, "unit", "u", "", "show only this systemd unit")
	c.Flags().StringVar(&o.Query.Container, "container", "", "show this container's log instead of the journal")
	cmdutil.AddLogFlags(c, &o)
	cmdutil.FlagExcludes(c, "unit", "container")
	return c
}
