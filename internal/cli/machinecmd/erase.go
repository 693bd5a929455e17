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

// addUSBDiskFlag adds the flag that names the USB disks which the erasure of a machine includes.
func addUSBDiskFlag(c *cobra.Command, names *[]string) {
	c.Flags().StringSliceVar(names, "usb-disk", nil, "serial number, WWN or path of a USB disk to erase too (repeatable; default: USB disks are left out)")
}

// checkUSBDiskFlag returns a usage error if --usb-disk is given to a removal without --erase.
func checkUSBDiskFlag(names []string, erase bool) error {
	if len(names) > 0 && !erase {
		return cmdutil.Usagef("--usb-disk requires --erase")
	}
	return nil
}

func machineErase(a *cmdutil.App) *cobra.Command {
	var reason string
	var usbDisks []string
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
			r, err := planMachineErasure(ctx, a, f, n, reason, usbDisks, &change)
			if err != nil {
				return err
			}
			d, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.NodeDetail, error) {
				return f.EraseMachine(ctx, n.ID, *r)
			})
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
	addUSBDiskFlag(c, &usbDisks)
	return c
}

// planMachineErasure fetches the plan for erasing n's machine, and updates change so that its prompt lists
// the disks and asks for the machine's serial number. The returned request already contains that serial
// number, so the caller must send it only after the user has confirmed change.
func planMachineErasure(ctx context.Context, a *cmdutil.App, f api.Fleet, n api.Node, reason string, usbDisks []string,
	change *cmdutil.Change) (*api.EraseMachineRequest, error) {
	named := strings.Join(usbDisks, ",")
	p, err := f.PlanMachineErasure(ctx, n.ID, named)
	if err != nil {
		return nil, err
	}
	change.Details = func(w io.Writer) {
		fmt.Fprintf(w, "%s will erase these disks, and then power off:\n", display.Clean(n.Title()))
		diskcmd.PrintErasedDisks(a, w, p.Disks)
	}
	disks := api.Count(len(p.Disks), "disk") + " of " + n.Title()
	if a.Structured() { // JSON and YAML omit the table of disks, so the warning must list them.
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
	// Put the new warning in front of any that the caller has set.
	change.Warning = strings.TrimSuffix(warning+"; "+change.Warning, "; ")
	change.Hardware = cmdutil.MachineIdentity(n.ServerUUID, n.Serial, n.Hostname)
	change.Hardware.SerialOnly = true
	return &api.EraseMachineRequest{Plan: p.Digest, Confirm: cmp.Or(n.Serial, n.ServerUUID), Reason: reason, USBDisks: named}, nil
}

// printErasureSteps prints the steps of a machine's erasure, or nothing if x is nil.
func printErasureSteps(w io.Writer, x *api.MachineErasure) {
	if x != nil {
		fmt.Fprintln(w, "erasure of the machine:")
		printExpungeSteps(w, x.Steps)
	}
}

// machineIsErased returns a Condition that is met once the erasure of d's machine has ended, and that fails
// unless every disk was verified. Each poll updates *d, and prints the steps that have ended.
func machineIsErased(a *cmdutil.App, f api.Fleet, d *api.NodeDetail) cmdutil.Condition {
	printed := 0
	return func(ctx context.Context) (string, error) {
		current, err := f.Node(ctx, d.ID)
		if err != nil {
			return "", err
		}
		if current.Erasure == nil {
			return "", nil // The machine has no erasure to wait for.
		}
		*d = current
		// Note the command that cancels the erasure, as a hint for a user who gives up waiting.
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

		// Every step has ended. Check that no disk is left with data.
		list := "muster disk erasure ls --search " + display.Clean(cmp.Or(d.Hostname, d.Serial, d.ID))
		if i := slices.IndexFunc(d.Erasure.Erasures, func(e api.Erasure) bool { return e.State != api.ErasureErased }); i >= 0 {
			e := d.Erasure.Erasures[i]
			return "", cmdutil.WithHint(fmt.Errorf("disk %s %s", diskcmd.ErasedDiskName(e.Disk), display.Clean(e.DescribeFailure())), list)
		}
		if s := d.Erasure.FailedSkip(); s != nil {
			return "", cmdutil.WithHint(fmt.Errorf("disk %s is not erased: %s; erase it in another node, or destroy it",
				diskcmd.ErasedDiskName(s.Disk), display.Clean(s.Reason)), list)
		}
		for _, s := range d.Erasure.Skipped {
			if s.Missing {
				a.Warn(a.Stderr, "disk %s was missing and still holds its data; erase it in another node, or destroy it", diskcmd.ErasedDiskName(s.Disk))
			}
		}
		// Do not suggest the hostname, because another node may have taken it by now.
		ref := status.CommandArgument(d.Serial, d.ServerUUID)
		fmt.Fprintf(a.Stderr, "save the certificates: muster disk erasure certificate %s > %s.json\n", ref, ref)
		return "", nil
	}
}
