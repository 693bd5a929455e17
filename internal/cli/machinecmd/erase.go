package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/diskcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
	"muster.internal/internal/domain/work"
)

const eraseMachineUsage = `then erase all of the machine's disks and power it off, as "muster machine erase" does`

func machineErase(a *cmdutil.App) *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use:   "erase MACHINE...",
		Short: "Erase all disks of a machine that has left (destroys its data)",
		Long: `Erase all disks of a machine whose node was removed or expunged, including those of its
pool. To do both at once, add --erase to "muster machine remove" or "muster machine expunge".

The machine must be fleet-owned and boot from muster. Its BMC or its agent restarts it
into the enrollment image, which erases and verifies the disks and then powers it off.
If it has neither, power it on yourself. Each verified disk gets a certificate.

This requires an admin login and each machine's serial number. The approval is bound to
the disks that are listed, and expires if the machine does not boot within a week.
"muster machine show" lists the steps, and "muster disk erasure cancel" cancels all of its disks.`,
		Example: `  muster machine erase 8CX2P53 --dry-run
  muster machine erase 8CX2P53 --reason "end of lease" --wait`,
		Annotations: trait.Set(trait.DestroysData | trait.Async | trait.Removal),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			ctx := c.Context()
			change := cmdutil.Change{Action: "erase the machine of node " + n.Title(), CheckFirst: true}
			r, err := planMachineErasure(ctx, a, f, n, reason, &change)
			if err != nil {
				return err
			}
			d, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.NodeDetail, error) { return f.EraseMachine(ctx, n.ID, *r) })
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(ctx, &d, machineIsErased(a, f, &d), func(w io.Writer) {
				fmt.Fprintf(w, "%s of %s will be erased\n", api.Count(len(d.Erasure.Erasures), "disk"), display.Clean(d.Title()))
				if !a.Flags.Wait {
					printErasureSteps(w, d.Erasure)
				}
			})
		}),
	}
	c.Flags().StringVar(&reason, "reason", "", "one-line reason, recorded in the audit log and the certificates")
	return c
}

// planMachineErasure makes change list the disks of n's machine and ask for its serial number.
// Send the request that it returns only after change is confirmed.
func planMachineErasure(ctx context.Context, a *cmdutil.App, f api.Fleet, n api.Node, reason string,
	change *cmdutil.Change) (*api.EraseMachineRequest, error) {
	p, err := f.PlanMachineErasure(ctx, n.ID)
	if err != nil {
		return nil, err
	}
	change.Details = func(w io.Writer) {
		fmt.Fprintf(w, "%s will erase these disks, and then power off:\n", display.Clean(n.Title()))
		diskcmd.PrintErasedDisks(a, w, p.Disks)
	}
	disks := api.Count(len(p.Disks), "disk") + " of " + n.Title()
	if a.Structured() { // its dry run has no table
		var erased []string
		for _, d := range p.Disks {
			erased = append(erased, diskcmd.DescribeErasedDisk(d))
		}
		disks = api.JoinList(erased)
	}
	warning := "all data on " + disks + " will be destroyed"
	for _, s := range p.Skipped {
		warning += "; " + s.Disk.Describe() + " is NOT erased: " + s.Reason
	}
	change.Warning = strings.TrimSuffix(warning+"; "+change.Warning, "; ")
	change.Hardware = cmdutil.MachineIdentity(n.ServerUUID, n.Serial, n.Hostname)
	change.Hardware.SerialOnly = true
	return &api.EraseMachineRequest{Plan: p.Digest, Confirm: cmp.Or(n.Serial, n.ServerUUID), Reason: reason}, nil
}

// printErasureSteps prints nothing if x is nil.
func printErasureSteps(w io.Writer, x *api.MachineErasure) {
	if x != nil {
		fmt.Fprintln(w, "erasure of the machine:")
		printExpungeSteps(w, x.Steps)
	}
}

// machineIsErased waits until the erasure of d's machine has ended, and fails unless every disk
// was verified. It keeps *d up to date, and prints each step when it ends.
func machineIsErased(a *cmdutil.App, f api.Fleet, d *api.NodeDetail) cmdutil.Condition {
	printed := 0
	return func(ctx context.Context) (string, error) {
		now, err := f.Node(ctx, d.ID)
		if err != nil || now.Erasure == nil {
			return "", err
		}
		*d = now
		if i := slices.IndexFunc(d.Erasure.Erasures, func(e api.Erasure) bool { return !e.State.Ended() }); i >= 0 {
			cmdutil.NoteExit(ctx, work.ErasureExit(&d.Erasure.Erasures[i]))
		}
		for steps := d.Erasure.Steps; printed < len(steps); printed++ {
			if steps[printed].State == api.StepWaiting {
				return "the step " + display.Clean(describeStep(steps[printed])), nil
			}
			if !a.Structured() {
				printExpungeSteps(a.Stdout, steps[printed:printed+1])
			}
		}
		list := "muster disk erasure ls --search " + display.Clean(cmp.Or(d.Hostname, d.Serial, d.ID))
		if i := slices.IndexFunc(d.Erasure.Erasures, func(e api.Erasure) bool { return e.State != api.ErasureErased }); i >= 0 {
			e := d.Erasure.Erasures[i]
			return "", cmdutil.WithHint(fmt.Errorf("disk %s %s", diskcmd.ErasedDiskName(e.Disk), display.Clean(e.DescribeFailure())), list)
		}
		if s := d.Erasure.FailedSkip(); s != nil {
			return "", cmdutil.WithHint(fmt.Errorf("disk %s is not erased: %s; erase it in another node, or destroy it",
				diskcmd.ErasedDiskName(s.Disk), display.Clean(s.Reason)), list)
		}
		ref := status.CommandArgument(d.Serial, d.ServerUUID) // another node may have its hostname by now
		fmt.Fprintf(a.Stderr, "save the certificates: muster disk erasure certificate %s > %s.json\n", ref, ref)
		return "", nil
	}
}
