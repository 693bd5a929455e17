package machinecmd

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/step"
)

func machineStep(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("step", "Run your own programs on machines before their approval",
		`A step is a program of yours in the enrollment image, such as a vendor's tool that creates
a RAID volume or flashes firmware. Add it with "muster image build --step". It runs as root,
and can destroy the data on any disk.

muster never kills a step, and does not cut the power during one unless you force that.
Read a step's output with "muster machine logs".`,
		stepLs(a), stepRun(a), stepCancel(a))
}

// findMachineSteps returns the steps of the named machines.
func findMachineSteps(ctx context.Context, f cmdutil.Fleet, names []string) (machines []api.MachineSteps, err error) {
	targets, err := find.Registrations.Finder().Named(ctx, f, names)
	if err != nil {
		return nil, err
	}
	for _, t := range targets {
		m, err := f.MachineSteps(ctx, t.ID)
		if err != nil {
			return nil, err
		}
		machines = append(machines, m)
	}
	return machines, nil
}

// A listedStep is a row of "muster machine step ls".
type listedStep struct {
	Machine    string `json:"machine"`
	ServerUUID string `json:"server_uuid"`
	api.Step
	LastRun *api.StepRun `json:"last_run,omitempty"`
}

func listSteps(machines []api.MachineSteps) []listedStep {
	rows := []listedStep{}
	for _, m := range machines {
		for _, s := range m.Steps {
			row := listedStep{Machine: m.Name, ServerUUID: m.ServerUUID, Step: s}
			if i := slices.IndexFunc(m.Runs, func(run api.StepRun) bool { return run.Step.Name == s.Name }); i >= 0 {
				row.LastRun = &m.Runs[i]
			}
			rows = append(rows, row)
		}
	}
	return rows
}

func stepRow(s listedStep) []any {
	var lastRun any = ""
	if s.LastRun != nil {
		lastRun = step.Label(*s.LastRun)
	}
	return []any{s.Machine, s.Name, cmdutil.YesNo(s.Applies), lastRun, s.Description}
}

func stepLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "ls MACHINE...",
		Short: "List the steps of machines, and which apply",
		Long: `List the steps in the image that each machine has booted, with the result of their last run.
This runs nothing, not even a check.`,
		Example: "  muster machine step ls 8CX2P53",
		RunE: func(c *cobra.Command, args []string) error {
			return cmdutil.List[listedStep]{
				Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]listedStep, error) {
					machines, err := findMachineSteps(ctx, f, args)
					return listSteps(machines), err
				},
				Columns: []string{"MACHINE", "STEP", "APPLIES", "LAST RUN", "DESCRIPTION"},
				Row:     stepRow,
				Name:    func(s listedStep) string { return s.Name },
				Empty:   "no steps found; a machine has them while it awaits setup in an image from muster image build --step",
			}.Run(a)(c, args)
		},
	}
}

func stepCancel(a *cmdutil.App) *cobra.Command {
	var request api.CancelStepRequest
	c := &cobra.Command{
		Use:   "cancel MACHINE",
		Short: "Cancel a step that has not begun, or stop waiting for one",
		Long: `Cancel a step that has not begun. With --force, stop waiting for one that has, as for a
machine that does not return from its reboot. That does not stop the program: while the machine
reports that it is running, muster still refuses a setup, and a power cut without --now.`,
		Example:     "  muster machine step cancel 8CX2P53",
		Annotations: trait.Set(trait.Previewable),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			change := cmdutil.Change{Action: "cancel the step of machine " + cmdutil.MachineRef(r)}
			run, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.StepRun, error) {
				return f.CancelStep(ctx, r.ServerUUID, request)
			})
			if err != nil {
				return err
			}
			return a.PrintResultf(run, "%s", step.Describe(run))
		}),
	}
	c.Flags().BoolVar(&request.Force, "force", false, "stop waiting for a step that has begun, without stopping its program")
	return c
}

// findStepLogs returns the runs on the named machine with their output, oldest first. Unless name is
// empty, it returns only the newest run of that step.
func findStepLogs(ctx context.Context, f api.Fleet, machine, name string) ([]api.StepRun, error) {
	r, err := find.Registration(ctx, f, machine)
	if err != nil {
		return nil, err
	}
	runs, err := f.StepLogs(ctx, r.ServerUUID)
	if err != nil {
		return nil, err
	}
	if name == "" {
		slices.Reverse(runs)
		return runs, nil
	}
	i := slices.IndexFunc(runs, func(run api.StepRun) bool { return run.Step.Name == name })
	if i < 0 {
		return nil, cmdutil.WithHint(api.Problemf(api.CodeNotFound, "machine %s has not run step %s", cmdutil.MachineRef(r), name),
			"muster machine step ls "+find.Argument(ctx, f, r))
	}
	return runs[i : i+1], nil
}

// showStepLog prints the output of the newest run of the named step.
func showStepLog(ctx context.Context, a *cmdutil.App, f api.Fleet, machine, name string) error {
	runs, err := findStepLogs(ctx, f, machine, name)
	if err != nil {
		return err
	}
	return printStepLogs(a, runs)
}

// showLogsWithoutNode prints the output of all steps of a machine that has no node, and so no journal. If
// the machine has run none, it returns noNode.
func showLogsWithoutNode(ctx context.Context, a *cmdutil.App, f api.Fleet, machine string, noNode error) error {
	runs, _ := findStepLogs(ctx, f, machine, "") // if this fails too, noNode is the better explanation
	if len(runs) == 0 || cmdutil.IsTransient(noNode) {
		return noNode
	}
	return printStepLogs(a, runs)
}

func printStepLogs(a *cmdutil.App, runs []api.StepRun) error {
	return a.PrintResult(runs, func(w io.Writer) {
		for i, run := range runs {
			if i > 0 {
				fmt.Fprintln(w)
			}
			fmt.Fprintf(w, "%s, requested %s by %s\n", step.Title(run), a.RelativeTime(&run.RequestedAt), display.Clean(run.RequestedBy))
			for _, line := range run.Output {
				fmt.Fprintln(w, "  "+api.CleanLogText(line))
			}
			fmt.Fprintf(w, "%s: %s\n", step.Label(run).Text, display.Clean(step.Summary(run, a.Now())))
		}
	})
}
