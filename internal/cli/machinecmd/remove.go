package machinecmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

func nodeCordon(a *cmdutil.App) *cobra.Command {
	return nodeTransitionCmd(a, "no-provision", "Stop placing new work on a node",
		"Stop placing new work on a node. Existing placements keep running. Undo with uncordon.",
		"will receive no new placements", "", trait.Previewable)
}

func nodeDrain(a *cmdutil.App) *cobra.Command {
	return nodeTransitionCmd(a, "quiesce", "Drain a node for maintenance",
		`Drain a node for maintenance: move the placements that can move, and stop the others in
place with their files, accounts and data. An each_node module keeps running, unless it
has on_drain: stop. Undo with uncordon.`,
		"is draining", "", trait.Async|trait.Disruptive|trait.Removal)
}

func nodeUncordon(a *cmdutil.App) *cobra.Command {
	return nodeTransitionCmd(a, "resume", "Return a node to service",
		"Return a node to service. Cancels a cordon, a drain or an unfinished removal.",
		"returns to service", "", trait.Previewable|trait.Async)
}

func nodeRemove(a *cmdutil.App) *cobra.Command {
	return nodeTransitionCmd(a, "graceful-remove", "Evacuate a node, then remove it from the fleet",
		`Evacuate a node, then remove it from the fleet. Once it is empty, the node and its disks
are decommissioned, its key is revoked and its boot records are no longer served. A
node with no placements or claims is removed immediately. Until then, uncordon cancels
the removal.

If the node has its own declaration, the agent first removes those resources, as with
"muster machine retire". The removal cannot be canceled once the agent has received that
command.

With --keep-boot-records, the machine still boots its image at its address, without a
root password. It is not a fleet member, and its disks are not touched until a factory
reset and a new approval.`,
		"will be removed once it is evacuated", "the node will leave the fleet as soon as it has no placements",
		trait.Destructive|trait.SerialConditional|trait.Async|trait.Disruptive|trait.ImpactChecked|trait.Removal)
}

