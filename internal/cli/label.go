package cli

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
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
	for _, key := range slices.Sorted(maps.Keys(labels)) {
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

// A labeler labels one kind of object.
type labeler[T any] struct {
	argument string // as in the usage line, such as NODE
	targets  targetLister
	findID   func(ctx context.Context, f fleet, ref string) (string, error)
	label    func(f fleet, ctx context.Context, c api.BulkLabelChange) ([]T, error)
	whatIf   func(api.BulkLabelChange) *api.WhatIf
	describe func(T) string
}

// newCommand makes c a label command. The matches of --selector are labeled in one
// request, so that the control plane judges the impact of the whole change.
func (l labeler[T]) newCommand(a *app, c *cobra.Command) *cobra.Command {
	c.Args = labelArgs(l.argument)
	a.withSelector(c, l.argument, l.targets)
	c.RunE = a.withClient(func(c *cobra.Command, f fleet, args []string) error {
		change, err := l.parseChange(a, c, f, args)
		if err != nil {
			return err
		}
		subject := api.Count(len(change.IDs), strings.ToLower(l.argument))
		agreed, err := a.confirm(c, pendingChange{action: "change the labels of " + subject, whatIf: l.whatIf(change),
			request: func(ctx context.Context) error { return errorOf(l.label(f, ctx, change)) }})
		if err != nil {
			return err
		}
		change.Confirm = agreed.modules
		all, err := l.label(f, c.Context(), change)
		for i := 0; i < len(all) && err == nil; i++ {
			err = a.printResult(all[i], func(w io.Writer) { fmt.Fprintln(w, l.describe(all[i])) })
		}
		return err
	})
	return c
}

func (l labeler[T]) parseChange(a *app, c *cobra.Command, f fleet, args []string) (change api.BulkLabelChange, err error) {
	if selector := c.Flag("selector").Value.String(); selector != "" {
		ts, err := a.selectTargets(c, l.argument, selector, l.targets)
		if err != nil {
			return change, err
		}
		for _, t := range ts {
			change.IDs = append(change.IDs, t.id)
		}
	} else {
		id, err := l.findID(c.Context(), f, args[0])
		if err != nil {
			return change, err
		}
		change.IDs, args = []string{id}, args[1:]
	}
	change.LabelChange, err = parseLabelChanges(args)
	return change, err
}

func (a *app) nodeLabel() *cobra.Command {
	return labeler[api.Node]{
		argument: "NODE", targets: nodeTargets, label: fleet.LabelNodes,
		whatIf: func(c api.BulkLabelChange) *api.WhatIf { return &api.WhatIf{Nodes: c.IDs, Labels: c.ByID()} },
		findID: func(ctx context.Context, f fleet, ref string) (string, error) {
			n, err := findNode(ctx, f, ref)
			return n.ID, err
		},
		describe: func(n api.Node) string {
			return fmt.Sprintf("%s (%s) labeled: %s", n.ID, nodeName(n), orDash(formatLabels(n.Labels)))
		},
	}.newCommand(a, &cobra.Command{
		Use:   "label NODE KEY=VALUE [KEY-]...",
		Short: "Set or remove a node's labels",
		Long: `Set or remove a node's labels. KEY=VALUE sets a label and KEY- removes one. All
changes are applied atomically.

Use labels for facts that cannot be detected, such as rack, row, power feed or owner.
Modules select nodes by label and spread replicas across a label's values. Existing
placements move only when the planner next runs. The command asks first if a module
would match no node, lose most of its placements, abandon data, or take host configuration
off a node.`,
		Example: `  muster node label 8CX2P53 rack=r1 power=a
  muster node label 8CX2P53 rack=r2 power-
  muster node ls --label rack=r2`,
		Annotations: trait.Set(trait.ImpactChecked | trait.Disruptive),
	})
}

func (a *app) diskLabel() *cobra.Command {
	return labeler[api.NodeDisk]{
		argument: "DISK", targets: diskTargets, label: fleet.LabelDisks,
		whatIf: func(c api.BulkLabelChange) *api.WhatIf { return &api.WhatIf{Disks: c.IDs, Labels: c.ByID()} },
		findID: func(ctx context.Context, f fleet, ref string) (string, error) {
			d, err := findDisk(ctx, f, ref)
			return d.ID, err
		},
		describe: func(d api.NodeDisk) string {
			return fmt.Sprintf("disk %s (%s) labeled: %s", d.ID, orDash(d.Disk.Serial), orDash(formatLabels(d.Labels)))
		},
	}.newCommand(a, &cobra.Command{
		Use:   "label DISK KEY=VALUE [KEY-]...",
		Short: "Set or remove a disk's labels",
		Long: `Set or remove a disk's labels. KEY=VALUE sets a label and KEY- removes one. All
changes are applied atomically. Per-disk modules select disks by label.`,
		Example: `  muster disk label S4EVNX0R class=fast
  muster disk label S4EVNX0R class-`,
		Annotations: trait.Set(trait.ImpactChecked | trait.Disruptive),
	})
}
