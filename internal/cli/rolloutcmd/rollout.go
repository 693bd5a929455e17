// Package rolloutcmd implements the commands that preview, pace and follow changes: plan, budget,
// maintenance and rollout.
package rolloutcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// Rollout returns the command "muster rollout".
func Rollout(a *cmdutil.App) *cobra.Command {
	named := func(c *cobra.Command) *cobra.Command { return find.FirstArgument(a, find.Rollout, c) }
	c := cmdutil.Group("rollout", "Follow, pause and undo changes as they spread through the fleet",
		`A rollout takes one change through the fleet: first to a canary, then in batches, each
verified before the next. A new module version starts one, and so does a changed secret,
label, value or list of members that a module uses, "muster machine reboot" or "muster
machine patch". A failed version, label or value is rolled back, unless the module holds
data. Any other rollout that fails halts. A correction replaces the rollout that it corrects.

ROLLOUT is a rollout's ID, a prefix of it, the short ID that "muster rollout ls" shows, or
a module's name. The name selects the unfinished rollout of the module's version, or else
its rollout that is halted or paused, one that is unfinished, or the latest.`,
		find.FirstArgument(a, find.Module, rolloutLs(a)), budgetCmd(a),
		named(rolloutStatus(a)), named(rolloutDiff(a)), named(rolloutPause(a)), named(rolloutResume(a)), named(rolloutUndo(a)))
	return a.Complete(cmdutil.WithRare(c, rolloutPlan(a)), completeRollouts, "ROLLOUT")
}

func rolloutLs(a *cmdutil.App) *cobra.Command {
	var all bool
	c := &cobra.Command{
		Use:   "ls [MODULE]",
		Short: "List rollouts",
		Long: `List the rollouts that have not ended, newest first. With --all or a module's name,
list the recent ones too.`,
		Example: `  muster rollout ls
  muster rollout ls web   # the history of one module`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			filter := api.RolloutFilter{Active: !all}
			if len(args) > 0 {
				filter = api.RolloutFilter{Module: args[0]}
			}
			rollouts, err := api.All(c.Context(), f.Rollouts, filter)
			if err != nil {
				return err
			}
			empty := "no rollouts found; adding a module version starts one"
			if filter.Active {
				empty = "no active rollouts; use --all to list recent ones"
			}
			return printRollouts(a, rollouts, empty)
		}),
	}
	c.Flags().BoolVar(&all, "all", false, "include rollouts that have ended")
	return c
}

func printRollouts(a *cmdutil.App, all []api.Rollout, empty string) error {
	return cmdutil.List[api.Rollout]{
		Columns: []string{"MODULE", "CHANGE", "STATE", "UPDATED", "UNVERIFIED", "STARTED", "ID", "REASON"},
		Row: func(r api.Rollout) []any {
			return []any{r.Module, explain.RolloutChange(r), display.Rollout(r),
				fmt.Sprintf("%d/%d", r.Verified, r.Total), r.Started - r.Verified, r.StartedAt, api.ShortID(r.ID), cmdutil.Plain(r.Reason)}
		},
		Name:  func(r api.Rollout) string { return r.ID },
		Empty: empty,
	}.Print(a, all)
}

