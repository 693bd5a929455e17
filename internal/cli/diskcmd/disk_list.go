package diskcmd

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func diskLs(a *cmdutil.App) *cobra.Command {
	var node, search, selector string
	var all, unadopted bool
	c := &cobra.Command{
		Use:   "ls [MACHINE]",
		Short: "List disks",
		Example: `  muster disk ls
  muster disk ls web1
  muster disk ls --selector class=fast
  muster disk ls --unadopted`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) (err error) {
			if len(args) > 0 && c.Flags().Changed("node") {
				return cmdutil.Usagef("specify either MACHINE or --node")
			}
			if len(args) > 0 {
				node = args[0]
			}
			filter := api.DiskFilter{Search: search, Selector: selector}
			if filter.NodeID, err = find.NodeID(c.Context(), f, node); err != nil {
				return err
			}
			if unadopted {
				ds, err := api.All(c.Context(), f.UnadoptedDisks, api.UnadoptedDiskFilter{NodeID: filter.NodeID, Selector: selector})
				if err != nil {
					return err
				}
				return printUnadoptedDisks(a, ds)
			}
			ds, err := api.All(c.Context(), f.Disks, filter)
			if err != nil {
				return err
			}
			if !all {
				total := len(ds)
				ds = slices.DeleteFunc(ds, func(d api.NodeDisk) bool { return d.State == api.DiskDecommissioned })
				if !a.Structured() {
					defer a.PrintHiddenCount(total-len(ds), "disk")
				}
			}
			return printFleetDisks(a, ds)
		}),
	}
	cmdutil.SelectorVar(c, &selector, "filter")
	c.Flags().StringVar(&node, "node", "", "filter by node")
	c.Flags().StringVar(&search, "search", "", "filter by text in the ID, serial number, model, path or node name")
	c.Flags().BoolVar(&all, "all", false, "include decommissioned ones")
	c.Flags().BoolVar(&unadopted, "unadopted", false, "list disks that nodes report but that have not been adopted")
	cmdutil.FlagExcludes(c, "unadopted", "all", "search")
	return c
}

func diskShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "show DISK",
		Short:       "Show a disk's hardware, place, state and health",
		Example:     "  muster disk show S4EVNX0R",
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.Disk, func(_ *cobra.Command, _ cmdutil.Fleet, d api.NodeDisk) error {
			return a.PrintResult(d, func(w io.Writer) {
				a.PrintFields(w, "serial", d.Disk.Serial, "id", d.ID, "node", cmdutil.ListedNodeTitle(d.NodeID, d.NodeName),
					"path", DiskPaths(d.Disk), "slot", d.Slot, "model", strings.TrimSpace(d.Disk.Vendor+" "+d.Disk.Model),
					"wwn", d.Disk.WWN, "size", display.Size(d.Disk.Size), "pool", FormatPoolMembership(d),
					"policy", FormatDiskPolicy(d), "state", DiskState(a, d), "health", formatDiskHealth(a, d.Health),
					"labels", cmdutil.FormatLabels(d.Labels))
				printDiskNotes(a, w, d)
			})
		}),
	}
}

func printDiskNotes(a *cmdutil.App, w io.Writer, d api.NodeDisk) {
	if d.FoundIn != nil {
		a.Warn(w, "disk %s: %s", d.Disk.Name(), explain.Misplaced(*d.FoundIn, cmdutil.ListedNodeTitle(d.NodeID, d.NodeName)))
	}
	WarnFailingDisk(a, w, d)
	modulecmd.PrintClaims(a, w, d.Claims, d)
	modulecmd.PrintHandOvers(a, w, d.HandOvers...)
}

// DiskState returns the label for a disk's STATE column: its fault if it has one, or else its state.
func DiskState(a *cmdutil.App, d api.NodeDisk) display.Label {
	l := display.DiskFault(d)
	switch {
	case d.MissingSince != nil:
		l.Text += " since " + a.RelativeTime(d.MissingSince)
	case l.Text != "": // The disk has a fault, which is shown in place of the state.
	case d.Encrypted:
		l.Text = string(d.State) + " (encrypted)"
	default:
		l.Text = string(d.State)
	}
	return l
}

