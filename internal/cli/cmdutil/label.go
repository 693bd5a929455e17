package cmdutil

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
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
				return c, Usagef("invalid label %q: use key=value to set a label or key- to remove one", w)
			}
			c.Remove = append(c.Remove, bare)
			continue
		}
		if previous, duplicate := c.Set[key]; duplicate && previous != value {
			return c, Usagef("label %q has conflicting values", key)
		}
		c.Set[key] = value
	}
	return c, nil
}

// FormatLabels returns the labels as key=value pairs, sorted by key.
func FormatLabels(labels map[string]string) string {
	return strings.Join(display.LabelPairs(labels), " ")
}

// splitLabelArgs splits a label command's arguments into the names of the objects to label, which
// come first, and the label changes (key=value or key-). The last argument is always a change.
func splitLabelArgs(args []string) (names, changes []string) {
	n := 0
	for n < len(args)-1 && !strings.Contains(args[n], "=") && !strings.HasSuffix(args[n], "-") {
		n++
	}
	return args[:n], args[n:]
}

// labelArgs returns the validator for the arguments of a label command. placeholder stands for the
// labeled object in the usage line, as MACHINE does. With --selector, every argument is a change.
func labelArgs(placeholder string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		names, changes := splitLabelArgs(args)
		switch selected := c.Flags().Changed("selector"); {
		case selected && len(args) == 0:
			return ExactArgs("KEY=VALUE")(c, args)
		case selected:
			changes = args
		case len(args) < 2:
			return ExactArgs(placeholder, "KEY=VALUE")(c, args)
		case len(names) == 0:
			return ExactArgs(placeholder)(c, names) // always fails, and says that the object is missing
		}
		return ErrorOf(parseLabelChanges(changes))
	}
}

// A Labeler implements the label command for one kind of object, such as machines or disks.
type Labeler[T any] struct {
	Argument string // the object's placeholder in the usage line, such as MACHINE
	Find     Finder
	Label    func(f Fleet, ctx context.Context, c api.BulkLabelChange) ([]T, error)
	Describe func(T) string
	// Wait returns the condition that the change has taken effect. It is nil if the command has no --wait.
	Wait func(f Fleet, c api.BulkLabelChange) Condition
}

// NewCommand makes c a label command. Several objects are labeled in one
// request, so that the control plane judges the impact of the whole change.
func (l Labeler[T]) NewCommand(a *App, c *cobra.Command) *cobra.Command {
	c.Args = labelArgs(l.Argument)
	// The variable is not kept, because parseChange reads the value of --selector from c.
	SelectorVar(c, new(string), "instead of "+l.Argument+": select")
	c.RunE = a.WithClient(func(c *cobra.Command, f Fleet, args []string) error {
		change, err := l.parseChange(a, c, f, args)
		if err != nil {
			return err
		}
		subject := api.Count(len(change.IDs), strings.ToLower(l.Argument))
		pending := Change{Action: "change the labels of " + subject, HasDiff: true}
		all, err := Perform(a, c, &pending, func(ctx context.Context) ([]T, error) {
			change.Confirm = pending.Agreed.Modules
			return l.Label(f, ctx, change)
		})
		if err != nil {
			return err
		}
		for _, object := range all {
			if err := a.PrintResult(object, func(w io.Writer) { fmt.Fprintln(w, l.Describe(object)) }); err != nil {
				return err
			}
		}
		if !a.Flags.Wait {
			return nil
		}
		if err := a.WaitUntil(c.Context(), l.Wait(f, change)); err != nil {
			return err
		}
		if !a.Structured() {
			fmt.Fprintln(a.Stdout, "done")
		}
		return nil
	})
	return c
}

// parseChange finds the objects that args or --selector name, and parses the remaining arguments as
// changes to their labels.
func (l Labeler[T]) parseChange(a *App, c *cobra.Command, f Fleet, args []string) (change api.BulkLabelChange, err error) {
	var ts []Target
	if selector := c.Flag("selector").Value.String(); selector != "" {
		ts, err = a.SelectTargets(c, l.Argument, selector, l.Find.BySelector)
	} else {
		var names []string
		names, args = splitLabelArgs(args)
		ts, err = l.Find.Named(c.Context(), f, names)
	}
	if err != nil {
		return change, err
	}
	for _, t := range ts {
		change.IDs = append(change.IDs, t.ID)
	}
	change.LabelChange, err = parseLabelChanges(args)
	return change, err
}
