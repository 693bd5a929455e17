package machinecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/approval"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/domain/step"
	"muster.internal/internal/domain/work"
)

const stepWarning = "A step runs as root, and can destroy the data on every disk, also on drives that a controller hides."

// A stepStarter holds the options of "muster machine step run", and the machines that it names.
type stepStarter struct {
	*cmdutil.App
	name, confirm string
	machines      []api.MachineSteps
}

func stepRun(a *cmdutil.App) *cobra.Command {
	o := &stepStarter{App: a}
	c := &cobra.Command{
		Use:   "run STEP MACHINE...",
		Short: "Run a step (it can destroy data on any disk)",
		Long: `Run a step on machines that await setup. It shows their disks and the contents, and asks for the serial
number of a single machine, or of each that has data. A machine whose disks then differ runs nothing.
Only an admin's login may do this, and there is no selector.

Each machine runs the step's check first, and skips a step that is done. Otherwise it runs the step once,
reboots if the step asks for that, and checks again. Its disks are then surveyed, and earlier plans are void.

In a script, pass the digest of a dry run to --yes --confirm, and list the machines with data in --serial,
separated by commas. If all disks are empty, --yes --serial with every machine's serial number is enough.
With --wait, the exit code is 1 unless the step is done on every machine.`,
		Example: `  muster machine step run raid1 8CX2P53 --wait
  muster machine step run raid1 8CX2P53 8DZ6J93 --dry-run
  muster machine step run raid1 8CX2P53 8DZ6J93 --yes --confirm 9f86d081884c7d65 --serial 8DZ6J93`,
		Annotations: trait.Set(trait.Destructive | trait.SerialConditional | trait.Async),
		RunE:        a.WithClient(o.run),
	}
	c.Flags().StringVar(&o.confirm, "confirm", "", "with --yes: the digest that --dry-run printed")
	cmdutil.FlagRequires(c, "confirm", "yes")
	return c
}

func (o *stepStarter) run(c *cobra.Command, f cmdutil.Fleet, args []string) (err error) {
	ctx := c.Context()
	o.name = args[0]
	if !api.ValidStepName(o.name) {
		return cmdutil.Usagef("%q is not the name of a step; list them with muster machine step ls MACHINE", o.name)
	}
	if o.machines, err = findMachineSteps(ctx, f, args[1:]); err != nil {
		return err
	}
	start := func(ctx context.Context) ([]api.StepRun, error) {
		return startEach(ctx, o.machines, func(m api.MachineSteps) (api.StepRun, error) {
			return f.StartStep(ctx, m.ServerUUID, api.StepRequest{Step: o.name, Digest: m.Digest, Confirm: step.Confirmation(m)})
		})
	}
	// Nothing starts unless every machine would accept the step.
	err = cmdutil.ValidateRequest(ctx, func(ctx context.Context) error { return cmdutil.ErrorOf(start(ctx)) })
	if err != nil {
		return err
	}
	digest := step.ReviewDigest(o.name, o.machines)
	if o.confirm != "" && !approval.Confirms(o.confirm, digest) {
		return cmdutil.WithHint(
			api.Problemf(api.CodeConflict, "nothing was changed: the step, the machines or their disks are not those of the review %.80s", o.confirm),
			"review them again with --dry-run")
	}
	if o.Flags.DryRun && o.Flags.Serial != "" {
		if err := o.checkSerialFlag(); err != nil {
			return err
		}
	}
	if o.Flags.DryRun {
		return o.printDryRun(digest)
	}
	o.printReview(o.Stderr)
	if err := o.askToRun(c); err != nil {
		return err
	}

	runs, refused := start(ctx)
	if len(runs) == 0 {
		return refused
	}
	if !o.Flags.Wait {
		return errors.Join(o.printRuns(runs), refused)
	}
	if err := awaitStepRuns(ctx, o.App, f, runs); err != nil {
		return errors.Join(err, refused)
	}
	return errors.Join(o.printRuns(runs), o.checkSucceeded(runs), refused)
}

// withData returns the machines whose disks hold data.
func (o *stepStarter) withData() []api.MachineSteps {
	return slices.DeleteFunc(slices.Clone(o.machines), func(m api.MachineSteps) bool { return !step.HasData(m.Disks) })
}

func (o *stepStarter) printReview(w io.Writer) {
	for _, m := range o.machines {
		s, _ := step.Find(m.Steps, o.name) // the control plane has confirmed that the machine has the step
		limit := display.ExactDuration(s.Timeout())
		if s.Reboot {
			limit += ", including a reboot"
		}
		o.PrintFields(w, "machine", m.Name+" ("+m.ServerUUID+")", "step", strings.TrimSuffix(s.Name+": "+s.Description, ": "), "time limit", limit)
		fmt.Fprintln(w)
		if len(m.Disks) == 0 {
			fmt.Fprintln(w, "the machine sees no disks")
		} else {
			printDisks(o.App, w, m.Disks, m.ServerUUID)
		}
		fmt.Fprintln(w)
	}
}

