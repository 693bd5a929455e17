package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

func nodeNote(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "note NODE TEXT",
		Short: "Attach a note to a node",
		Long: `Attach a note to a node, such as a contact, a repair or a warranty date. Notes are
informational only. Use --clear instead of TEXT to remove the note.`,
		Example: `  muster node note 8CX2P53 "fan 3 was changed; ask storage before a restart"
  muster node note 8CX2P53 --clear`,
		RunE: cmdutil.WithResolvedFirst(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node, args []string) error {
			n, err := f.NoteNode(c.Context(), n.ID, api.Note{Note: strings.Join(args[1:], "")})
			if err != nil {
				return err
			}
			return a.PrintResultf(n, "%s (%s): %s", n.ID, cmdutil.NodeName(n), noteResult(n.Note))
		}),
	}
	return withClearFlag(c, "NODE")
}

func machineNote(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "note MACHINE TEXT",
		Short: "Attach a note to a machine",
		Long: `Attach a note to a machine, whether or not it is in the fleet. Notes are
informational only. Use --clear instead of TEXT to remove the note.`,
		Example: `  muster machine note 8CX2P53 "lent by the lab until March"`,
		RunE: cmdutil.WithResolvedFirst(a, findMachine, func(c *cobra.Command, f cmdutil.Fleet, m api.Machine, args []string) error {
			m, err := f.NoteMachine(c.Context(), m.ID, api.Note{Note: strings.Join(args[1:], "")})
			if err != nil {
				return err
			}
			return a.PrintResultf(m, "%s (%s): %s", m.ID, cmdutil.OrDash(m.Serial), noteResult(m.Note))
		}),
	}
	return withClearFlag(c, "MACHINE")
}

// withClearFlag adds --clear to a command, as an alternative to its TEXT argument.
func withClearFlag(c *cobra.Command, what string) *cobra.Command {
	none := c.Flags().Bool("clear", false, "remove the note")
	c.Args = func(c *cobra.Command, args []string) error {
		if *none {
			return cmdutil.ExactArgs(what)(c, args)
		}
		return cmdutil.ExactArgs(what, "TEXT")(c, args)
	}
	return c
}

func noteResult(note string) string {
	if note == "" {
		return "note removed"
	}
	return "note saved"
}

func nodeLabel(a *cmdutil.App) *cobra.Command {
	return cmdutil.Labeler[api.Node]{
		Argument: "NODE", Targets: nodeTargets, Label: cmdutil.Fleet.LabelNodes,
		WhatIf: func(c api.BulkLabelChange) *api.WhatIf { return &api.WhatIf{Nodes: c.IDs, Labels: c.ByID()} },
		FindID: func(ctx context.Context, f cmdutil.Fleet, ref string) (string, error) {
			n, err := find.Node(ctx, f, ref)
			return n.ID, err
		},
		Describe: func(n api.Node) string {
			return fmt.Sprintf("%s (%s) labeled: %s", n.ID, cmdutil.NodeName(n), cmdutil.OrDash(cmdutil.FormatLabels(n.Labels)))
		},
	}.NewCommand(a, &cobra.Command{
		Use:   "label NODE KEY=VALUE [KEY-]...",
		Short: "Set or remove a node's labels",
		Long: `Set or remove a node's labels. KEY=VALUE sets a label and KEY- removes one. All
changes are applied atomically.

Use labels for facts that cannot be detected, such as rack, row, power feed or owner.
Modules select nodes by label and spread replicas across a label's values. Existing
placements move only when the planner next runs. The command asks first if a module
would match no node, lose most of its placements, abandon data, or take host configuration
off a node.`,
		Example: `  muster machine label 8CX2P53 rack=r1 power=a
  muster machine label 8CX2P53 rack=r2 power-
  muster node ls --label rack=r2`,
		Annotations: trait.Set(trait.ImpactChecked | trait.Disruptive),
	})
}

func nodeRename(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rename NODE NAME",
		Short: "Change a node's name",
		Long: `Change the name by which muster knows a node. No other node, running setup or
imported machine may have it. Modules that use the variable node.hostname get the new
name, which may restart their placements. Pins refer to a node's ID, and stay valid.

The machine's own hostname is not changed; if you change that later, "muster status"
shows it, and this command accepts it. Giving the current name dismisses it.`,
		Example:     `  muster node rename debian-8cx2p53 web2`,
		Annotations: trait.Set(trait.Disruptive),
		RunE: cmdutil.WithResolvedFirst(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, old api.Node, args []string) error {
			r := api.RenameRequest{Hostname: args[1]}
			change := cmdutil.Change{Action: "rename node " + old.Title() + " to " + r.Hostname,
				WhatIf: &api.WhatIf{Nodes: []string{old.ID}, Hostname: r.Hostname}}
			n, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Node, error) {
				return f.RenameNode(ctx, old.ID, r)
			})
			if err != nil {
				return err
			}
			return a.PrintResultf(n, "%s (%s): renamed to %s", n.ID, cmdutil.NodeName(old), cmdutil.NodeName(n))
		}),
	}
}

func nodeReservoir(a *cmdutil.App) *cobra.Command {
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
		PreRunE: func(*cobra.Command, []string) error {
			if none == (r != module.Capacity{}) {
				return cmdutil.Usagef("specify either the capacity to reserve (--cpu-millis, --memory-mib, --disk-mib) or --clear")
			}
			return nil
		},
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			n, err := f.SetReservoir(c.Context(), n.ID, r)
			if err != nil {
				return err
			}
			return a.PrintResultf(n, "%s (%s) reserved capacity: %s",
				n.ID, cmdutil.NodeName(n), cmp.Or(formatCapacity(n.Reservoir), "none"))
		}),
	}
	const limit = 1 << 50
	cmdutil.NumberVar(c.Flags(), &r.CPUMillis, "cpu-millis", 0, 0, limit, "CPU to reserve, in thousandths of a processor")
	cmdutil.NumberVar(c.Flags(), &r.MemoryMiB, "memory-mib", 0, 0, limit, "memory to reserve, in MiB")
	cmdutil.NumberVar(c.Flags(), &r.DiskMiB, "disk-mib", 0, 0, limit, "pool space to reserve, in MiB")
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
