package machinecmd

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func machineLabel(a *cmdutil.App) *cobra.Command {
	return cmdutil.Labeler[api.MachineSettings]{
		Argument: "MACHINE", Find: find.Nodes.Finder(), Label: labelNodes,
		Describe: func(s api.MachineSettings) string {
			title := api.Node{ID: s.NodeID, Hostname: s.Hostname, Serial: s.Serial}.Name()
			return fmt.Sprintf("%s labeled: %s", display.Clean(title), cmdutil.OrDash(cmdutil.FormatLabels(s.Labels)))
		},
		Wait: func(f cmdutil.Fleet, c api.BulkLabelChange) cmdutil.Condition {
			var inputs []string
			for _, key := range slices.AppendSeq(slices.Clone(c.Remove), maps.Keys(c.Set)) {
				inputs = append(inputs, module.LabelPrefix+key)
			}
			return rolloutcmd.WaitForInputs(a, f, inputs, c.IDs...)
		},
	}.NewCommand(a, &cobra.Command{
		Use:   "label MACHINE... KEY=VALUE [KEY-]...",
		Short: "Set or remove a node's labels",
		Long: `Set or remove a node's labels. KEY=VALUE sets a label and KEY- removes one. All
changes are applied atomically.

Use labels for facts that cannot be detected, such as rack, row, power feed or owner.
Modules select nodes by label and spread replicas across a label's values. Existing
placements move only when the planner next runs. The command asks first if a module
would match no node, lose most of its placements, abandon data, or take host configuration
off a node. It also asks if a node would join the recurring patch.

A rollout takes the new value to each module whose templates use the label. --wait follows it.`,
		Example: `  muster machine label 8CX2P53 rack=r1 power=a
  muster machine label web1 web2 rack=r2 power-
  muster machine ls --selector rack=r2`,
		Annotations: trait.Set(trait.ImpactChecked | trait.Disruptive | trait.Async),
	})
}

func labelNodes(f cmdutil.Fleet, ctx context.Context, c api.BulkLabelChange) ([]api.MachineSettings, error) {
	return f.ChangeMachines(ctx, api.MachineChange{IDs: c.IDs, Labels: c.LabelChange})
}