func rolloutStatus(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status ROLLOUT",
		Short: "Show a rollout's progress and what it is waiting for",
		Long: `Show a rollout's state, its progress on each placement, and what it is waiting for.
The exit code is 1 if the rollout has halted or stalled, or was rolled back or superseded.

After a rollback, a module's name selects the rollout that restores the old version, and
the exit code is 1 until the module is changed again. To check only the restoring rollout,
use its ID.`,
		Example: `  muster rollout status web
  muster rollout status web --wait --timeout 30m`,
		Annotations: trait.Set(trait.Async | trait.ReadOnly),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			ctx, ref := c.Context(), args[0]
			var waitErr error // returned only after the rollout's details have been printed
			if a.Flags.Wait {
				done, err := waitForRef(ctx, a, f, ref)
				if err != nil {
					return err
				}
				waitErr = a.WaitUntil(ctx, done)
				if ctx.Err() != nil {
					return waitErr
				}
			}
			d, err := f.Rollout(ctx, ref)
			if a.Flags.Wait && waitErr == nil && api.IsCode(err, api.CodeNotFound) { // as happens to the rollout of a list
				return a.PrintResultf(map[string]string{"rollout_id": ref}, "rollout %s has ended, and is no longer in the history", ref)
			}
			if err != nil {
				return cmp.Or(waitErr, err)
			}
			if err := a.PrintResult(d, func(w io.Writer) { printRolloutDetail(ctx, a, w, f, d) }); err != nil {
				return err
			}
			if waitErr != nil {
				return waitErr
			}
			if err := rolloutFailure(d.Rollout); err != nil {
				printEvidence(ctx, a, f, d)
				return err
			}
			return checkNotRolledBack(ctx, a, f, ref, d.Rollout)
		}),
	}
}

// checkNotRolledBack returns an error if the user's argument, ref, is a module's name, and that module's latest
// rollout r is a rollback that no operator has acknowledged. The error describes the rollout that failed.
func checkNotRolledBack(ctx context.Context, a *cmdutil.App, f api.Fleet, ref string, r api.Rollout) error {
	if ref != r.Module || r.RollbackOf == "" || r.Acknowledged {
		return nil
	}
	undone, err := f.Rollout(ctx, r.RollbackOf)
	if err != nil {
		return err
	}
	printRollbackEvidence(ctx, a, f, undone.Rollout)
	return rolloutFailure(undone.Rollout)
}

// waitForRef returns the condition that the rollout named by ref has succeeded. If ref is a module's
// name, it means the rollout of the module's desired version, which may not have started yet.
func waitForRef(ctx context.Context, a *cmdutil.App, f api.Fleet, ref string) (cmdutil.Condition, error) {
	modules, err := api.All(ctx, f.Modules, api.ModuleFilter{})
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(modules, func(v api.ModuleVersion) bool { return v.Name == ref && v.Desired })
	if i < 0 {
		return WaitForRollout(a, f, &api.Rollout{ID: ref}), nil
	}
	rolledOut := WaitForModules(a, f, map[string]int64{ref: modules[i].Version})
	return func(ctx context.Context) (string, error) {
		pending, err := rolledOut(ctx)
		if err != nil {
			return "", err
		}
		if pending != "" {
			return pending, nil
		}
		d, err := f.Rollout(ctx, ref)
		if err != nil {
			return "", err
		}
		if d.Kind == api.RolloutInputs {
			return checkInputRollout(ctx, a, f, d.Rollout)
		}
		return "", checkNotRolledBack(ctx, a, f, ref, d.Rollout)
	}, nil
}

func printRolloutDetail(ctx context.Context, a *cmdutil.App, w io.Writer, f cmdutil.Fleet, d api.RolloutDetail) {
	undoes := d.RollbackOf
	if undoes != "" {
		// The failed rollout may be so old that it was deleted. Then only its ID is shown.
		if failed, err := f.Rollout(ctx, undoes); err == nil {
			undoes = fmt.Sprintf("%s (%s): %s", api.ShortID(undoes), explain.RolloutChange(failed.Rollout), failed.Reason)
		}
	}
	override := ""
	if d.IgnoresWindows && !d.State.Ended() {
		override = "ignores the maintenance windows"
	}
	a.PrintFields(w, "rollout", d.ID, "module", d.Module, "change", explain.RolloutChange(d.Rollout), "rolls back", undoes,
		"state", display.Rollout(d.Rollout), "reason", d.Reason, "override", override, "order", d.DescribeOrder(),
		"progress", display.RolloutProgress(d.Rollout), "deferred", display.RolloutDeferred(d.Rollout),
		"started", audit.Attribute(a.RelativeTime(&d.StartedAt), d.StartedBy), "last change", d.ProgressAt)
	printRolloutPlacements(a, w, d)
	if d.Patch != nil {
		printPatch(a, w, d)
	} else {
		printRebootNodes(a, w, d.Nodes)
	}
	printChecks(a, w, d.Nodes)
	if len(d.Next)+len(d.Waits)+len(d.Refused) > 0 {
		fmt.Fprintln(w)
		a.PrintPlanReport(w, api.PlanReport{Done: d.Next, Waits: a.OnePerTurn(d.Waits), Refused: d.Refused})
	}
	if d.Stopped != "" && !d.State.Ended() {
		a.Warn(w, "the rollout cannot advance because planning was paused by %s", d.Stopped)
	}
}

