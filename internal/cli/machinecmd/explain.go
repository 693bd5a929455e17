package machinecmd

import (
	"cmp"
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/explain"
)

func machineExplain(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "explain MACHINE",
		Short: "Explain a machine's state and next steps",
		Long: `Explain how a machine reached its state, what will happen without intervention and when,
and the commands you can run. For a node, it includes the planner's next steps and what they
are waiting for. The machine may also be expected, in conflict or deleted.

To debug network boot, use "muster boot explain".`,
		Example:     "  muster machine explain 8CX2P53",
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, explainMachine, func(_ *cobra.Command, _ cmdutil.Fleet, x api.Explanation) error {
			return cmdutil.Show(a, cmdutil.PrintExplanation)(x, nil)
		}),
	}
}

// explainMachine returns the explanation of the machine that ref names. If the machine has or had a
// node, the result includes the explanation of its newest node.
func explainMachine(ctx context.Context, f api.Fleet, ref string) (x api.Explanation, err error) {
	m, err := find.Machine(ctx, f, ref)
	id := cmp.Or(m.ServerUUID, m.MachineID, m.ExpectedID, m.UUID) // err is checked in the switch below
	uuid, parseErr := api.ParseUUID(ref)
	switch {
	case parseErr == nil && api.IsCode(err, api.CodeNotFound):
		id = uuid // The machine may have been deleted, and the control plane can explain that too.
	case err != nil:
		return x, err
	case id == "":
		err = api.Problemf(api.CodeNotFound, "machine %s has only a boot record", m.Name)
		// If the machine is still in its first network boot, Lacking says that instead.
		return x, find.Lacking(ctx, f, m.MachineView, cmdutil.WithHint(err, "muster boot explain "+m.MAC))
	}
	if x, err = f.Explain(ctx, api.SubjectMachine, id); err != nil {
		return x, err
	}

	// The former node of a machine that is being reinstalled says nothing about the machine's present state.
	isReinstalling := m.Registration == api.AwaitingSetup || m.Registration == api.SettingUp
	if m.NodeID == "" || isReinstalling {
		return x, nil
	}
	ofNode, err := f.Explain(ctx, api.SubjectNode, m.NodeID)
	if err != nil {
		return x, err
	}
	x = explain.JoinNode(ofNode, x, api.Node{State: m.NodeState, Policy: m.NodePolicy, Held: m.NodeHeld})
	if change := describePolicyChange(ctx, f, m.MachineView); change != "" {
		x.Status = append(x.Status, change)
	}
	return x, nil
}
