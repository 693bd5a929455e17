package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

// findDisk resolves a disk ID, ID prefix or serial number. If several disks match, it
// prefers those in service.
func findDisk(ctx context.Context, f api.Fleet, ref string) (api.NodeDisk, error) {
	ds, err := api.All(ctx, f.Disks, api.DiskFilter{Search: strings.TrimSpace(ref)})
	if err != nil {
		return api.NodeDisk{}, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	var found []api.NodeDisk
	for _, d := range ds {
		if d.ID == low {
			return d, nil
		}
		if low != "" && strings.ToLower(d.Disk.Serial) == low || len(low) >= api.MinIDPrefix && strings.HasPrefix(d.ID, low) {
			found = append(found, d)
		}
	}
	if live := slices.DeleteFunc(slices.Clone(found), func(d api.NodeDisk) bool { return d.State != api.DiskInService }); len(live) > 0 {
		found = live
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return api.NodeDisk{}, withHint(api.Problemf(api.CodeNotFound, "no disk has the ID or serial number %q", ref), "muster disk ls")
	}
	ids := make([]string, len(found))
	for i, d := range found {
		ids[i] = d.ID
	}
	return api.NodeDisk{}, usagef("%q matches %d disks: %s", ref, len(found), strings.Join(ids, ", "))
}

func (a *app) diskLs() *cobra.Command {
	var labels []string
	var node, search string
	var all, unadopted bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List disks",
		Example: `  muster disk ls
  muster disk ls --label class=fast
  muster disk ls --unadopted`,
		PreRunE: func(*cobra.Command, []string) error {
			if unadopted && (all || len(labels) > 0 || search != "") {
				return usagef("--unadopted cannot be used with --all, --label or --search")
			}
			return nil
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			filter := api.DiskFilter{Selector: strings.Join(labels, ","), Search: search}
			if _, err := parseLabelFilter(labels); err != nil {
				return err
			}
			if node != "" {
				n, err := findNode(c.Context(), f, node)
				if err != nil {
					return err
				}
				filter.NodeID = n.ID
			}
			if unadopted {
				ds, err := api.All(c.Context(), f.UnadoptedDisks, api.UnadoptedDiskFilter{NodeID: filter.NodeID})
				if err != nil {
					return err
				}
				return a.printResult(ds, func(w io.Writer) { a.printUnadoptedDisks(w, ds) })
			}
			if !all {
				filter.State = api.DiskInService
			}
			ds, err := api.All(c.Context(), f.Disks, filter)
			if err != nil {
				return err
			}
			return a.printResult(ds, func(w io.Writer) {
				a.printFleetDisks(w, ds)
				if !all {
					filter.State = api.DiskDecommissioned
					hidden, _ := api.All(c.Context(), f.Disks, filter)
					a.printHiddenCount(len(hidden), "disk")
				}
			})
		}),
	}
	c.Flags().StringArrayVar(&labels, "label", nil, "filter by label, as key=value (repeatable)")
	c.Flags().StringVar(&node, "node", "", "filter by node")
	c.Flags().StringVar(&search, "search", "", "filter by text in the ID, serial number, model, path or node name")
	c.Flags().BoolVar(&all, "all", false, "include decommissioned ones")
	c.Flags().BoolVar(&unadopted, "unadopted", false, "list disks that nodes report but that have not been adopted")
	return c
}

// formatDiskState returns a disk's state, or how long it has been missing.
func (a *app) formatDiskState(d api.NodeDisk) string {
	if d.MissingSince != nil {
		return a.colorize(yellow, "missing since "+a.relativeTime(d.MissingSince))
	}
	if d.Health.Failing() {
		return a.colorize(red, "failing")
	}
	if d.Encrypted {
		return sanitize(string(d.State)) + " (encrypted)"
	}
	return sanitize(string(d.State))
}

// formatDiskHealth returns a disk's condition with its reason and age.
func (a *app) formatDiskHealth(h api.DiskHealth) string {
	text := string(h.Condition)
	if h.Reason != "" {
		text += " (" + h.Reason + ")"
	}
	if !h.CheckedAt.IsZero() {
		text += ", checked " + a.relativeTime(&h.CheckedAt)
	}
	return orDash(text)
}

