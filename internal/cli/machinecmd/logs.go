package machinecmd

import (
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

func machineLogs(a *cmdutil.App) *cobra.Command {
	var o cmdutil.LogOptions
	var q api.InstallQuery
	var setup, bmc bool
	var stepName string
	c := &cobra.Command{
		Use:   "logs MACHINE",
		Short: "Show or follow a machine's journal, or the log of its setup or steps",
		Long: "Show a node's systemd journal, or the log of one unit or container.\n\n" + cmdutil.LogHelp + `

--previous shows the end of the boot before the current one. --bmc shows the newest 100
entries of the BMC's event log, with the BMC's times, also while the machine is off.

--setup shows the log of the machine's latest setup instead, and exits with code 1 if that
failed. The last 16 are kept, also for a forgotten machine: select one by --attempt, or by the
--operation in the audit log. A long log keeps its first and last lines and the end of the
script's output. Secrets are redacted.

--setup --follow prints each step until the setup ends. If the machine is not approved yet,
it waits. Ctrl-C does not stop the setup.

For a machine that is not a node, it shows the output of the steps that you have run on it.
--step shows the newest run of one step, also after the setup.`,
		Example: `  muster machine logs web1
  muster machine logs web1 --unit muster-host --since 1h
  muster machine logs web1 --container cache --follow
  muster machine logs web1 --previous
  muster machine logs web1 --bmc
  muster machine logs 8CX2P53 --setup --follow
  muster machine logs --setup --operation 0190f3a5-7e1c-7c3e-9d5a-0242ac120002`,
		Annotations: trait.Set(trait.ReadOnly),
		Args: func(c *cobra.Command, args []string) error {
			if q.OperationID != "" {
				return cmdutil.ExactArgs()(c, args)
			}
			return cmdutil.ExactArgs("MACHINE")(c, args)
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) (err error) {
			ctx := c.Context()
			switch {
			case stepName != "":
				return showStepLog(ctx, a, f, args[0], stepName)
			case bmc:
				return showBMCLog(c, a, f, args[0], o)
			case !setup:
				n, err := find.Node(ctx, f, args[0])
				if err != nil && (o.Query.Follow || o.Query.PreviousBoot) {
					return err
				}
				if err != nil {
					return showLogsWithoutNode(ctx, a, f, args[0], err)
				}
				return a.StreamLogs(c, f.NodeLogs, n.ID, o)
			case o.Query.Follow:
				return followSetup(ctx, a, f, args[0])
			case q.OperationID == "":
				if q.ServerUUID, err = find.History.ID(ctx, f, args[0]); err != nil {
					return err
				}
			}
			return showSetupLog(ctx, a, f, q)
		}),
	}
	f := c.Flags()
	f.StringVarP(&o.Query.Unit, "unit", "u", "", "show only this systemd unit")
	f.StringVar(&o.Query.Container, "container", "", "show this container's log instead of the journal")
	f.BoolVarP(&o.Query.PreviousBoot, "previous", "p", false, "show the journal of the previous boot")
	f.BoolVar(&bmc, "bmc", false, "show the event log of the machine's BMC instead of the journal")
	f.BoolVar(&setup, "setup", false, "show the log of the machine's setup instead of the journal")
	cmdutil.NumberVar(f, &q.Attempt, "attempt", 0, 1, cmdutil.MaxSeq, "with --setup, the number of the attempt (default: the latest)")
	f.StringVar(&q.OperationID, "operation", "", "with --setup and instead of MACHINE, the operation ID of the setup")
	f.StringVar(&stepName, "step", "", "show the output of this step instead of the journal")
	cmdutil.AddLogFlags(c, &o)
	cmdutil.FlagExcludes(c, "step", "setup", "unit", "container", "since", "tail", "follow")
	cmdutil.FlagExcludes(c, "previous", "step", "setup", "container", "follow")
	cmdutil.FlagExcludes(c, "bmc", "previous", "step", "setup", "unit", "container", "since", "follow")
	cmdutil.FlagExcludes(c, "unit", "container")
	cmdutil.FlagExcludes(c, "setup", "unit", "container", "since", "tail")
	cmdutil.FlagExcludes(c, "operation", "attempt", "follow")
	cmdutil.FlagExcludes(c, "attempt", "follow")
	cmdutil.FlagRequires(c, "attempt", "setup")
	cmdutil.FlagRequires(c, "operation", "setup")
	return c
}

// showBMCLog prints the last entries of the event log of the BMC of the machine that ref names.
func showBMCLog(c *cobra.Command, a *cmdutil.App, f cmdutil.Fleet, ref string, o cmdutil.LogOptions) error {
	id, err := find.Power.ID(c.Context(), f, ref)
	if err != nil {
		return err
	}
	read := func(ctx context.Context, id string, q api.LogQuery, show func(api.LogBatch) error) error {
		log, err := f.BMCLog(ctx, id)
		if err != nil {
			return err
		}
		if extra := len(log.Lines) - max(q.Tail, 0); extra > 0 {
			log.Lines, log.Older = log.Lines[extra:], true
		}
		return show(log)
	}
	return a.StreamLogs(c, read, id, o)
}
