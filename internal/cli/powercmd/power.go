// Package powercmd implements the commands that use a BMC: machine power, machine bmc and machine console.
package powercmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

const (
	// maxPowerLookups is the most machines that fetchPower requests one by one. If it needs more, it
	// lists the power states of the whole fleet instead.
	maxPowerLookups = 10
	// maxPowerReadings is the most BMCs that "machine power status" reads; for more, it shows stored readings.
	maxPowerReadings = 64
)

const cutPowerHelp = `A node must be drained first, which is where the disruption budget applies. --now is the
emergency override; it is recorded in the audit log, and asks about the placements that
it interrupts. Without it, a working node that could not boot again is not cycled.`

// Power returns the command "muster machine power".
func Power(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("power", "Power machines on and off through their BMCs",
		`muster controls a fleet-owned machine once its BMC is confirmed; see "muster machine bmc".
Each action waits until its effect has been read back from the BMC, and exits with 1 if
it failed on any machine. Interrupting the command does not cancel the action.
"muster machine power on" takes the place of a cycle that has not finished.`,
		powerStatus(a),
		powerAction(a, api.PowerActionOn, &cobra.Command{
			Use:         "on [MACHINE...]",
			Short:       "Power machines on, one after another",
			Example:     "  muster machine power on web1\n  muster machine power on --selector rack=r1 --stagger 5s",
			Annotations: trait.Set(trait.Previewable),
		}),
		powerAction(a, api.PowerActionOff, &cobra.Command{
			Use:   "off [MACHINE...]",
			Short: "Cut the power of machines",
			Long: "Cut the power of machines, in place of any action that has not finished. The operating\n" +
				"system is not shut down, unless you add --graceful.\n\n" + cutPowerHelp,
			Example:     "  muster machine drain web1 --wait\n  muster machine power off web1 --graceful",
			Annotations: trait.Set(trait.Destructive | trait.Disruptive),
		}),
		powerAction(a, api.PowerActionCycle, &cobra.Command{
			Use:         "cycle [MACHINE...]",
			Short:       "Power machines off and on again",
			Long:        "Cut the power of machines, see that they are off, and power them on. The operating\nsystem is not shut down.\n\n" + cutPowerHelp,
			Example:     `  muster machine power cycle web1 --now --reason "kernel is stuck"`,
			Annotations: trait.Set(trait.Destructive | trait.Disruptive),
		}),
		powerAction(a, api.PowerActionNextBoot, &cobra.Command{
			Use:         "next-boot [MACHINE...]",
			Short:       "Select the device for the next boot only",
			Example:     "  muster machine power next-boot web1 --device network",
			Annotations: trait.Set(trait.Previewable),
		}),
		powerAction(a, api.PowerActionIdentifyOn, &cobra.Command{
			Use:         "identify [MACHINE...]",
			Short:       "Switch the identify light of machines",
			Example:     "  muster machine power identify web1\n  muster machine power identify web1 --off",
			Annotations: trait.Set(trait.Previewable),
		}))
}

func findMachinePower(ctx context.Context, f api.Fleet, ref string) (api.MachinePower, error) {
	id, err := find.Power.ID(ctx, f, ref)
	if err != nil {
		return api.MachinePower{}, err
	}
	return f.MachinePower(ctx, id)
}

// findPowerTargets returns the machines with the given names, or the registered and imported machines
// that match selector.
func findPowerTargets(ctx context.Context, f api.Fleet, names []string, selector string) (all []api.MachinePower, err error) {
	for _, name := range names {
		m, err := findMachinePower(ctx, f, name)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(all, func(o api.MachinePower) bool { return o.ID == m.ID }) {
			all = append(all, m)
		}
	}
	if selector == "" {
		return all, nil
	}
	if err := cmdutil.CheckSelector(selector); err != nil {
		return nil, err
	}
	views, err := find.Power.Select(ctx, f, selector)
	if err != nil {
		return nil, err
	}
	var ids []string
	for _, v := range views {
		ids = append(ids, v.PowerID())
	}
	if len(ids) == 0 {
		return nil, api.Problemf(api.CodeNotFound, "no machine matches %s", selector)
	}
	return fetchPower(ctx, f, ids)
}