// printRolloutPlacements prints a rollout's placements, starting with those that need attention.
func printRolloutPlacements(a *cmdutil.App, w io.Writer, d api.RolloutDetail) {
	rows := cmdutil.Rows(display.RolloutPlacements(d.Placements), func(p api.RolloutPlacement) []any {
		return []any{p.Node, api.PlacementName(p.Name, d.Module, p.NodeID), p.Version, p.Progress, cmdutil.Plain(p.Reason)}
	})
	printRolloutTable(a, w, []string{"NODE", "PLACEMENT", "VERSION", "PROGRESS", "REASON"}, rows)
}

// printRolloutTable prints the first cmdutil.MaxRows rows, or all of them with -o wide, after a blank
// line. It prints nothing if there are no rows.
func printRolloutTable(a *cmdutil.App, w io.Writer, header []string, rows [][]any) {
	shown := len(rows)
	if a.Output != "wide" {
		shown = min(shown, cmdutil.MaxRows)
	}
	a.PrintSection(w, header, rows[:shown])
	if hidden := len(rows) - shown; hidden > 0 {
		fmt.Fprintf(w, "and %d more; use -o wide to list them all\n", hidden)
	}
}

const optionalReasonUsage = "one-line reason, recorded in the audit log"

func rolloutPause(a *cmdutil.App) *cobra.Command {
	var req api.RolloutRequest
	c := &cobra.Command{
		Use:   "pause ROLLOUT",
		Short: "Stop a rollout from starting further changes",
		Long: `Stop a rollout from starting further changes. Changes that have started continue, and
are still verified. A new version of the module replaces the paused rollout, and is not
paused.`,
		Example: `  muster rollout pause web --reason "checking the error rate"`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			r, err := f.PauseRollout(c.Context(), args[0], req)
			if err != nil {
				return err
			}
			return a.PrintResult(r, func(w io.Writer) {
				printRolloutResult(a, w, r)
				fmt.Fprintf(a.Stderr, "to continue: muster rollout resume %s\n", display.Clean(r.Ref()))
			})
		}),
	}
	c.Flags().StringVar(&req.Reason, "reason", "", optionalReasonUsage)
	return c
}

func printRolloutResult(a *cmdutil.App, w io.Writer, r api.Rollout) {
	fmt.Fprintf(w, "the %s is %s: %s\n", display.Clean(r.Title()), a.Cell(display.Rollout(r)), display.RolloutProgress(r))
}

