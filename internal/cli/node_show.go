package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/explain"
)

func (a *app) nodeShow() *cobra.Command {
	return &cobra.Command{
		Use:         "show NODE",
		Short:       "Show a node's details, load, disks and placements",
		Example:     `  muster node show 8CX2P53`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Node(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) { a.printNode(w, d) })
		}),
	}
}

func (a *app) printNode(w io.Writer, d api.NodeDetail) {
	generation, version := "", ""
	if d.Link != nil {
		generation, version = fmt.Sprint(d.Link.CurrentGeneration), sanitize(d.Link.Version)
	}
	a.printFields(w, "node", d.ID, "machine", d.ServerUUID, "hostname", sanitize(d.Hostname), "serial", sanitize(d.Serial),
		"policy", formatNodePolicy(d.Node, d.Expunged), "state", sanitize(string(d.State))+a.heldSuffix(d.Held), "created", a.relativeTime(&d.CreatedAt), "seen", a.relativeTime(d.LastSeen), "agent", a.formatLink(d.Node), "generation", generation, "version", version, "image", sanitize(valueOrZero(d.Link).Image.Name),
		"boots from", sanitize(d.BootSources()), "overlay", sanitize(d.Overlay.String()), "labels", sanitize(formatLabels(d.Labels)), "reserved", formatCapacity(d.Reservoir), "note", sanitize(d.Note))
	if d.Held != "" {
		a.warn(w, "the node is %s", sanitize(explain.Held(d.Held)))
	}
	if reason := d.ImageProblem(); reason != "" {
		a.warn(w, "%s", sanitize(reason))
	}
	if problem := valueOrZero(d.LocalBoot).Problem; problem != "" {
		a.warn(w, "booting from disk: %s", sanitize(problem))
	}
	a.warnClockSkew(w, d.Link)
	a.warnAgentRollback(w, d.AgentRollback)
	printKeptBootRecords(w, d.Node)
	a.warnForced(w, d.Node)
	for _, o := range d.Commands {
		status := "not delivered yet"
		if o.DeliveredAt != nil {
			status = "delivered " + a.relativeTime(o.DeliveredAt)
		}
		fmt.Fprintf(w, "pending command, requested %s by %s: %s (%s)\n", a.relativeTime(&o.RequestedAt), sanitize(o.RequestedBy), o.Kind.Describe(), status)
	}
	if d.DeliveryFailure != nil {
		a.warn(w, "%s", sanitize(explain.DeliveryFailure(*d.DeliveryFailure)))
	}
	if q := d.Quorum; q != nil {
		fmt.Fprintln(w, sanitize(strings.TrimSuffix(fmt.Sprintf("%s: %s; %s", strings.TrimSpace("quorum "+q.Quorum), q.State, q.Detail), "; ")))
	}
	a.printNodeClaims(w, d)
	a.printTombstone(w, d.Expunged)
	a.printExpungeSteps(w, d.ExpungeSteps)
	a.printErasureSteps(w, d.Erasure)
	a.printLoad(w, d.Load)
	if len(d.Disks) > 0 {
		slices.SortStableFunc(d.Disks, func(a, b api.NodeDisk) int { return strings.Compare(a.Disk.Path, b.Disk.Path) })
		rows := make([][]string, len(d.Disks))
		for i, k := range d.Disks {
			rows[i] = []string{k.ID, orDash(k.Disk.Path), orDash(k.Disk.Serial), formatSize(k.Disk.Size), formatPoolMembership(k), formatDiskPolicy(k), a.formatDiskState(k), orDash(string(k.Health.Condition)), orDash(formatLabels(k.Labels))}
		}
		fmt.Fprintln(w)
		printTable(w, []string{"DISK", "PATH", "SERIAL", "SIZE", "POOL", "POLICY", "STATE", "HEALTH", "LABELS"}, rows)
		for _, k := range d.Disks {
			a.warnFailingDisk(w, k)
		}
	}
	if len(d.Placements) > 0 {
		rows := make([][]string, len(d.Placements))
		for i, p := range d.Placements {
			state := sanitize(string(p.State))
			if p.State != api.PlacementLost {
				state += a.heldSuffix(d.Held)
			}
			health := a.healthCells(d.Health, p.ID)
			if slices.Contains(d.Stopped, p.ID) {
				health = []string{string(api.HealthStopped), "-"}
			}
			rows[i] = append([]string{p.ID, sanitize(p.Module), sanitize(string(p.Kind)), state}, health...)
		}
		fmt.Fprintln(w)
		printTable(w, []string{"PLACEMENT", "MODULE", "KIND", "STATE", "HEALTH", "SINCE"}, rows)
	}
	a.printHandOvers(w, d.HandOvers...)
	printLeftBehind(w, d.LeftBehind)
	for _, v := range d.Moves {
		fmt.Fprintf(w, "move %s: %s from %s to %s, started %s\n", v.ID, v.Placement, v.From, v.To, a.relativeTime(&v.StartedAt))
	}
	for _, x := range d.Foreign {
		if x.AcknowledgedAt == nil {
			a.warn(w, "%s %s runs on this node and is not managed by muster", sanitize(x.Kind), sanitize(x.Name))
			continue
		}
		fmt.Fprintf(w, "%s %s runs on this node and is not managed by muster; acknowledged by %s\n", sanitize(x.Kind), sanitize(x.Name), sanitize(x.AcknowledgedBy))
	}
}

func (a *app) warnClockSkew(w io.Writer, l *api.NodeLink) {
	if problem := l.ClockProblem(); problem != "" {
		a.warn(w, "%s", problem)
	}
}

func (a *app) warnAgentRollback(w io.Writer, b *resource.AgentRollback) {
	if b != nil {
		a.warn(w, "%s", sanitize(b.String()))
	}
}

// healthCells returns the HEALTH and SINCE cells of one placement.
func (a *app) healthCells(all []api.PlacementHealth, id string) []string {
	for _, h := range all {
		switch {
		case h.ID != id:
		case !h.Healthy:
			return []string{a.colorize(red, "down: "+cmp.Or(sanitize(h.Reason), "not responding")), a.relativeTime(&h.Since)}
		case !h.CaughtUp:
			return []string{a.colorize(yellow, "up, not caught up"), a.relativeTime(&h.Since)}
		default:
			return []string{a.colorize(green, "up"), a.relativeTime(&h.Since)}
		}
	}
	return []string{"-", "-"}
}

// printLoad prints a node's load summary, which may be nil.
func (a *app) printLoad(w io.Writer, l *api.Load) {
	if l == nil {
		return
	}
	usage := func(u api.Usage) string {
		return fmt.Sprintf("%d%% of %s", u.Percent(), formatSize(u.TotalBytes))
	}
	var filesystems []string
	for _, f := range l.Filesystems {
		filesystems = append(filesystems, sanitize(f.Mount)+" "+usage(f.Usage))
	}
	fmt.Fprintln(w)
	a.printFields(w, "load", fmt.Sprintf("%.2f, %.2f, %.2f (measured %s)", l.Load1, l.Load5, l.Load15, a.relativeTime(&l.ObservedAt)),
		"cpu", fmt.Sprintf("%d%% of %s", l.CPUPercent, api.Count(l.CPUs, "CPU")), "memory", usage(l.Memory),
		"filesystems", strings.Join(filesystems, ", "), "uptime", formatDuration(time.Duration(l.UptimeSeconds)*time.Second))
}