// fetchPower returns the power states of the machines with the given IDs, in that order.
func fetchPower(ctx context.Context, f api.Fleet, ids []string) ([]api.MachinePower, error) {
	listed := map[string]api.MachinePower{}
	if len(ids) > maxPowerLookups {
		for m, err := range api.Each(ctx, f.PowerStates, api.PowerFilter{}) {
			if err != nil {
				return nil, err
			}
			listed[m.ID] = m
		}
	}
	all := make([]api.MachinePower, len(ids))
	for i, id := range ids {
		m, found := listed[id]
		if !found {
			var err error
			if m, err = f.MachinePower(ctx, id); err != nil {
				return nil, err
			}
		}
		all[i] = m
	}
	return all, nil
}

// machinesOrSelector returns a validator that requires either arguments or a selector, but not both.
func machinesOrSelector(selector *string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		if (*selector == "") == (len(args) == 0) {
			return cmdutil.Usagef("specify either machines or --selector")
		}
		return nil
	}
}

func powerStatus(a *cmdutil.App) *cobra.Command {
	var selector string
	c := &cobra.Command{
		Use:   "status [MACHINE...]",
		Short: "Show the power state, ownership and BMC of machines",
		Long: `Show the named machines, or else all that have a BMC. Up to 64 BMCs are read now; for
more, and for one that is busy, failing or slow, OBSERVED gives the age of the last reading.
muster also reads each BMC once a minute. The state is unknown if the last read failed or
is more than 3 minutes old; unknown never means off.`,
		Example:     "  muster machine power status\n  muster machine power status --selector rack=r1",
		Annotations: trait.Set(trait.Watchable),
		Args: func(c *cobra.Command, args []string) error {
			if selector == "" {
				return nil
			}
			return machinesOrSelector(&selector)(c, args)
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			all, err := findPowerTargets(c.Context(), f, args, selector)
			if len(args) == 0 && selector == "" {
				all, err = api.All(c.Context(), f.PowerStates, api.PowerFilter{})
				slices.SortFunc(all, func(x, y api.MachinePower) int { return strings.Compare(x.Name, y.Name) })
			}
			if err != nil {
				return err
			}
			if len(all) <= maxPowerReadings {
				if err := readPower(c.Context(), a, f, all); err != nil {
					return err
				}
			}
			return printPowerStates(a, all)
		}),
	}
	cmdutil.SelectorVar(c, &selector, "instead of MACHINE: select")
	return c
}

// readPower has the control plane read each machine's BMC now, and overwrites the slice's elements with
// the results. It returns the first error.
func readPower(ctx context.Context, a *cmdutil.App, f api.Fleet, machines []api.MachinePower) error {
	defer a.BeginStage("waiting for the BMCs")()
	errs := make([]error, len(machines))
	callBMCs(len(machines), func(i int) {
		if machines[i].BMC != nil {
			machines[i], errs[i] = f.ReadPower(ctx, machines[i].ID)
		}
	})
	return cmp.Or(errs...)
}

func printPowerStates(a *cmdutil.App, all []api.MachinePower) error {
	return cmdutil.List[api.MachinePower]{
		Columns: []string{"MACHINE", "POWER", "OBSERVED", "OWNERSHIP", "BMC", "LAST ACTION", "ERROR"},
		Row: func(m api.MachinePower) []any {
			address, observed, action := "-", "-", "-"
			failure := m.Error
			if b := m.BMC; b != nil {
				address = display.Clean(string(b.Protocol) + " " + b.Address)
				observed = a.RelativeTime(&m.ObservedAt)
			} else if m.SuggestedAddress != "" {
				address = display.Clean(m.SuggestedAddress) + " (not confirmed)"
			}
			if o := m.Operation; o != nil {
				action = display.Clean(string(o.Action) + " " + string(o.Outcome))
				failure = cmp.Or(failure, o.Error)
			}
			if problem := describeAccount(m.Account); m.Account.IsChanging() || failure == "" {
				failure = problem
			}
			return []any{m.Name, m.State, observed, m.Ownership, address, action, failure}
		},
		Name:  func(m api.MachinePower) string { return m.ID },
		Empty: "no machine has a BMC; add one with muster machine bmc confirm",
	}.Print(a, all)
}

