package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

const windowLong = `A window relaxes admission for a limited time (at most 24 hours) and, with --count,
for a limited number of machines.

  auto-approve  Machines that register are approved without a claim code. Pending
                machines are approved when they next register. Machines that have
                ever been disabled are excluded.
  enrollment    New machines may announce themselves from the enrollment image even
                though the boot policy's auto_enroll is off. They still need setup
                approval; this window approves and erases nothing.`

func (a *app) windowCmd() *cobra.Command {
	c := groupCmd("window", "Manage temporary auto-approve and enrollment windows", windowLong,
		a.windowOpen(), a.windowShow(), a.windowClose())
	return a.completeWith(c, cobra.FixedCompletions(api.Strings(api.WindowKinds), cobra.ShellCompDirectiveNoFileComp), "KIND")
}

func parseWindowKind(s string) (api.WindowKind, error) {
	return choiceArg("KIND", s, api.WindowKinds)
}

func (a *app) windowOpen() *cobra.Command {
	var duration durationFlag
	var count int
	c := &cobra.Command{
		Use:   "open KIND --for DURATION",
		Short: "Open a window",
		Long:  windowLong + "\n\nRequires an admin login. Replaces any open window of the same kind.",
		Example: `  muster window open auto-approve --for 2h --count 10
  muster window open enrollment --for 30m`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			k, err := parseWindowKind(args[0])
			if err != nil {
				return err
			}
			if duration == 0 {
				return usagef("--for is required: a duration such as 2h (at most 24h)")
			}
			n := api.OpenWindowRequest{Duration: int(duration)}
			if c.Flags().Changed("count") {
				n.Count = &count
			}
			w, err := f.OpenWindow(c.Context(), k, n)
			if err != nil {
				return err
			}
			if w.Clamped {
				fmt.Fprintln(a.stderr, "the duration was reduced to the maximum of 24 hours")
			}
			return a.printResult(w, func(out io.Writer) { fmt.Fprintln(out, a.formatWindow(w)) })
		}),
	}
	c.Flags().Var(&duration, "for", "duration, such as 30m or 2h (at most 24h)")
	numberVar(c.Flags(), &count, "count", 0, 1, 1_000_000, "maximum number of machines (default: unlimited)")
	return c
}

// formatWindow returns a one-line summary of an enrollment or auto-approve window.
func (a *app) formatWindow(w api.Window) string {
	b := new(strings.Builder)
	fmt.Fprintf(b, "%s: ", w.Kind)
	if !w.Open {
		b.WriteString("closed")
		switch w.Ended {
		case "":
			return b.String()
		case api.WindowUsedUp:
			fmt.Fprintf(b, ", last slot used %s", a.relativeTime(w.EndedAt))
		case api.WindowExpired:
			fmt.Fprintf(b, ", expired %s", a.relativeTime(w.EndedAt))
		default:
			fmt.Fprintf(b, " %s", a.relativeTime(w.EndedAt))
		}
		fmt.Fprintf(b, "; %d admitted (opened by %s)", w.Used, sanitize(w.OpenedBy))
		return b.String()
	}
	fmt.Fprintf(b, "%s, closes %s", a.colorize(green, "open"), a.relativeTime(w.ClosesAt))
	if w.Count != nil && w.Remaining != nil {
		fmt.Fprintf(b, ", %d of %d slots left", *w.Remaining, *w.Count)
	} else {
		fmt.Fprintf(b, ", unlimited (%d admitted so far)", w.Used)
	}
	fmt.Fprintf(b, "; opened by %s", sanitize(w.OpenedBy))
	return b.String()
}

func (a *app) windowShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show [KIND]",
		Short:   "Show whether the auto-approve and enrollment windows are open",
		Example: "  muster window show\n  muster window show auto-approve --output json",
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			kinds := api.WindowKinds
			if len(args) == 1 {
				k, err := parseWindowKind(args[0])
				if err != nil {
					return err
				}
				kinds = []api.WindowKind{k}
			}
			ws := []api.Window{}
			for _, k := range kinds {
				w, err := f.Window(c.Context(), k)
				if err != nil {
					return err
				}
				ws = append(ws, w)
			}
			var v any = ws
			if len(args) == 1 {
				v = ws[0]
			}
			return a.printResult(v, func(out io.Writer) {
				for _, w := range ws {
					fmt.Fprintln(out, a.formatWindow(w))
				}
			})
		}),
	}
}

func (a *app) windowClose() *cobra.Command {
	return &cobra.Command{
		Use: "close KIND", Short: "Close the auto-approve or enrollment window, if it is open",
		Example: "  muster window close auto-approve",
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			k, err := parseWindowKind(args[0])
			if err != nil {
				return err
			}
			if err := f.CloseWindow(c.Context(), k); err != nil {
				return err
			}
			w, err := f.Window(c.Context(), k)
			if err != nil {
				return err
			}
			return a.printResult(w, func(out io.Writer) { fmt.Fprintln(out, a.formatWindow(w)) })
		}),
	}
}
