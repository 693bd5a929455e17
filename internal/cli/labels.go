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
	"muster.internal/api/module"
)

// parseLabelChanges parses arguments of the form key=value (set a label) and key-
// (remove one).
func parseLabelChanges(words []string) (c api.LabelChange, err error) {
	c.Set = map[string]string{}
	for _, w := range words {
		key, value, set := strings.Cut(w, "=")
		if !set {
			bare, removes := strings.CutSuffix(w, "-")
			if !removes || bare == "" {
				return c, usagef("invalid label %q: use key=value to set a label or key- to remove one", w)
			}
			c.Remove = append(c.Remove, bare)
			continue
		}
		if had, duplicate := c.Set[key]; duplicate && had != value {
			return c, usagef("label %q has conflicting values", key)
		}
		c.Set[key] = value
	}
	return c, nil
}

// formatLabels returns the labels as key=value pairs, sorted by key.
func formatLabels(labels map[string]string) string {
	words := make([]string, 0, len(labels))
	for _, key := range sortedKeys(labels) {
		words = append(words, key+"="+labels[key])
	}
	return strings.Join(words, " ")
}

// parseLabelFilter parses --label flags. An object must have all of the labels to
// match.
func parseLabelFilter(words []string) (map[string]string, error) {
	want := map[string]string{}
	for _, w := range words {
		key, value, ok := strings.Cut(w, "=")
		if !ok || key == "" || value == "" {
			return nil, usagef("invalid --label %s: expected key=value", w)
		}
		if had, duplicate := want[key]; duplicate && had != value {
			return nil, usagef("invalid --label %s: conflicting values for one label", w)
		}
		want[key] = value
	}
	return want, nil
}

// labelArgs validates the arguments of a label command.
func labelArgs(what string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		if len(args) < 2 {
			return exactArgs(what, "KEY=VALUE")(c, args)
		}
		_, err := parseLabelChanges(args[1:])
		return err
	}
}

func (a *app) nodeLabel() *cobra.Command {
	return &cobra.Command{
		Use:   "label NODE KEY=VALUE [KEY-]...",
		Short: "Set or remove a node's labels",
		Long: `Set or remove a node's labels. KEY=VALUE sets a label and KEY- removes one. All
changes are applied atomically.

Use labels for facts that cannot be detected, such as rack, row, power feed or owner.
Modules select nodes by label and spread replicas across a label's values. Existing
placements move only when the planner next runs.`,
		Example: `  muster node label 8CX2P53 rack=r1 power=a
  muster node label 8CX2P53 rack=r2 power-
  muster node ls --label rack=r2`,
		Args: labelArgs("NODE"),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n, err := findNode(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			change, err := parseLabelChanges(args[1:])
			if err != nil {
				return err
			}
			if n, err = f.LabelNode(c.Context(), n.ID, change); err != nil {
				return err
			}
			return a.printResult(n, func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) labeled: %s\n", n.ID, nodeName(n), orDash(formatLabels(n.Labels)))
			})
		}),
	}
}

func (a *app) diskLabel() *cobra.Command {
	return &cobra.Command{
		Use:   "label DISK KEY=VALUE [KEY-]...",
		Short: "Set or remove a disk's labels",
		Long: `Set or remove a disk's labels. KEY=VALUE sets a label and KEY- removes one. All
changes are applied atomically. Per-disk modules select disks by label.`,
		Example: `  muster disk label S4EVNX0R class=fast
  muster disk label S4EVNX0R class-`,
		Args: labelArgs("DISK"),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			d, err := findDisk(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			change, err := parseLabelChanges(args[1:])
			if err != nil {
				return err
			}
			if d, err = f.LabelDisk(c.Context(), d.ID, change); err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) {
				fmt.Fprintf(w, "disk %s (%s) labeled: %s\n", d.ID, orDash(d.Disk.Serial), orDash(formatLabels(d.Labels)))
			})
		}),
	}
}

