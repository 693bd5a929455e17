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
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func machineExpunge(a *cmdutil.App) *cobra.Command {
	var request api.ExpungeRequest
	var erase bool
	var usbDisks []string
	c := &cobra.Command{
		Use:   "expunge MACHINE...",
		Short: "Permanently remove a failed, lost or stolen node",
		Long: `Immediately and permanently remove a failed, lost or stolen node. Its key is revoked,
its boot records are no longer served, its disks are expunged and its placements are
lost. A tombstone blocks the machine from registering until an operator readmits it.
Until then, a fleet-owned machine is kept powered off; its BMC cuts the power without a
shutdown. On any machine, the services that muster started stop, including host
configuration such as a firewall. This cannot be undone.

Expunge does not wait for other schedulers' claims. To remove a working node, use
"muster machine remove".

A placement that must not run twice is replaced only once the node is fenced: see
"muster machine fence". --wait prints each step, and ends when the replacements are up.

Requires an admin login, the machine's serial number and a reason. If the node is still
connected and has the last copy of a module's data, you must also type that module's
name, or pass it with --abandon-data. Expunging a node again keeps the original reason.`,
		Example: `  muster machine expunge 8CX2P53 --reason "mainboard failure"
  muster machine expunge 8CX2P53 --yes --serial 8CX2P53 --reason "stolen from rack 4"`,
		Annotations: trait.Set(trait.DestroysData | trait.Async | trait.Disruptive | trait.ImpactChecked | trait.Removal),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			if err := checkUSBDiskFlag(usbDisks, erase); err != nil {
				return err
			}
			d, err := f.Node(c.Context(), n.ID)
			if err != nil {
				return err
			}
			change := cmdutil.Change{
				Action:   "expunge node " + n.Title(),
				Warning:  "the node will be permanently removed and all of its placements lost",
				Hardware: cmdutil.MachineIdentity(d.ServerUUID, d.Serial, d.Hostname),
			}
			if erase {
				if request.Erase, err = planMachineErasure(c.Context(), a, f, n, request.Reason, usbDisks, &change); err != nil {
					return err
				}
			} else if d.Erasure.IsOpen() && !d.Erasure.IsDue() {
				// An earlier removal approved erasing the machine's disks, and that is not due yet.
				change.Warning += "; the erasure that was approved with its removal is canceled, unless you add --erase"
			}
			d, err = cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.NodeDetail, error) {
				request.Confirm, request.AbandonData = change.Agreed.Serial, change.Agreed.Modules
				return f.ExpungeNode(ctx, n.ID, request)
			})
			if err != nil {
				return err
			}
			conditions := []cmdutil.Condition{nodeReachesPolicy(f, &d.Node), expungeIsDone(a, f, &d)}
			if erase {
				conditions = append(conditions, machineIsErased(a, f, &d))
			}
			return a.PrintResultAndWait(c.Context(), &d, cmdutil.WaitForAll(conditions), func(w io.Writer) {
				fmt.Fprintf(w, "%s expunged\n", display.Clean(d.Title()))
				printNodeClaims(a, w, d)
				printTombstone(a, w, d.Expunged)
				if !a.Flags.Wait {
					printExpungeSteps(w, d.ExpungeSteps)
					printErasureSteps(w, d.Erasure)
				}
				fmt.Fprintf(a.Stderr, "see booter confirmations: muster machine show %s\n", d.ID)
				a.PrintProgressHint(api.SubjectNode, d.ID)
			})
		}),
	}
	cmdutil.RequireReason(c, &request.Reason)
	c.Flags().BoolVar(&request.ConfirmOff, "confirm-off", false, confirmOffUsage)
	c.Flags().BoolVar(&erase, "erase", false, eraseMachineUsage)
	addUSBDiskFlag(c, &usbDisks)
	return c
}

const confirmOffUsage = "assert that the machine is off and will stay off; recorded in the audit log"

func printExpungeSteps(w io.Writer, steps []api.ExpungeStep) {
	for _, s := range steps {
		fmt.Fprintf(w, "  %-8s %s\n", display.Clean(string(s.State)), display.Clean(describeStep(s)))
	}
}

func describeStep(s api.ExpungeStep) string {
	text := strings.ReplaceAll(string(s.Name), "_", " ")
	if s.Detail != "" {
		text += ": " + s.Detail
	}
	if s.Command != "" {
		text += " (" + s.Command + ")"
	}
	return text
}

// expungeIsDone returns a Condition that is met once no step of the node's expunge is waiting. Each
// poll updates *d, and prints the steps that have changed.
func expungeIsDone(a *cmdutil.App, f api.Fleet, d *api.NodeDetail) cmdutil.Condition {
	printed := map[api.ExpungeStepName]api.ExpungeStep{}
	return func(ctx context.Context) (pending string, _ error) {
		current, err := f.Node(ctx, d.ID)
		if err != nil {
			return "", err
		}
		*d = current
		for _, s := range d.ExpungeSteps {
			if printed[s.Name] != s && !a.Structured() {
				printExpungeSteps(a.Stdout, []api.ExpungeStep{s})
			}
			printed[s.Name] = s
			if s.State == api.StepWaiting && pending == "" {
				pending = fmt.Sprintf("the step %q", strings.ReplaceAll(string(s.Name), "_", " "))
			}
		}
		return pending, nil
	}
}