func rolloutResume(a *cmdutil.App) *cobra.Command {
	var req api.ResumeRolloutRequest
	c := &cobra.Command{
		Use:   "resume ROLLOUT",
		Short: "Continue a paused, halted or stalled rollout",
		Long: `Continue a paused, halted or stalled rollout, and restart its deadlines. It halts
again if the failure persists. For a completed rollout, try again on the nodes that
got its version later and reverted it. For a completed rollback of a secret, label,
value or list, try the new one again.

--confirm accepts the lost services or unmet requirements that a halted reboot or
patch has named, on that node only. The reason of the halt has the code.

--ignore-windows lets a rollout of reboots or patches go on outside the maintenance
windows, within the rest of the budget. It needs --reason.

--force is for emergencies. The rollout then ignores the disruption budget, its order, its
batch size and failures, so it can take the whole module down. It needs --reason, shows its
impact and asks first. To end either override, pause the rollout and resume it.`,
		Example: `  muster rollout resume web --wait
  muster rollout resume web --force --reason "every replica is already down"`,
		Annotations: trait.Set(trait.Destructive | trait.Async | trait.Disruptive),
		PreRunE: func(*cobra.Command, []string) error {
			if req.Force && req.Reason == "" {
				return cmdutil.Usagef("--force requires --reason; it is recorded in the audit log")
			}
			if req.IgnoreWindows && req.Reason == "" {
				return cmdutil.Usagef("--ignore-windows requires --reason; it is recorded in the audit log")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			ref := args[0]
			if req.Force || a.Flags.DryRun {
				d, err := f.Rollout(c.Context(), ref)
				if err != nil {
					return err
				}
				// Use the ID from here on. A module's name could select a newer rollout than the user confirms.
				ref = cmp.Or(d.ID, ref)
				change := cmdutil.Change{Action: "resume the " + d.Title()}
				if req.Force {
					change.Action = "force the " + d.Title()
				} else {
					change.Impact.Unchecked = []string{"the rollout's remaining steps, which keep to the disruption budget"}
				}
				change.Request = func(ctx context.Context) error { return cmdutil.ErrorOf(f.ResumeRollout(ctx, ref, req)) }
				agreed, err := a.Confirm(c, change)
				if err != nil {
					return err
				}
				req.Confirm = agreed.Modules
			}
			r, err := f.ResumeRollout(c.Context(), ref, req)
			if err != nil {
				return err
			}
			if r.State == api.RolloutCompleted && r.WithholdsInputs() { // another rollout tries them again
				return a.PrintResultAndWait(c.Context(), &r, WaitForInputs(a, f, r.Inputs), func(w io.Writer) {
					fmt.Fprintf(w, "%s tries the change of %s again\n", display.Clean(r.Module), display.Clean(api.DescribeInputs(r.Inputs)))
					PrintRolloutHint(a, r.Module)
				})
			}
			return a.PrintResultAndWait(c.Context(), &r, WaitForRollout(a, f, &r), func(w io.Writer) { printRolloutResult(a, w, r) })
		}),
	}
	c.Flags().BoolVar(&req.Force, "force", false, "ignore the disruption budget, the order, the batch size and failures")
	c.Flags().StringSliceVar(&req.AcceptDifferences, "confirm", nil, "accept what the halt named with this `code` (repeatable)")
	c.Flags().BoolVar(&req.IgnoreWindows, "ignore-windows", false, "do not wait for a maintenance window")
	c.Flags().StringVar(&req.Reason, "reason", "", optionalReasonUsage+" (required with an override)")
	return c
}

func rolloutUndo(a *cmdutil.App) *cobra.Command {
	var req api.RolloutRequest
	c := &cobra.Command{
		Use:   "undo ROLLOUT",
		Short: "Abandon a rollout and return to the previous version",
		Long: `Abandon a module's latest rollout, even a completed one, and make the previous version
the desired one. Another rollout then restores that version, within the disruption
budget. Data is not restored, so check that the old version can read what the new one
wrote. The placement rule stays as it is, so no placement is removed. The command asks
first if the old version would abandon data.

To return to any other version, use "muster module use".

Undoing the rollout of a secret, label, value or list gives the placements the earlier
one. The new one stays set, and "muster status" shows that it is not in effect.

Undoing a change of a node's own resources declares those that were last verified.
Undoing an image upgrade reboots the upgraded nodes into their previous images. Undoing
a plain reboot or a patch withdraws it from every node that has not yet started its package
manager or its reboot, and names the others. Updates stay installed.`,
		Example: `  muster rollout undo web --dry-run
  muster rollout undo web --wait`,
		Annotations: trait.Set(trait.Async | trait.ImpactChecked | trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			d, err := f.Rollout(c.Context(), args[0])
			if err != nil {
				return err
			}
			ref := cmp.Or(d.ID, args[0]) // a rollout that has not started yet has no ID
			action := "undo the " + d.Title()
			if d.Kind == api.RolloutModule {
				action += fmt.Sprintf(" and return to version %d", d.From.Version)
			}
			change := cmdutil.Change{Action: action}
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Rollout, error) {
				req.Confirm = change.Agreed.Modules
				return f.UndoRollout(ctx, ref, req)
			})
			if err != nil {
				return err
			}
			restored := waitForRebootRollback(a, f, r)
			if r.Kind == api.RolloutModule {
				restored = WaitForModules(a, f, map[string]int64{r.Module: r.From.Version})
			}
			if r.Kind == api.RolloutInputs {
				restored = waitForInputRollback(a, f, r)
			}
			if r.Kind == api.RolloutOwn {
				restored = waitForOwnRollback(a, f, r.Own)
			}
			return a.PrintCancellationAndWait(c.Context(), r, r.Unstoppable, restored, func(w io.Writer) {
				fmt.Fprintf(w, "the %s is being undone\n", display.Clean(r.Title()))
				if r.Kind == api.RolloutModule {
					fmt.Fprintf(w, "%s returns to version %d\n", display.Clean(r.Module), r.From.Version)
					PrintRolloutHint(a, r.Module)
				}
			})
		}),
	}
	c.Flags().StringVar(&req.Reason, "reason", "", optionalReasonUsage)
	return c
}