// powerAction makes c the command for a power action, by adding the action's flags and implementation.
func powerAction(a *cmdutil.App, action api.PowerAction, c *cobra.Command) *cobra.Command {
	var selector string
	var stagger cmdutil.DurationFlag
	var lightOff, graceful bool
	r := api.PowerRequest{Action: action}
	flags := c.Flags()
	cmdutil.SelectorVar(c, &selector, "instead of MACHINE: select")
	if action.PowersOn() {
		cmdutil.DurationVar(flags, &stagger, "stagger", time.Second, 10*time.Minute, "time between two machines (default: 2s)")
	}
	if action == api.PowerActionOff {
		flags.BoolVar(&graceful, "graceful", false, "ask the operating system to shut down instead; fail if the machine is still on after 2 minutes")
	}
	switch {
	case action.CutsPower():
		flags.BoolVar(&r.Force, "now", false, "emergency override: also cut the power of nodes that are not drained, ignoring the disruption budget")
		flags.StringVar(&r.Reason, "reason", "", "one-line reason for the audit log")
	case action == api.PowerActionNextBoot:
		cmdutil.ChoiceVar(c, &r.Device, "device", "", "device to boot from (required)", api.BootDevices...)
	case action == api.PowerActionIdentifyOn:
		flags.BoolVar(&lightOff, "off", false, "switch the light off")
	}

	c.Args = func(c *cobra.Command, args []string) error {
		if action == api.PowerActionNextBoot && r.Device == "" {
			return cmdutil.Usagef("--device is required: %s", cmdutil.JoinOr(api.BootDevices))
		}
		return machinesOrSelector(&selector)(c, args)
	}
	c.RunE = a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
		r.StaggerSeconds = int(stagger)
		if lightOff {
			r.Action = api.PowerActionIdentifyOff
		} else if graceful {
			r.Action = api.PowerActionShutdown
		}
		machines, err := findPowerTargets(c.Context(), f, args, selector)
		if err != nil {
			return err
		}
		if selector != "" {
			if machines, err = selectControllable(a, machines); err != nil {
				return err
			}
		}
		return requestPower(a, c, f, machines, r)
	})
	return c
}

// selectControllable takes the machines that a selector matched, and returns those whose power muster can
// control. It lists them for the user to confirm, and warns about each machine that it leaves out.
func selectControllable(a *cmdutil.App, matches []api.MachinePower) (selected []api.MachinePower, err error) {
	var targets []cmdutil.Target
	for _, m := range matches {
		switch {
		case m.Ownership != api.FleetOwned:
			a.Warn(a.Stderr, "skipping %s: it is shared", m.Name)
		case m.BMC == nil:
			a.Warn(a.Stderr, "skipping %s: it has no confirmed BMC", m.Name)
		default:
			selected = append(selected, m)
			targets = append(targets, cmdutil.Target{ID: m.ID, Name: m.Name})
		}
	}
	if len(selected) == 0 {
		return nil, cmdutil.WithHint(api.Problemf(api.CodeConflict, "muster can control none of the matching machines"),
			"muster machine bmc confirm --help")
	}
	a.ListSelection(targets)
	return selected, nil
}

// describePowerAction returns the Change.Action for a power request, such as "power off web1". It names up
// to three machines, and gives only the number of machines if there are more.
func describePowerAction(r api.PowerRequest, machines []api.MachinePower) string {
	subject := api.Count(len(machines), "machine")
	if len(machines) <= 3 {
		var names []string
		for _, m := range machines {
			if m.BMC != nil && m.BMC.Serial != "" && m.BMC.Serial != m.Name {
				m.Name += " (" + m.BMC.Serial + ")"
			}
			names = append(names, m.Name)
		}
		subject = strings.Join(names, ", ")
	}
	switch r.Action {
	case api.PowerActionShutdown:
		return "shut down " + subject
	case api.PowerActionNextBoot:
		return "set the next boot device of " + subject + " to " + string(r.Device)
	case api.PowerActionIdentifyOn, api.PowerActionIdentifyOff:
		return "switch " + strings.TrimPrefix(string(r.Action), "identify_") + " the identify light of " + subject
	}
	return "power " + string(r.Action) + " " + subject
}

// describeInterruptedSteps returns the warning for a forced power cut of machines, or "" if none runs a step.
func describeInterruptedSteps(machines []api.MachinePower) string {
	var names []string
	for _, m := range machines {
		if m.RunsStep {
			names = append(names, display.Clean(m.Name))
		}
	}
	if len(names) == 0 {
		return ""
	}
	return "a step is running on " + api.ListSome(names) + "; if it is writing firmware, a power cut can leave the hardware unusable"
}