func (o *stepStarter) printDryRun(digest string) error {
	review := struct {
		DryRun   bool               `json:"dry_run"`
		Step     string             `json:"step"`
		Digest   string             `json:"digest"`
		Machines []api.MachineSteps `json:"machines"`
	}{true, o.name, digest, o.machines}
	return o.PrintResult(review, func(w io.Writer) {
		o.printReview(w)
		fmt.Fprintln(w, stepWarning)
		fmt.Fprintln(w, "dry run: nothing was changed")
		printConfirmHint(w, digest, len(o.withData()))
	})
}

// askToRun returns no error if the operator has confirmed the step on every machine.
func (o *stepStarter) askToRun(c *cobra.Command) error {
	if o.Flags.Yes {
		return o.checkSerialFlag()
	}
	toType := o.withData()
	if len(o.machines) == 1 {
		toType = o.machines
	}
	for _, m := range toType {
		if _, err := o.ConfirmSerial(c.Context(), *cmdutil.MachineIdentity(m.ServerUUID, m.Serial, m.Name), stepWarning); err != nil {
			return err
		}
	}
	if len(toType) == len(o.machines) {
		return nil
	}
	action := fmt.Sprintf("run step %s on %s", o.name, api.Count(len(o.machines), "machine"))
	return o.ConfirmChange(c, cmdutil.Change{Action: action, Warning: stepWarning})
}

// checkSerialFlag returns no error if --confirm and --serial together take the place of the prompts.
func (o *stepStarter) checkSerialFlag() error {
	if o.confirm == "" && len(o.withData()) > 0 {
		return cmdutil.WithHint(cmdutil.Usagef("nothing was changed: the step could destroy data, so --yes requires --confirm as well as --serial"),
			"review the disks with --dry-run, which prints the digest for --confirm")
	}
	serials := newSerialList(o.Flags.Serial)
	var missing []string
	for _, m := range o.machines {
		needsSerial := o.confirm == "" || step.HasData(m.Disks)
		if !serials.take(step.Confirmation(m)) && needsSerial {
			missing = append(missing, step.Confirmation(m))
		}
	}
	if err := serials.checkAllTaken(); err != nil {
		return err
	}
	if o.confirm == "" && len(missing) > 0 {
		return cmdutil.Usagef("nothing was changed: --yes requires --confirm, or every machine's serial number in --serial")
	}
	return requireSerials(missing)
}

func (o *stepStarter) machineOf(run api.StepRun) api.MachineSteps {
	return o.machines[slices.IndexFunc(o.machines, func(m api.MachineSteps) bool { return m.ServerUUID == run.ServerUUID })]
}

func (o *stepStarter) printRuns(runs []api.StepRun) error {
	return o.PrintResult(runs, func(w io.Writer) {
		o.PrintTable(w, []string{"MACHINE", "STATE", "DETAIL"}, cmdutil.Rows(runs, func(run api.StepRun) []any {
			return []any{o.machineOf(run).Name, step.Label(run), step.Summary(run, o.Now())}
		}))
	})
}

// awaitStepRuns waits until the runs have ended, and the machines on which they succeeded have been
// surveyed again. It replaces the elements of runs with their final state.
func awaitStepRuns(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, runs []api.StepRun) error {
	var conditions []cmdutil.Condition
	for i, started := range runs {
		conditions = append(conditions, func(ctx context.Context) (string, error) {
			m, err := f.MachineSteps(ctx, started.ServerUUID)
			if err != nil {
				return "", err
			}
			position := slices.IndexFunc(m.Runs, func(run api.StepRun) bool { return run.ID == started.ID })
			if position < 0 {
				return "", fmt.Errorf("stopped waiting for %s: the record of the run is gone; see muster machine history %s",
					display.Clean(m.Name), m.ServerUUID)
			}
			run := m.Runs[position]
			runs[i] = run
			if run.State.IsOpen() {
				cmdutil.NoteExit(ctx, work.StepExit(run))
				return step.Title(run) + " on " + m.Name + ": " + step.Summary(run, a.Now()), nil
			}
			// After any other end the machine may be off. A machine without steps no longer awaits setup.
			isConnected := run.State == api.RunSucceeded || run.State == api.RunFailed
			lacksSurvey := m.Digest == "" && len(m.Steps) > 0
			if isConnected && lacksSurvey && position == 0 {
				cmdutil.NoteExit(ctx, work.Exit{Purpose: "to see why", Command: "boot explain " + m.ServerUUID})
				return "a new survey of the disks of " + m.Name, nil
			}
			return "", nil
		})
	}
	return a.WaitUntil(ctx, cmdutil.WaitForAll(conditions))
}

// checkSucceeded returns an error unless all runs have succeeded.
func (o *stepStarter) checkSucceeded(runs []api.StepRun) error {
	var names []string
	hint := ""
	for _, run := range slices.Backward(runs) {
		if run.State == api.RunSucceeded {
			continue
		}
		m := o.machineOf(run)
		names = slices.Insert(names, 0, display.Clean(m.Name))
		hint = "muster machine logs " + status.CommandArgument(m.Name, m.ServerUUID)
	}
	if len(names) == 0 {
		return nil
	}
	return cmdutil.WithHint(fmt.Errorf("%s did not succeed on %s", step.Title(runs[0]), api.ListSome(names)), hint)
}
