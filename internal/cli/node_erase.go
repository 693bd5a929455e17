package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

const eraseMachineUsage = `then erase all of the machine's disks and power it off, as "muster node erase" does`

func (a *app) nodeErase() *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use:   "erase NODE",
		Short: "Erase all disks of a machine that has left (destroys its data)",
		Long: `Erase all disks of a machine whose node was removed or expunged, including those of its
pool. To do both at once, add --erase to "muster node graceful-remove" or "muster node expunge".

The machine must be fleet-owned and boot from muster. Its BMC or its agent restarts it
into the enrollment image, which erases and verifies the disks and then powers it off.
If it has neither, power it on yourself. Each verified disk gets a certificate.

This requires an admin login and the machine's serial number. The approval is bound to
the disks that are listed, and expires if the machine does not boot within a week.
"muster node show" lists the steps, and "muster erasure cancel" cancels all of its disks.`,
		Example: `  muster node erase 8CX2P53 --dry-run
  muster node erase 8CX2P53 --reason "end of lease" --wait`,
		Annotations: trait.Set(trait.DestroysData | trait.Async | trait.Removal),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			ctx := c.Context()
			change := pendingChange{action: "erase the machine of node " + n.Title()}
			r, err := planMachineErasure(ctx, f, n, reason, &change)
			if err != nil {
				return err
			}
			change.request = func(ctx context.Context) error { return errorOf(f.EraseMachine(ctx, n.ID, *r)) }
			if err := validateRequest(ctx, change.request); err != nil { // do not make a person type for a request that will be refused
				return err
			}
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			d, err := f.EraseMachine(ctx, n.ID, *r)
			if err != nil {
				return err
			}
			return a.printResultAndWait(ctx, &d, a.machineIsErased(f, &d), func(w io.Writer) {
				fmt.Fprintf(w, "%s of %s will be erased\n", api.Count(len(d.Erasure.Erasures), "disk"), sanitize(d.Title()))
				if !a.shared.wait {
					a.printErasureSteps(w, d.Erasure)
				}
			})
		}),
	}
	c.Flags().StringVar(&reason, "reason", "", "one-line reason, recorded in the audit log and the certificates")
	return c
}

// planMachineErasure makes change list the disks of n's machine and ask for its serial number.
// Send the request that it returns only after change is confirmed.
func planMachineErasure(ctx context.Context, f api.Fleet, n api.Node, reason string, change *pendingChange) (*api.EraseMachineRequest, error) {
	p, err := f.PlanMachineErasure(ctx, n.ID)
	if err != nil {
		return nil, err
	}
	var erased []string
	for _, d := range p.Disks {
		erased = append(erased, describeErasedDisk(d))
	}
	warning := "all data on " + api.JoinList(erased) + " will be destroyed"
	for _, s := range p.Skipped {
		warning += "; " + s.Disk.Describe() + " is NOT erased: " + s.Reason
	}
	change.warning = strings.TrimSuffix(warning+"; "+change.warning, "; ")
	change.hardware = machineIdentity(n.ServerUUID, n.Serial, n.Hostname)
	change.hardware.serialOnly = true
	return &api.EraseMachineRequest{Plan: p.Digest, Confirm: cmp.Or(n.Serial, n.ServerUUID), Reason: reason}, nil
}

// printErasureSteps prints nothing if x is nil.
func (a *app) printErasureSteps(w io.Writer, x *api.MachineErasure) {
	if x != nil {
		fmt.Fprintln(w, "erasure of the machine:")
		a.printExpungeSteps(w, x.Steps)
	}
}

// machineIsErased waits until the erasure of d's machine has ended, and fails unless every disk
// was verified. It keeps *d up to date, and prints each step when it ends.
func (a *app) machineIsErased(f api.Fleet, d *api.NodeDetail) waitCondition {
	printed := 0
	return func(ctx context.Context) (string, error) {
		now, err := f.Node(ctx, d.ID)
		if err != nil || now.Erasure == nil {
			return "", err
		}
		*d = now
		for steps := d.Erasure.Steps; printed < len(steps); printed++ {
			if steps[printed].State == api.StepWaiting {
				return "the step " + sanitize(describeStep(steps[printed])), nil
			}
			if !a.structuredOutput() {
				a.printExpungeSteps(a.stdout, steps[printed:printed+1])
			}
		}
		list := "muster erasure ls --search " + sanitize(cmp.Or(d.Hostname, d.Serial, d.ID))
		if i := slices.IndexFunc(d.Erasure.Erasures, func(e api.Erasure) bool { return e.State != api.ErasureErased }); i >= 0 {
			e := d.Erasure.Erasures[i]
			return "", withHint(fmt.Errorf("disk %s is not erased: %s", erasedDiskName(e.Disk), sanitize(e.Problem)), list)
		}
		if disk := d.Erasure.UnapprovedDisk(); disk != nil {
			return "", withHint(fmt.Errorf("disk %s is not erased: %s; erase it in another node, or destroy it", erasedDiskName(*disk), api.SkippedUnapproved), list)
		}
		fmt.Fprintf(a.stderr, "list the certificates: %s\n", list)
		return "", nil
	}
}
