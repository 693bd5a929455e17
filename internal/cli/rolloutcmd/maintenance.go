package rolloutcmd

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

// Maintenance returns the command "muster maintenance".
func Maintenance(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("maintenance", "Schedule maintenance windows and recurring patches",
		`Maintenance windows limit when a node may begin its turn in a rollout of reboots or
patches. A recurring patch installs security updates in each of them.

To patch once, use "muster machine patch". To take one machine out of service, use
"muster machine drain".`,
		maintenanceShow(a), maintenanceSet(a))
	return cmdutil.SuggestEverywhere(c, "maintenance", "window", "windows", "schedule", "patch", "patches", "patching", "upgrade", "update")
}

func maintenanceShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:        "show",
		SuggestFor: []string{"ls", "list", "status"},
		Short:      "Show the maintenance windows and the recurring patch",
		Example:    `  muster maintenance show`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			return cmdutil.Show(a, func(a *cmdutil.App, w io.Writer, s api.BudgetStatus) {
				printMaintenance(a, w, s)
				if len(s.PatchOrder) > 0 && s.MissedPatch == nil {
					warnOfBlockedPatch(c.Context(), a, w, f)
				}
			})(f.Budget(c.Context()))
		}),
	}
}

// warnOfBlockedPatch repeats what the fleet's status says about the recurring patch, such as that a group of its
// order has lost its last node.
func warnOfBlockedPatch(ctx context.Context, a *cmdutil.App, w io.Writer, f cmdutil.Fleet) {
	status, err := f.FleetStatus(ctx, api.StatusFilter{All: true})
	if err != nil {
		a.Warn(w, "cannot check whether each group of the order has a node: %v", err)
		return
	}
	for _, item := range status.Attention {
		if item.Kind == api.AttentionPatchMissed {
			a.Warn(w, "%s", item.Message)
		}
	}
}

// maintenanceFields returns the windows and the recurring patch of b as arguments for PrintFields.
func maintenanceFields(b api.Budget) []any {
	fields := []any{"windows", cmp.Or(b.Windows.String(), "none; reboots and patches may begin at any time"),
		"patch in each", cmp.Or(b.PatchSelector, "no node")}
	if b.PatchSelector != "" || b.PatchNoReboot {
		fields = append(fields, "patch reboots", cmdutil.YesNo(!b.PatchNoReboot))
	}
	if len(b.PatchOrder) > 0 {
		fields = append(fields, "patch order", strings.Join(b.PatchOrder, ", then ")+", then the rest")
	}
	return fields
}

func printMaintenance(a *cmdutil.App, w io.Writer, s api.BudgetStatus) {
	fields := maintenanceFields(s.Budget)
	if len(s.Windows) > 0 {
		fields = append(fields, "window", s.Window.String())
	}
	a.PrintFields(w, fields...)
	if s.MissedPatch != nil {
		a.Warn(w, "%s", s.MissedPatch)
	}
}

func maintenanceSet(a *cmdutil.App) *cobra.Command {
	var windows, order []string
	var patch string
	var noReboot bool
	var change api.BudgetChange
	c := &cobra.Command{
		Use:   "set",
		Short: "Change the maintenance windows or the recurring patch",
		Long: `Change the settings that you name, and keep the others.

With --window, a node begins its turn in a rollout of reboots or patches only while a
window is open. A turn goes on once its agent has begun it. Rollbacks, retries on a failed node,
drains and modules' rollouts do not wait. The windows that you name replace all others.

With --patch, each window installs the security updates of the selected nodes, and reboots
them unless --no-reboot is set. A change that starts this shows its impact, and asks.`,
		Example: `  muster maintenance set --window "sat,sun 02:00 4h Europe/Berlin"
  muster maintenance set --patch state=in_service --order env=staging
  muster maintenance set --window "" --patch ""   # any time, and only by hand`,
		Annotations: trait.Set(trait.Disruptive | trait.Prompting),
		PreRunE: func(c *cobra.Command, _ []string) error {
			if c.Flags().Changed("window") {
				parsed, err := api.ParseMaintenanceWindows(strings.Join(windows, ";"))
				if err != nil {
					return cmdutil.Usagef("--window: %v", err)
				}
				change.Windows = &parsed
			}
			if c.Flags().Changed("patch") {
				change.PatchSelector = &patch
			}
			if c.Flags().Changed("no-reboot") {
				change.PatchNoReboot = &noReboot
			}
			if c.Flags().Changed("order") {
				order = slices.DeleteFunc(order, func(selector string) bool { return selector == "" })
				change.PatchOrder = &order
			}
			if change == (api.BudgetChange{}) {
				return cmdutil.Usagef("nothing to change: use --window, --patch, --order or --no-reboot")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if err := confirmPatching(a, c, f, &change); err != nil {
				return err
			}
			b, err := f.SetBudget(c.Context(), change)
			if err != nil {
				return err
			}
			return a.PrintResult(b, func(w io.Writer) { a.PrintFields(w, maintenanceFields(b)...) })
		}),
	}
	c.Flags().StringArrayVar(&windows, "window", nil, `maintenance window, as "DAYS START LENGTH ZONE"; repeat it for several; "" clears them`)
	c.Flags().StringVar(&patch, "patch", "", `selector of the nodes that get security updates in each window; "" clears it`)
	c.Flags().BoolVar(&noReboot, "no-reboot", false, "do not reboot the nodes that --patch updates; --no-reboot=false reboots them again")
	c.Flags().StringArrayVar(&order, "order", nil, "`selector` of the nodes that --patch updates first; repeat it for the next group; \"\" clears them")
	cmdutil.AllowEmpty(c, "window", "patch", "order")
	return c
}

// confirmPatching asks the user for confirmation if the given change would start recurring patches, and
// sets change.Confirm if the user agrees. Any other change of the schedule needs no prompt.
func confirmPatching(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, change *api.BudgetChange) error {
	request := func(ctx context.Context) error { return cmdutil.ErrorOf(f.SetBudget(ctx, *change)) }
	// Use a dry run to find out whether the change starts patching. If it does, the control plane refuses
	// it as unconfirmed, and describes the patch in the error.
	err := cmdutil.ValidateRequest(c.Context(), request)
	patch := api.RecurringPatchOf(err)
	if patch == nil {
		if err != nil {
			return err
		}
		return a.ConfirmChange(c, cmdutil.Change{Action: "change the maintenance schedule", Harmless: true, DisturbsNothing: true, Request: request})
	}
	patching := cmdutil.Change{Action: patch.Action(), Warning: api.RecurringPatchWarning, Request: request}
	if err := a.ConfirmChange(c, patching); err != nil {
		return err
	}
	change.Confirm = true
	return nil
}