// nodeTransitionCmd returns a command that changes a node's policy. If warning is not
// empty, the command asks for the machine's serial number.
func nodeTransitionCmd(a *cmdutil.App, verb, shortHelp, long, done, warning string, traits trait.Traits) *cobra.Command {
	e, name := cmdutil.EventForVerb(lifecycle.Nodes, verb), cmdutil.CommandName(lifecycle.Nodes, verb)
	var removal api.RemoveNodeRequest
	var erase bool
	c := &cobra.Command{
		Use:         name + " MACHINE...",
		Short:       shortHelp,
		Long:        long,
		Example:     "  muster machine " + name + " 8CX2P53",
		Annotations: trait.Set(traits),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			send := func(ctx context.Context) (api.Node, error) {
				switch keep := c.Flags().Changed("keep-boot-records"); {
				case keep, erase:
					return f.RemoveNode(ctx, n.ID, removal)
				case removal.Force && e == lifecycle.GracefulRemove:
					return f.RemoveNode(ctx, n.ID, api.RemoveNodeRequest{KeepBootRecords: n.KeepBootRecords, Override: removal.Override})
				case removal.Force:
					return f.DrainNode(ctx, n.ID, removal.Override)
				}
				return f.TransitionNode(ctx, n.ID, e)
			}
			action := strings.NewReplacer("graceful-", "gracefully ", "no-provision", "cordon", "quiesce", "drain", "resume", "uncordon").Replace(verb)
			change := cmdutil.Change{Action: action + " node " + n.Title(), Warning: warning, Hardware: cmdutil.MachineIdentity(n.ServerUUID, n.Serial, n.Hostname), WhatIf: &api.WhatIf{Event: e, Nodes: []string{n.ID}, Force: removal.Force}}
			if warning != "" && n.State != api.NodeDecommissioned {
				// Only used for the warning, and many nodes have no declaration.
				if d, _ := f.Declaration(c.Context(), n.ID); len(d.OwnResources()) > 0 {
					change.Warning += "; first, " + explain.OwnRemoval
				}
			}
			if erase {
				var err error
				if removal.Erase, err = planMachineErasure(c.Context(), f, n, "removal of its node", &change); err != nil {
					return err
				}
			}
			if !erase && a.Flags.Yes && a.Flags.Serial == "" {
				change.Hardware = nil // only --erase needs --serial
			}
			was := n
			n, err := cmdutil.Perform(a, c, &change, send)
			if err != nil {
				return err
			}
			if err := modulecmd.AbandonForRemoval(c.Context(), a, f, api.ReleaseDataRequest{Node: n.ID}); err != nil {
				return err
			}
			cs, err := api.All(c.Context(), f.Claims, api.ClaimFilter{NodeID: n.ID})
			if err != nil {
				return err
			}
			conditions := []cmdutil.Condition{nodeReachesPolicy(f, &n)}
			if erase {
				conditions = append(conditions, machineIsErased(a, f, &api.NodeDetail{Node: n}))
			}
			return a.PrintResultAndWait(c.Context(), &n, cmdutil.WaitForAll(conditions), func(w io.Writer) {
				result := done
				if n.State == api.NodeDecommissioned {
					result = "decommissioned"
				}
				fmt.Fprintf(w, "%s %s\n", display.Clean(n.Title()), result)
				printKeptBootRecords(w, n)
				if erase {
					fmt.Fprintln(w, "its machine will then be erased and powered off")
				}
				warnForced(a, w, n)
				if n.State != api.NodeDecommissioned {
					configcmd.WarnHeld(a, was)
				}
				if e == lifecycle.Quiesce || e == lifecycle.GracefulRemove {
					modulecmd.PrintClaims(a, w, cs)
					a.PrintProgressHint(api.SubjectNode, n.Ref())
				}
			})
		}),
	}
	if e == lifecycle.Quiesce || e == lifecycle.GracefulRemove {
		c.Flags().BoolVar(&removal.Force, "force", false, "emergency override: ignore the disruption budget and module minimums; requires --reason")
		c.PreRunE = func(c *cobra.Command, _ []string) error {
			if removal.Reason = c.Flag("reason").Value.String(); removal.Force && removal.Reason == "" {
				return cmdutil.Usagef("--force requires --reason; it is recorded in the audit log")
			}
			return nil
		}
	}
	cmdutil.OptionalReason(c)
	if e == lifecycle.GracefulRemove {
		c.Flags().BoolVar(&removal.KeepBootRecords, "keep-boot-records", false, "keep serving the machine's image from its enrolled boot records")
		c.Flags().BoolVar(&erase, "erase", false, eraseMachineUsage)
	}
	return c
}

func warnForced(a *cmdutil.App, w io.Writer, n api.Node) {
	if n.ForceReason != "" && n.State != api.NodeDecommissioned {
		a.Warn(w, "the node ignores the disruption budget until its policy changes: %s", n.ForceReason)
	}
}

func printKeptBootRecords(w io.Writer, n api.Node) {
	if n.KeepBootRecords {
		fmt.Fprintln(w, "its enrolled boot records are kept after removal")
	}
}

// nodeReachesPolicy waits until the state of *n matches the policy that it has now,
// and keeps *n up to date.
func nodeReachesPolicy(f api.Fleet, n *api.Node) cmdutil.Condition {
	policy, want := n.Policy, api.NodeDecommissioned
	switch policy {
	case api.PolicyQuiesce:
		want = api.NodeQuiesced
	case api.PolicyInService, api.PolicyNoProvision:
		want = api.NodeInService
	}
	return func(ctx context.Context) (string, error) {
		d, err := f.Node(ctx, n.ID)
		if err != nil {
			return "", err
		}
		*n = d.Node
		if n.Policy != policy {
			return "", fmt.Errorf("stopped waiting for node %s: its policy was changed to %s", n.Title(), n.Policy)
		}
		if n.State != want {
			return cmdutil.WithBlocker(ctx, f, api.SubjectNode, n.ID, fmt.Sprintf("node %s to become %s", n.Title(), want.Describe()))
		}
		return "", nil
	}
}