// requestPower confirms and requests a power action, waits until it has ended on all the machines, and
// prints the result for each.
func requestPower(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, machines []api.MachinePower, r api.PowerRequest) (err error) {
	for _, m := range machines {
		r.Machines = append(r.Machines, m.ID)
	}
	change := cmdutil.Change{Action: describePowerAction(r, machines), Forced: r.Force && r.Action.CutsPower()}
	if change.Forced {
		change.Warning = describeInterruptedSteps(machines)
	}
	requested, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.RequestedPower, error) {
		r.Confirm = change.Agreed.Modules
		return f.RequestPower(ctx, r)
	})
	if err != nil {
		return err
	}
	if machines, err = waitForPower(c.Context(), a, f, r.Machines, requested.OperationID); err != nil {
		return cmdutil.WithHint(fmt.Errorf("the action was requested, but its result is not known: %w", err), "muster machine power status")
	}

	failed := 0
	for _, m := range machines {
		if powerFailure(m, requested.OperationID) != "" {
			failed++
		}
	}
	err = a.PrintResult(machines, func(w io.Writer) {
		for _, m := range machines {
			result := cmp.Or(powerFailure(m, requested.OperationID), describePowerResult(r))
			fmt.Fprintf(w, "%s: %s\n", display.Clean(m.Name), display.Clean(result))
		}
	})
	if err != nil {
		return err
	}
	if failed > 0 {
		return fmt.Errorf("the action failed on %d of %s", failed, api.Count(len(machines), "machine"))
	}
	return nil
}

// waitForPower waits until the operation is no longer pending on any of the machines, and returns their
// final states in the order of ids. It needs no timeout, because the control plane gives every operation
// a deadline.
func waitForPower(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, ids []string, operation string) ([]api.MachinePower, error) {
	finished, waiting := map[string]api.MachinePower{}, ids
	err := a.Await(ctx, func(ctx context.Context) (string, error) {
		machines, err := fetchPower(ctx, f, waiting)
		if err != nil {
			return "", err
		}
		// Track each machine by waiting[i], the ID that the caller gave, and not by m.ID. A machine that
		// was imported before its first boot gets a new ID when it registers.
		var stillWaiting, names []string
		for i, m := range machines {
			if m.Operation.IsPending() && m.Operation.ID == operation {
				stillWaiting = append(stillWaiting, waiting[i])
				names = append(names, m.Name)
			} else {
				finished[waiting[i]] = m
			}
		}
		waiting = stillWaiting
		if len(waiting) == 0 {
			return "", nil
		}
		return fmt.Sprintf("the action to be read back on %s: %d of %d finished", api.ListSome(names), len(finished), len(ids)), nil
	})
	if err != nil {
		return nil, err
	}
	all := make([]api.MachinePower, len(ids))
	for i, id := range ids {
		all[i] = finished[id]
	}
	return all, nil
}

// AwaitLatestAction waits for the power action that was last requested for a machine. Its errors have no
// subject, as in "failed: REASON", so that the caller can put the action's name in front.
func AwaitLatestAction(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, id string) error {
	m, err := f.MachinePower(ctx, id)
	if err != nil {
		return fmt.Errorf("has no known result: %w", err)
	}
	operation := cmdutil.OrZero(m.Operation).ID
	ended, err := waitForPower(ctx, a, f, []string{id}, operation)
	if err != nil {
		return fmt.Errorf("has no known result: %w", err)
	}
	if failure := powerFailure(ended[0], operation); failure != "" {
		return errors.New(failure)
	}
	return nil
}

// powerFailure returns why the operation with the given ID did not succeed on m, or "" if it succeeded.
func powerFailure(m api.MachinePower, operation string) string {
	switch o := m.Operation; {
	case o == nil:
		return "failed: its BMC was removed or replaced before the result was known"
	case o.ID != operation:
		return fmt.Sprintf("failed: %s requested the action %s before the result was known", o.RequestedBy, o.Action)
	case o.Outcome != api.PowerSucceeded:
		return "failed: " + o.Error
	}
	return ""
}

func describePowerResult(r api.PowerRequest) string {
	switch r.Action {
	case api.PowerActionShutdown:
		return "shut down; power is off"
	case api.PowerActionCycle:
		return "seen off, and on again"
	case api.PowerActionNextBoot:
		return "the next boot device is " + string(r.Device)
	case api.PowerActionIdentifyOn, api.PowerActionIdentifyOff:
		return "the identify light is " + strings.TrimPrefix(string(r.Action), "identify_")
	}
	return "power is " + string(r.Action)
}
