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
	"muster.internal/internal/cli/powercmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func machineFactoryReset(a *cmdutil.App) *cobra.Command {
	var restart bool
	c := &cobra.Command{
		Use:   "factory-reset MACHINE...",
		Short: "Reinstall a machine: reset it, so that it enrolls again",
		Long: `Reset an approved or disabled machine, to reinstall it. Its keys are revoked, its node and
disks are decommissioned, and it enrolls again at its next boot. No data is destroyed until
you approve its setup again. The plan of that setup offers the machine's name, labels and
note. The preview lists what else is kept, and what is lost.

--restart also restarts the machine into enrollment, through its BMC or else its agent. That
stops whatever still runs on it. If muster cannot restart it, nothing is changed.

A machine that is already awaiting setup cannot be reset (exit code 6). In any other
state, the error lists the allowed actions.

The reset is refused, with instructions, if:

  - anything other than base modules is placed or about to be placed on the node
  - a move is in progress
  - another scheduler holds a workload claim on the node or its disks
  - workloads not managed by muster run there and have not been acknowledged
  - the boot policy has no enrollment image`,
		Example: `  muster machine factory-reset web1 --restart
  muster machine approve web1 --rebuild --wait

  muster machine factory-reset 8CX2P53 --yes --serial 8CX2P53`,
		Annotations: trait.Set(trait.DestroysData | trait.Disruptive | trait.Removal),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			return resetMachine(a, c, f, r, restart)
		}),
	}
	c.Flags().BoolVar(&restart, "restart", false, "then restart the machine into enrollment, through its BMC or its agent")
	return c
}

// resetMachine asks for confirmation, and then resets the machine r. If restart is true, the control
// plane also reboots the machine into the enrollment image.
func resetMachine(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, r api.Registration, restart bool) error {
	plan, err := f.PlanReset(c.Context(), r.ServerUUID)
	if err != nil {
		return err
	}
	if restart && plan.Restart == "" {
		return cmdutil.WithHint(api.Problemf(api.CodeConflict, "%s", plan.NoRestart),
			"nothing was changed; without --restart, the command only resets it")
	}
	var method api.RestartMethod
	if restart {
		method = plan.Restart
	}
	change := resetChange(a, r, plan, method)
	approveFlags := reinstallFlags(r.DiskLayout)
	r, err = cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Registration, error) {
		return f.ResetMachine(ctx, r.ServerUUID, method)
	})
	if err != nil {
		return err
	}
	// With --yes there was no prompt, so the user has not yet seen what is kept and what is lost.
	if a.Flags.Yes && !a.Structured() {
		printResetFates(a.Stderr, r, plan)
	}
	if err := a.PrintResult(r, func(w io.Writer) { printRegistrationResult(w, r, "is awaiting setup again") }); err != nil {
		return err
	}
	name := find.Argument(c.Context(), f, r)
	if err := followReset(c.Context(), a, f, r.ServerUUID, name, plan, method); err != nil {
		return err
	}
	fmt.Fprintf(a.Stderr, "no data is lost until you approve its setup: muster machine approve %s %s --wait\n", name, approveFlags)
	return nil
}

// reinstallFlags returns the flags of "machine approve" that install the same kind of system as an earlier
// setup, which may be nil.
func reinstallFlags(earlier *api.SetupPlan) string {
	if earlier == nil || earlier.Install == nil {
		return "--rebuild"
	}
	return "--image " + display.ShellQuote(earlier.Image.Name)
}

// resetChange returns the Change that describes a factory reset. method is how the machine will be
// restarted, or empty if it will not be.
func resetChange(a *cmdutil.App, r api.Registration, plan api.ResetPlan, method api.RestartMethod) cmdutil.Change {
	change := cmdutil.Change{
		Action:   "factory-reset machine " + cmdutil.MachineRef(r),
		Warning:  "the machine's keys will be revoked and it will leave the fleet",
		Hardware: cmdutil.MachineIdentity(r.ServerUUID, r.Serial, r.Hostname),
	}
	restartNote := plan.NoRestart
	switch {
	case method != "":
		change.Warning += "; " + method.Describe() + " will restart it, which stops whatever still runs on it"
	case plan.Restart != "":
		restartNote = "add --restart, and " + plan.Restart.Describe() + " will restart it into enrollment"
	}
	if a.Structured() { // JSON and YAML omit change.Details, so the warning must have that information.
		change.Warning = strings.Join(append([]string{change.Warning}, explain.ResetFates(plan)...), "; ")
	}
	change.Details = func(w io.Writer) {
		printResetFates(w, r, plan)
		if restartNote != "" {
			fmt.Fprintln(w, "  "+display.Clean(restartNote))
		}
	}
	return change
}

// printResetFates prints what a factory reset keeps, and what it loses.
func printResetFates(w io.Writer, r api.Registration, plan api.ResetPlan) {
	fmt.Fprintf(w, "machine %s:\n", display.Clean(cmdutil.MachineRef(r)))
	for _, line := range explain.ResetFates(plan) {
		fmt.Fprintln(w, "  "+display.Clean(line))
	}
}

// followReset prints how a machine that was reset restarts. If the machine is being restarted through its
// BMC, it first waits for that restart. The argument method is the restart that was requested, or
// empty for none, while plan.Restart is the kind of restart that is possible.
func followReset(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, uuid, name string, plan api.ResetPlan, method api.RestartMethod) error {
	var next string
	switch {
	case method == api.RestartByBMC:
		if err := powercmd.AwaitLatestAction(ctx, a, f, uuid); err != nil {
			return cmdutil.WithHint(fmt.Errorf("machine %s was reset, but its restart %w", name, err), "muster machine power cycle "+name)
		}
		next = "its BMC has restarted it"
	case method == api.RestartByAgent:
		next = "its agent was asked to restart it"
	case plan.Restart == api.RestartByBMC:
		next = "restart it into enrollment: muster machine power cycle " + name
	case plan.Restart == api.RestartByAgent:
		next = "restart it yourself so that it boots from the network; its agent does that only for a reset with --restart"
	default:
		next = plan.NoRestart
	}
	fmt.Fprintln(a.Stderr, display.Clean(next))
	return nil
}