func (a *app) warnFailingDisk(w io.Writer, d api.NodeDisk) {
	if d.Health.Failing() {
		a.warn(w, "disk %s is %s; run muster %s", sanitize(d.Title()), a.formatDiskHealth(d.Health), explain.ReplacementCommand(d, explain.NewDisk))
	}
}

func formatPoolMembership(d api.NodeDisk) string {
	if d.Member && d.State != api.DiskDecommissioned {
		return "member"
	}
	return "-"
}

func (a *app) printFleetDisks(w io.Writer, ds []api.NodeDisk) {
	if len(ds) == 0 {
		fmt.Fprintln(a.stderr, "no disks found")
		return
	}
	title := func(d api.NodeDisk) string { return listedNodeTitle(d.NodeID, d.NodeName) }
	ds = slices.Clone(ds)
	slices.SortStableFunc(ds, func(x, y api.NodeDisk) int { // Sort in physical order: by node, then by path.
		return cmp.Or(strings.Compare(title(x), title(y)), strings.Compare(x.Disk.Path, y.Disk.Path), strings.Compare(x.Disk.Serial, y.Disk.Serial))
	})
	rows := make([][]string, len(ds))
	for i, d := range ds {
		rows[i] = []string{d.ID, title(d), diskPaths(d.Disk), orDash(d.Disk.Serial), formatSize(d.Disk.Size), formatPoolMembership(d), formatDiskPolicy(d), a.formatDiskState(d), orDash(formatLabels(d.Labels)),
			orDash(d.Disk.Vendor), orDash(d.Disk.Model), orDash(d.Disk.WWN), orDash(d.Slot), a.formatDiskHealth(d.Health)}
	}
	a.printWideTable(w, []string{"DISK", "NODE", "PATH", "SERIAL", "SIZE", "POOL", "POLICY", "STATE", "LABELS", "VENDOR", "MODEL", "WWN", "SLOT", "HEALTH"}, 5, rows)
	for _, d := range ds {
		if d.FoundIn != nil {
			a.warn(w, "disk %s: %s", sanitize(d.Title()), sanitize(explain.Misplaced(*d.FoundIn, title(d))))
		}
		a.warnFailingDisk(w, d)
		a.printClaims(w, d.Claims)
		a.printHandOvers(w, d.HandOvers...)
	}
}

func (a *app) printUnadoptedDisks(w io.Writer, ds []api.UnadoptedDisk) {
	if len(ds) == 0 {
		fmt.Fprintln(a.stderr, "no unadopted disks found")
		return
	}
	rows := make([][]string, len(ds))
	for i, u := range ds {
		next := "muster disk adopt " + cmp.Or(u.Hostname, u.NodeID) + " " + u.Name
		if u.PreviousDiskID != "" {
			next = "was disk " + u.PreviousDiskID + "; " + next
		}
		if u.Refused != "" {
			next = "cannot adopt: " + u.Refused
		}
		rows[i] = []string{orDash(cmp.Or(u.Hostname, u.NodeID)), diskPaths(u.Disk.Disk), orDash(u.Disk.Vendor), orDash(u.Disk.Model), orDash(u.Disk.Serial), formatSize(u.Disk.Size), sanitize(next)}
	}
	printTable(w, []string{"NODE", "PATH", "VENDOR", "PART", "SERIAL", "SIZE", "NEXT"}, rows)
	for _, u := range ds {
		for _, warning := range u.Warnings {
			a.warn(w, "%s", sanitize(warning))
		}
	}
}

// completeUnadoptedDisks completes the unadopted disks of the node given as the first argument: all
// of them, or only those that can be adopted.
func completeUnadoptedDisks(onlyAdoptable bool) completer {
	return func(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
		if len(now.args) == 0 { // With --selector there is no single node.
			return nil, nil
		}
		n, err := findNode(ctx, f, now.args[0])
		if err != nil {
			return nil, err
		}
		all, err := api.All(ctx, f.UnadoptedDisks, api.UnadoptedDiskFilter{NodeID: n.ID})
		all = slices.DeleteFunc(all, func(d api.UnadoptedDisk) bool { return onlyAdoptable && d.Refused != "" || !isShellWord(d.Name) })
		return candidates(all, func(d api.UnadoptedDisk) (string, string) { return d.Name, d.Disk.Describe() }), err
	}
}

func completeDiskLabels(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Disks, api.DiskFilter{})
	return labelCandidates(all, func(d api.NodeDisk) map[string]string { return d.Labels }), err
}