func (a *app) nodeReservoir() *cobra.Command {
	var r module.Capacity
	var none bool
	c := &cobra.Command{
		Use:   "reservoir NODE",
		Short: "Reserve part of a node's capacity",
		Long: `Reserve part of a node's capacity, so that the planner does not allocate it. Omitted
resources are set to 0. Existing placements stay even if they exceed the remaining
capacity, but no new ones are added.`,
		Example: `  muster node reservoir 8CX2P53 --cpu-millis 2000 --memory-mib 8192
  muster node reservoir 8CX2P53 --clear`,
		Args: exactArgs("NODE"),
		PreRunE: func(*cobra.Command, []string) error {
			if none == (r != module.Capacity{}) {
				return usagef("specify either the capacity to reserve (--cpu-millis, --memory-mib, --disk-mib) or --clear")
			}
			return nil
		},
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			n, err := f.SetReservoir(c.Context(), n.ID, r)
			if err != nil {
				return err
			}
			return a.printResult(n, func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) reserved capacity: %s\n", n.ID, nodeName(n), firstNonEmpty(formatCapacity(n.Reservoir), "none"))
			})
		}),
	}
	const limit = 1 << 50
	numberVar(c.Flags(), &r.CPUMillis, "cpu-millis", 0, 0, limit, "CPU to reserve, in thousandths of a processor")
	numberVar(c.Flags(), &r.MemoryMiB, "memory-mib", 0, 0, limit, "memory to reserve, in MiB")
	numberVar(c.Flags(), &r.DiskMiB, "disk-mib", 0, 0, limit, "pool space to reserve, in MiB")
	c.Flags().BoolVar(&none, "clear", false, "remove the reservation")
	return c
}

// formatCapacity describes the nonzero amounts in c. It returns "" if there are none.
func formatCapacity(c module.Capacity) string {
	var words []string
	if c.CPUMillis > 0 {
		words = append(words, fmt.Sprintf("%d.%03d processors", c.CPUMillis/1000, c.CPUMillis%1000))
	}
	if c.MemoryMiB > 0 {
		words = append(words, fmt.Sprintf("%d MiB of memory", c.MemoryMiB))
	}
	if c.DiskMiB > 0 {
		words = append(words, fmt.Sprintf("%d MiB of pool space", c.DiskMiB))
	}
	return strings.Join(words, ", ")
}

func (a *app) nodeNote() *cobra.Command {
	c := &cobra.Command{
		Use:   "note NODE TEXT",
		Short: "Attach a note to a node",
		Long: `Attach a note to a node, such as a contact, a repair or a warranty date. Notes are
informational only. Use --clear instead of TEXT to remove the note.`,
		Example: `  muster node note 8CX2P53 "fan 3 was changed; ask storage before a restart"
  muster node note 8CX2P53 --clear`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n, err := findNode(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			if n, err = f.NoteNode(c.Context(), n.ID, api.Note{Note: strings.Join(args[1:], "")}); err != nil {
				return err
			}
			return a.printResult(n, func(w io.Writer) { fmt.Fprintf(w, "%s (%s): %s\n", n.ID, nodeName(n), noteResult(n.Note)) })
		}),
	}
	return withClearFlag(c, "NODE")
}

func (a *app) machineNote() *cobra.Command {
	c := &cobra.Command{
		Use:   "note MACHINE TEXT",
		Short: "Attach a note to a machine",
		Long: `Attach a note to a machine, whether or not it is in the fleet. Notes are
informational only. Use --clear instead of TEXT to remove the note.`,
		Example: `  muster machine note 8CX2P53 "lent by the lab until March"`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			m, err := findMachine(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			if m, err = f.NoteMachine(c.Context(), m.ID, api.Note{Note: strings.Join(args[1:], "")}); err != nil {
				return err
			}
			return a.printResult(m, func(w io.Writer) { fmt.Fprintf(w, "%s (%s): %s\n", m.ID, orDash(m.Serial), noteResult(m.Note)) })
		}),
	}
	return withClearFlag(c, "MACHINE")
}

// withClearFlag adds --clear to a command, as an alternative to its TEXT argument.
func withClearFlag(c *cobra.Command, what string) *cobra.Command {
	none := c.Flags().Bool("clear", false, "remove the note")
	c.Args = func(c *cobra.Command, args []string) error {
		if *none {
			return exactArgs(what)(c, args)
		}
		return exactArgs(what, "TEXT")(c, args)
	}
	return c
}

func noteResult(note string) string {
	if note == "" {
		return "note removed"
	}
	return "note saved"
}

