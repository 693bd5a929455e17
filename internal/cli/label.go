package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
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
