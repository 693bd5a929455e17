package machinecmd

import (
	"context"
	"slices"
	"strings"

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

// explainMachine joins the explanation of a machine to that of its newest node, if it has had one.
func explainMachine(ctx context.Context, f api.Fleet, ref string) (api.Explanation, error) {
	var ofNode api.Explanation
	n, err := find.Node(ctx, f, ref)
	id := n.ServerUUID
	if err == nil {
		ofNode, err = f.Explain(ctx, api.SubjectNode, n.ID)
	} else if api.IsCode(err, api.CodeNotFound) {
		id, err = findAnyMachine(ctx, f, ref)
	}
	if err != nil {
		return api.Explanation{}, err
	}
	x, err := f.Explain(ctx, api.SubjectMachine, id)
	if err != nil || n.ID == "" {
		return x, err
	}
	return joinExplanations(ofNode, x, n), nil
}

// joinExplanations adds what the explanation of a machine says beyond that of its node n.
func joinExplanations(ofNode, ofMachine api.Explanation, n api.Node) api.Explanation {
	if n.State != api.NodeDecommissioned && n.Held == "" && n.Policy != api.PolicyExpunged {
		// That it is approved goes without saying, and revoking its key is nobody's next step.
		ofMachine.Status = ofMachine.Status[1:]
		ofMachine.SuggestedActions = slices.DeleteFunc(ofMachine.SuggestedActions, func(s api.SuggestedAction) bool {
			return strings.HasPrefix(s.Command, "muster machine disable ")
		})
	}
	for _, line := range ofMachine.Status {
		if n.Held == "" || !strings.HasSuffix(line, explain.Held(n.Held)) {
			ofNode.Status = append(ofNode.Status, line)
		}
	}
	ofNode.Waits = append(ofNode.Waits, ofMachine.Waits...)
	ofNode.SuggestedActions = append(ofNode.SuggestedActions, ofMachine.SuggestedActions...)
	return ofNode
}

// findAnyMachine resolves ref to the ID of a machine in any state. A registered machine
// takes precedence, because its explanation lists the machines that conflict with it.
func findAnyMachine(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if r, err := find.Registration(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return r.ServerUUID, err
	}
	if m, err := findMachine(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return m.ID, err
	}
	// An operator with a selector cannot list expected machines.
	if x, err := findExpected(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) && !api.IsCode(err, api.CodeForbidden) {
		return x.ID, err
	}
	if uuid, err := find.HistoricalUUID(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
		return uuid, err
	}
	return "", cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no registered, conflicting or expected machine matches %q", ref), "muster machine ls; "+find.DeletedMachineHint)
}