// findDisk resolves a disk ID, ID prefix or serial number. If several disks match, it
// prefers those in service.
func findDisk(ctx context.Context, f api.Fleet, ref string) (api.NodeDisk, error) {
	ds, err := f.Disks(ctx)
	if err != nil {
		return api.NodeDisk{}, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	var found []api.NodeDisk
	for _, d := range ds {
		if d.ID == low {
			return d, nil
		}
		if low != "" && strings.ToLower(d.Disk.Serial) == low || len(low) >= minPrefixLen && strings.HasPrefix(d.ID, low) {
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
		return api.NodeDisk{}, &hintError{api.Problemf(api.CodeNotFound, "no disk has the ID or serial number %q", ref), "muster disk ls"}
	}
	ids := make([]string, len(found))
	for i, d := range found {
		ids[i] = d.ID
	}
	return api.NodeDisk{}, usagef("%q matches %d disks: %s", ref, len(found), strings.Join(ids, ", "))
}

func (a *app) diskLs() *cobra.Command {
	var labels []string
	var all, unadopted bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List disks",
		Example: `  muster disk ls
  muster disk ls --label class=fast
  muster disk ls --unadopted`,
		Args: exactArgs(),
		PreRunE: func(*cobra.Command, []string) error {
			if unadopted && (all || len(labels) > 0) {
				return usagef("--unadopted cannot be used with --all or --label")
			}
			return nil
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			if unadopted {
				ds, err := f.UnadoptedDisks(c.Context())
				if err != nil {
					return err
				}
				return a.printResult(nonNil(ds), func(w io.Writer) { a.printUnadoptedDisks(w, ds) })
			}
			want, err := parseLabelFilter(labels)
			if err != nil {
				return err
			}
			ds, err := f.Disks(c.Context())
			if err != nil {
				return err
			}
			ds = slices.DeleteFunc(ds, func(d api.NodeDisk) bool { return !module.Selects(want, d.Labels) })
			hidden := len(ds)
			ds = slices.DeleteFunc(ds, func(d api.NodeDisk) bool { return !all && d.State == api.DiskDecommissioned })
			hidden -= len(ds)
			return a.printResult(nonNil(ds), func(w io.Writer) {
				a.printFleetDisks(w, ds, a.nodeTitler(c.Context(), f))
				a.printHiddenCount(hidden, "disk")
			})
		}),
	}
	c.Flags().StringArrayVar(&labels, "label", nil, "filter by label, as key=value (repeatable)")
	c.Flags().BoolVar(&all, "all", false, "include decommissioned ones")
	c.Flags().BoolVar(&unadopted, "unadopted", false, "list disks that nodes report but that have not been adopted")
	return c
}

// formatDiskState returns a disk's state, or how long it has been missing.
func (a *app) formatDiskState(d api.NodeDisk) string {
	if d.MissingSince != nil {
		return a.colorize(yellow, "missing since "+a.relativeTime(d.MissingSince))
	}
	return sanitize(string(d.State))
}

func formatPoolMembership(d api.NodeDisk) string {
	if d.Member && d.State != api.DiskDecommissioned {
		return "member"
	}
	return "-"
}

func (a *app) printFleetDisks(w io.Writer, ds []api.NodeDisk, title func(string) string) {
	if len(ds) == 0 {
		fmt.Fprintln(a.stderr, "no disks found")
		return
	}
	ds = slices.Clone(ds)
	slices.SortStableFunc(ds, func(x, y api.NodeDisk) int { // Sort in physical order: by node, then by path.
		return cmp.Or(strings.Compare(title(x.NodeID), title(y.NodeID)), strings.Compare(x.Disk.Path, y.Disk.Path), strings.Compare(x.Disk.Serial, y.Disk.Serial))
	})
	rows := make([][]string, len(ds))
	for i, d := range ds {
		rows[i] = []string{d.ID, title(d.NodeID), orDash(d.Disk.Path), orDash(d.Disk.Serial), formatSize(d.Disk.Size), formatPoolMembership(d), formatDiskPolicy(d), a.formatDiskState(d), orDash(formatLabels(d.Labels))}
	}
	printTable(w, []string{"DISK", "NODE", "PATH", "SERIAL", "SIZE", "POOL", "POLICY", "STATE", "LABELS"}, rows)
	for _, d := range ds {
		a.printClaims(w, d.Claims)
	}
}