// formatDiskHealth returns a disk's condition, the reason for it, and how long ago the disk was checked.
func formatDiskHealth(a *cmdutil.App, h api.DiskHealth) string {
	text := string(h.Condition)
	if h.Reason != "" {
		text += " (" + h.Reason + ")"
	}
	if !h.CheckedAt.IsZero() {
		text += ", checked " + a.RelativeTime(&h.CheckedAt)
	}
	return cmdutil.OrDash(text)
}

// WarnFailingDisk prints how to take d out of use, if the disk is failing or has a health warning.
func WarnFailingDisk(a *cmdutil.App, w io.Writer, d api.NodeDisk) {
	health := formatDiskHealth(a, d.Health)
	command := explain.ReplacementCommand(d, explain.NewDisk)
	switch {
	case d.Health.Failing() && d.Member && d.ReplacedBy == "":
		// The disk is a pool member. Only "muster status" knows whether a replacement disk is attached.
		a.Warn(w, "disk %s is %s; muster status says how to replace it", d.Disk.Name(), health)
	case d.Health.Failing():
		a.Warn(w, "disk %s is %s; run muster %s", d.Disk.Name(), health, command)
	case d.Health.Faulty():
		a.Warn(w, "disk %s has a %s; to take it out of use, run muster %s", d.Disk.Name(), health, command)
	}
}

// FormatPoolMembership returns "member" if the disk belongs to its node's storage pool, or else a dash.
func FormatPoolMembership(d api.NodeDisk) string {
	if d.Member && d.State != api.DiskDecommissioned {
		return "member"
	}
	return "-"
}

func printFleetDisks(a *cmdutil.App, ds []api.NodeDisk) error {
	title := func(d api.NodeDisk) string { return cmdutil.ListedNodeTitle(d.NodeID, d.NodeName) }
	if !a.Structured() {
		// Sort in physical order: by node, then by path.
		slices.SortStableFunc(ds, func(x, y api.NodeDisk) int {
			return cmp.Or(
				strings.Compare(title(x), title(y)),
				strings.Compare(x.Disk.Path, y.Disk.Path),
				strings.Compare(x.Disk.Serial, y.Disk.Serial),
			)
		})
	}
	return cmdutil.List[api.NodeDisk]{
		Columns: []string{"NODE", "PATH", "SERIAL", "SIZE", "POOL", "POLICY", "STATE", "ID", "LABELS"},
		Wide:    []string{"VENDOR", "MODEL", "WWN", "SLOT", "HEALTH"},
		Row: func(d api.NodeDisk) []any {
			return []any{title(d), DiskPaths(d.Disk), d.Disk.Name(), display.Size(d.Disk.Size), FormatPoolMembership(d),
				FormatDiskPolicy(d), DiskState(a, d), api.ShortID(d.ID), cmdutil.FormatLabels(d.Labels),
				d.Disk.Vendor, d.Disk.Model, d.Disk.WWN, d.Slot, formatDiskHealth(a, d.Health)}
		},
		Notes: func(w io.Writer, d api.NodeDisk) { printDiskNotes(a, w, d) },
		Name:  func(d api.NodeDisk) string { return d.ID },
		Empty: "no disks found",
	}.Print(a, ds)
}

func printUnadoptedDisks(a *cmdutil.App, ds []api.UnadoptedDisk) error {
	return cmdutil.List[api.UnadoptedDisk]{
		Columns: []string{"NODE", "PATH", "VENDOR", "PART", "SERIAL", "SIZE", "NEXT"},
		Row: func(u api.UnadoptedDisk) []any {
			node := cmp.Or(u.Hostname, u.NodeID)
			next := "muster disk adopt " + node + " " + u.Name
			switch {
			case u.Refused != "":
				next = "cannot adopt: " + u.Refused
			case u.Health.Failing() && u.PreviousDiskID != "":
				next = "pull it; muster status says whether to erase it first"
			case u.Health.Failing():
				next = "pull it"
			case u.PreviousDiskID != "":
				next = "was disk " + api.ShortID(u.PreviousDiskID) + "; " + next
			}
			return []any{node, DiskPaths(u.Disk.Disk), u.Disk.Vendor, u.Disk.Model, u.Disk.Disk.Name(), display.Size(u.Disk.Size), next}
		},
		Notes: func(w io.Writer, u api.UnadoptedDisk) {
			for _, warning := range u.Warnings {
				a.Warn(w, "%s", warning)
			}
		},
		Empty: "no unadopted disks found",
	}.Print(a, ds)
}

