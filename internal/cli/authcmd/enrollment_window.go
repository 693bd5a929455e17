package authcmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

const windowLong = `A window relaxes admission for a limited time (at most 24 hours) and, with --limit,
for a limited number of machines.

  auto-approve  Machines that register are approved without a code. Pending
                machines are approved when they next register. Machines that have
                ever been disabled are excluded.
  enrollment    New machines may announce themselves from the enrollment image even
                though the boot policy's auto_enroll is off. They still need setup
                approval; this window approves and erases nothing.`

func windowCmd(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("window", "Manage temporary auto-approve and enrollment windows", windowLong,
		windowOpen(a), windowShow(a), windowClose(a))
	return a.CompleteWith(c, cobra.FixedCompletions(api.Strings(api.WindowKinds), cobra.ShellCompDirectiveNoFileComp), "KIND")
}

func parseWindowKind(s string) (api.WindowKind, error) {
	return cmdutil.ChoiceArg("KIND", s, api.WindowKinds)
}

func windowOpen(a *cmdutil.App) *cobra.Command {
	var duration cmdutil.DurationFlag
	var count int
	c := &cobra.Command{
		Use:   "open KIND --for DURATION",
		Short: "Open a window",
		Long:  windowLong + "\n\nRequires an admin login. Replaces any open window of the same kind.",
		Example: `  muster auth window open auto-approve --for 2h --limit 10
  muster auth window open enrollment --for 30m`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			k, err := parseWindowKind(args[0])
			if err != nil {
				return err
			}
			if duration == 0 {
				return cmdutil.Usagef("--for is required: a duration such as 2h (at most 24h)")
			}
			request := api.OpenWindowRequest{Duration: int(duration)}
			if c.Flags().Changed("limit") {
				request.Count = &count
			}
			w, err := f.OpenWindow(c.Context(), k, request)
			if err != nil {
				return err
			}
			if w.Clamped {
				fmt.Fprintln(a.Stderr, "the duration was reduced to the maximum of 24 hours")
			}
			return a.PrintResult(w, func(out io.Writer) { fmt.Fprintln(out, formatWindow(a, w)) })
		}),
	}
	c.Flags().Var(&duration, "for", "duration, such as 30m or 2h (at most 24h)")
	cmdutil.NumberVar(c.Flags(), &count, "limit", 0, 1, 1_000_000, "maximum number of machines (default: unlimited)")
	return c
}

// formatWindow returns a one-line summary of an enrollment or auto-approve window.
func formatWindow(a *cmdutil.App, w api.Window) string {
	b := new(strings.Builder)
	fmt.Fprintf(b, "%s: ", w.Kind)
	if !w.Open {
		b.WriteString("closed")
		switch w.Ended {
		case "":
			return b.String()
		case api.WindowUsedUp:
			fmt.Fprintf(b, ", last slot used %s", a.RelativeTime(w.EndedAt))
		case api.WindowExpired:
			fmt.Fprintf(b, ", expired %s", a.RelativeTime(w.EndedAt))
		default:
			fmt.Fprintf(b, " %s", a.RelativeTime(w.EndedAt))
		}
		fmt.Fprintf(b, "; %d admitted (opened by %s)", w.Used, display.Clean(w.OpenedBy))
		return b.String()
	}
	fmt.Fprintf(b, "%s, closes %s", a.Colorize(cmdutil.Green, "open"), a.RelativeTime(w.ClosesAt))
	if w.Count != nil && w.Remaining != nil {
		fmt.Fprintf(b, ", %d of %d slots left", *w.Remaining, *w.Count)
	} else {
		fmt.Fprintf(b, ", unlimited (%d admitted so far)", w.Used)
	}
	fmt.Fprintf(b, "; opened by %s", display.Clean(w.OpenedBy))
	return b.String()
}

func windowShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "show [KIND]",
		Short:   "Show whether the auto-approve and enrollment windows are open",
		Example: "  muster auth window show\n  muster auth window show auto-approve --output json",
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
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
			return a.PrintResult(v, func(out io.Writer) {
				for _, w := range ws {
					fmt.Fprintln(out, formatWindow(a, w))
				}
			})
		}),
	}
}

func windowClose(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use: "close KIND", Short: "Close the auto-approve or enrollment window, if it is open",
		Example: "  muster auth window close auto-approve",
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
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
			return a.PrintResult(w, func(out io.Writer) { fmt.Fprintln(out, formatWindow(a, w)) })
		}),
	}
}