// PrintRolloutHint prints the command that shows a rollout's progress, unless --wait was given.
// ref is the rollout's ID or its module's name.
func PrintRolloutHint(a *cmdutil.App, ref string) {
	if !a.Flags.Wait {
		fmt.Fprintf(a.Stderr, "follow progress: muster rollout status %s\n", display.Clean(ref))
	}
}

// completeRollouts returns the shell completions for a ROLLOUT argument: the module name or ID of each
// recent rollout.
func completeRollouts(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Rollouts, api.RolloutFilter{})
	return cmdutil.Candidates(all, func(r api.Rollout) (string, string) {
		return r.Ref(), explain.RolloutChange(r) + ", " + string(r.State)
	}), err
}

// printRebootNodes prints the nodes of a reboot rollout, starting with those that need attention.
func printRebootNodes(a *cmdutil.App, w io.Writer, all []api.RolloutNode) {
	rows := cmdutil.Rows(display.RebootNodes(all), func(n api.RolloutNode) []any {
		return []any{n.Title, n.Step, n.Image.Name, n.Previous.Name, cmdutil.Plain(n.Reason)}
	})
	printRolloutTable(a, w, []string{"NODE", "STEP", "IMAGE", "PREVIOUS", "REASON"}, rows)
}

// printChecks prints the requirements of each node that has not passed its check, and what the checks left open.
func printChecks(a *cmdutil.App, w io.Writer, nodes []api.RolloutNode) {
	var rows [][]any
	for _, n := range nodes {
		if len(n.Check.Unmet) == 0 {
			continue
		}
		for _, r := range n.Check.Requirements {
			rows = append(rows, []any{n.Title, display.RequirementName(r.Name), display.RequirementState(r.State)})
		}
	}
	printRolloutTable(a, w, []string{"NODE", "REQUIREMENT", "STATE"}, rows)
	notes := explain.CheckNotes(nodes)
	for _, note := range notes[:min(len(notes), cmdutil.MaxRows)] {
		a.Warn(w, "%s", note)
	}
}

// printPatch prints the nodes of a patch rollout, starting with those that need attention. It then prints
// the package versions that the rollout has chosen to install, for each set of package repositories.
func printPatch(a *cmdutil.App, w io.Writer, d api.RolloutDetail) {
	rows := cmdutil.Rows(display.RebootNodes(d.Nodes), func(n api.RolloutNode) []any {
		return []any{n.Title, n.Step, cmdutil.Plain(cmp.Or(n.Reason, explain.PatchOutcome(n)))}
	})
	printRolloutTable(a, w, []string{"NODE", "STEP", "DETAILS"}, rows)
	rows = nil
	for _, sources := range slices.Sorted(maps.Keys(d.Versions)) {
		for _, name := range slices.Sorted(maps.Keys(d.Versions[sources])) {
			rows = append(rows, []any{name, d.Versions[sources][name], sources})
		}
	}
	printRolloutTable(a, w, []string{"PACKAGE", "VERSION", "SOURCES"}, rows)
}
