package machinecmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

const confirmOffUsage = "assert that the machine is off and will stay off; recorded in the audit log"

func nodeFence(a *cmdutil.App) *cobra.Command {
	var r api.FenceRequest
	c := &cobra.Command{
		Use:   "fence NODE",
		Short: "Assert that an expunged node is off",
		Long: `Assert that an expunged node's machine is off, so that its placements are replaced.

A placement must not run twice if its module has "moves: restart" or "moves: live", or
has one replica or one pinned node and no "moves". It is replaced only on evidence that
it has stopped: the machine's BMC reports it off, its agent confirms, or you assert it
with this command. If the machine is in fact running, the placement runs twice.

Requires an admin login and a reason. A node that is already fenced is left unchanged.`,
		Example:     `  muster node fence 8CX2P53 --confirm-off --reason "pulled both power cords"`,
		Annotations: trait.Set(trait.Previewable | trait.Async),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			if !r.ConfirmOff {
				return cmdutil.Usagef("--confirm-off is required; first make sure that the machine of node %s is off", n.Title())
			}
			change := cmdutil.Change{Action: "fence node " + n.Title()}
			d, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.NodeDetail, error) {
				return f.FenceNode(ctx, n.ID, r)
			})
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(c.Context(), &d, expungeIsDone(a, f, &d), func(w io.Writer) {
				fmt.Fprintf(w, "%s is fenced\n", display.Clean(d.Title()))
			})
		}),
	}
	cmdutil.RequireReason(c, &r.Reason)
	c.Flags().BoolVar(&r.ConfirmOff, "confirm-off", false, confirmOffUsage+" (required)")
	return c
}

func printExpungeSteps(a *cmdutil.App, w io.Writer, steps []api.ExpungeStep) {
	for _, s := range steps {
		fmt.Fprintf(w, "  %-8s %s\n", display.Clean(string(s.State)), display.Clean(describeStep(s)))
	}
}

func describeStep(s api.ExpungeStep) string {
	text := strings.ReplaceAll(string(s.Name), "_", " ")
	if s.Detail != "" {
		text += ": " + s.Detail
	}
	if s.Command != "" {
		text += " (" + s.Command + ")"
	}
	return text
}

// expungeIsDone waits until no step of the expunge of *d is waiting, and keeps *d up to
// date. It prints each step when it changes.
func expungeIsDone(a *cmdutil.App, f api.Fleet, d *api.NodeDetail) cmdutil.Condition {
	printed := map[api.ExpungeStepName]api.ExpungeStep{}
	return func(ctx context.Context) (pending string, _ error) {
		now, err := f.Node(ctx, d.ID)
		if err != nil {
			return "", err
		}
		*d = now
		for _, s := range d.ExpungeSteps {
			if printed[s.Name] != s && !a.Structured() {
				printExpungeSteps(a, a.Stdout, []api.ExpungeStep{s})
			}
			printed[s.Name] = s
			if s.State == api.StepWaiting && pending == "" {
				pending = fmt.Sprintf("the step %q", strings.ReplaceAll(string(s.Name), "_", " "))
			}
		}
		return pending, nil
	}
}
