package machinecmd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
)

func machineHistory(a *cmdutil.App) *cobra.Command {
	var filter api.HistoryFilter
	var limit int
	c := &cobra.Command{
		Use:   "history MACHINE",
		Short: "Show who did what to a machine, and why",
		Long: `Show what has happened to a machine, with the newest last: who asked for it and why, and
the rollout that carried it out. --all adds internal steps and the states of its registration.

The history comes from the audit log, so it also works for a machine that has been
removed. Once entries are archived, only the changes of state remain.`,
		Example: `  muster machine history web1
  muster machine history 8CX2P53 --all --limit 500`,
		Annotations: trait.Set(trait.Watchable),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			ref, lookupErr := find.History.ID(c.Context(), f, args[0])
			if api.IsCode(lookupErr, api.CodeNotFound) {
				ref = args[0] // The audit log may still know the name of a machine that was deleted.
			} else if lookupErr != nil {
				return lookupErr
			}

			// Read pages, newest first, until there are enough entries.
			var history []api.HistoryEntry
			filter.Paging = api.Paging{Limit: limit}
			for len(history) < limit {
				page, err := f.RegistrationHistory(c.Context(), ref, filter)
				if api.IsCode(err, api.CodeNotFound) && find.IsOtherKind(lookupErr) {
					return lookupErr // This error says which other kind of object has the name.
				}
				if err != nil {
					return err
				}
				history = append(history, page.Items...)
				filter.After = page.Next
				if page.Next == "" {
					break
				}
			}

			if len(history) > limit || filter.After != "" {
				fmt.Fprintf(a.Stderr, "showing the newest %d events; --limit shows more\n", limit)
				history = history[:limit]
			}
			slices.Reverse(history)
			if slices.ContainsFunc(history, func(e api.HistoryEntry) bool { return e.Action == audit.ActionUnrequestedReboot }) {
				defer fmt.Fprintf(a.Stderr, "to explain the latest reboot, run muster machine logs %s with --previous or --bmc\n", args[0])
			}
			return cmdutil.List[api.HistoryEntry]{
				Columns: []string{"TIME (UTC)", "EVENT"},
				Row: func(e api.HistoryEntry) []any {
					return []any{e.At.UTC().Format(time.DateTime), formatHistoryEntry(a, e, filter.All)}
				},
			}.Print(a, history)
		}),
	}
	c.Flags().BoolVar(&filter.All, "all", false, "include muster's internal steps")
	cmdutil.NumberVar(c.Flags(), &limit, "limit", api.DefaultPageSize, 1, api.MaxPageSize, "maximum number of events")
	return c
}

// describePolicyChange says who cordoned, drained or began to remove a node, why and when. It returns ""
// if the node is in none of these states, or if its history does not say or cannot be read.
func describePolicyChange(ctx context.Context, f api.Fleet, m api.MachineView) string {
	if !audit.IsOutOfService(m) {
		return ""
	}
	history, err := f.RegistrationHistory(ctx, m.ServerUUID, api.HistoryFilter{})
	if err != nil {
		return ""
	}
	e := audit.PolicyChange(history.Items, m.NodePolicy)
	if e == nil {
		return ""
	}
	return e.Text + " (" + e.At.UTC().Format(time.DateTime) + " UTC)"
}

// formatHistoryEntry returns the EVENT cell for e, wrapped so that the table fits cmdutil.TableWidth.
// If withState is set, the cell also has the state of the machine's registration.
func formatHistoryEntry(a *cmdutil.App, e api.HistoryEntry, withState bool) cmdutil.Styled {
	const width = cmdutil.TableWidth - len(time.DateTime) - 2 // without the time column and its padding
	parts := []string{e.Text}
	if e.Rollout != "" {
		parts = append(parts, "(rollout "+api.ShortID(e.Rollout)+")")
	}
	if note := audit.StateNote(e); withState && note != "" {
		parts = append(parts, "("+note+")")
	}
	if a.PrintsBareList() {
		return cmdutil.Plain(strings.Join(parts, " "))
	}
	return cmdutil.Styled(text.WrapSoft(display.Clean(strings.Join(parts, " ")), width))
}