// completeUnadoptedDisks completes the unadopted disks of the node that the first argument names. With
// onlyAdoptable, it omits the disks whose adoption the control plane would refuse.
func completeUnadoptedDisks(onlyAdoptable bool) cmdutil.Completer {
	return func(ctx context.Context, f cmdutil.Fleet, request cmdutil.CompletionRequest) ([]string, error) {
		if len(request.Args) == 0 { // With --selector there is no single node.
			return nil, nil
		}
		n, err := find.Node(ctx, f, request.Args[0])
		if err != nil {
			return nil, err
		}
		all, err := api.All(ctx, f.UnadoptedDisks, api.UnadoptedDiskFilter{NodeID: n.ID})
		all = slices.DeleteFunc(all, func(d api.UnadoptedDisk) bool {
			return onlyAdoptable && d.Refused != "" || !cmdutil.IsShellWord(d.Name)
		})
		return cmdutil.Candidates(all, func(d api.UnadoptedDisk) (string, string) { return d.Name, d.Disk.Describe() }), err
	}
}

func completeDiskLabels(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Disks, api.DiskFilter{})
	return cmdutil.LabelCandidates(all, func(d api.NodeDisk) map[string]string { return d.Labels }), err
}

// diskTargets returns the disks that match selector and are not decommissioned.
func diskTargets(ctx context.Context, f cmdutil.Fleet, selector string) (ts []cmdutil.Target, err error) {
	ds, err := api.All(ctx, f.Disks, api.DiskFilter{State: api.DiskInService, Selector: selector})
	for _, d := range ds {
		ts = append(ts, cmdutil.Target{ID: d.ID, Name: cmp.Or(d.NodeName, d.NodeID) + " " + d.Disk.Describe()})
	}
	return ts, err
}

// unadoptedDiskTargets returns the adoptable disks that match selector. Each target's ID is the node's
// ID and the disk's name, separated by a space. The name is used instead of the device path, which may
// refer to another disk by the time the command runs.
func unadoptedDiskTargets(ctx context.Context, f cmdutil.Fleet, selector string) (ts []cmdutil.Target, err error) {
	ds, err := api.All(ctx, f.UnadoptedDisks, api.UnadoptedDiskFilter{Selector: selector})
	for _, d := range ds {
		if d.Refused == "" {
			ts = append(ts, cmdutil.Target{ID: d.NodeID + " " + d.Name, Name: cmp.Or(d.Hostname, d.NodeID) + " " + d.Disk.Describe()})
		}
	}
	return ts, err
}

// FormatDiskPolicy returns a disk's policy for display, or a dash if the disk is decommissioned. Such a
// disk's policy would mislead, because it is "expunged" even if the disk's node was removed gracefully.
func FormatDiskPolicy(d api.NodeDisk) string {
	if d.State == api.DiskDecommissioned {
		return "-"
	}
	return display.Clean(string(d.Policy))
}

// FormatDiskContents lists the pools and file systems on a disk.
func FormatDiskContents(d api.Disk) string {
	if d.Unusable != "" {
		return "unusable: " + d.Unusable
	}
	var words []string
	for _, c := range d.Contents {
		words = append(words, strings.TrimSpace(c.Kind+" "+c.Name))
	}
	return strings.Join(words, ", ")
}

// DiskPaths returns all device paths of d, or a dash.
func DiskPaths(d api.Disk) string { return cmdutil.OrDash(strings.Join(d.AllPaths(), ",")) }
