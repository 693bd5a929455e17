package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// A remover holds the options of "muster machine remove".
type remover struct {
	*cmdutil.App
	request  api.RemoveNodeRequest
	erase    bool
	usbDisks []string
}

func machineRemove(a *cmdutil.App) *cobra.Command {
	o := &remover{App: a}
	c := &cobra.Command{
		Use:   "remove MACHINE...",
		Short: "Evacuate a node, then remove it from the fleet",
		Long: `Evacuate a node, then remove it from the fleet. Once it is empty, the node and its disks
are decommissioned, its key is revoked and its boot records are no longer served. A
node with no placements or claims is removed immediately. Until then, uncordon cancels
the removal.

If the node has its own declaration, the agent first removes those resources, as with
"muster machine retire". The removal cannot be canceled once the agent has received that
command.

With --keep-boot-records, the machine still boots its image at its address, without a
root password. It is not a fleet member, and its disks are not touched until a factory
reset and a new approval.`,
		Example: "  muster machine remove 8CX2P53",
		Annotations: trait.Set(trait.Destructive | trait.SerialConditional | trait.Permanent | trait.Async | trait.Disruptive |
			trait.ImpactChecked | trait.Removal),
		Args: o.checkArgs,
		RunE: cmdutil.WithResolved(a, find.Node, o.run),
	}
	addForceFlag(c, &o.request.Override)
	c.Flags().BoolVar(&o.request.KeepBootRecords, "keep-boot-records", false, "keep serving the machine's image from its enrolled boot records")
	c.Flags().BoolVar(&o.erase, "erase", false, eraseMachineUsage)
	addUSBDiskFlag(c, &o.usbDisks)
	return c
}

func (o *remover) checkArgs(c *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return cmdutil.ExactArgs("MACHINE")(c, args)
	case len(args) > 1 && o.erase && o.Flags.Yes:
		return cmdutil.Usagef("--yes cannot be used with --erase and several machines: each must be confirmed by its serial number")
	}
	return checkUSBDiskFlag(o.usbDisks, o.erase)
}

// run confirms and requests the removal of one node. oldState holds the node's state before the request.
func (o *remover) run(c *cobra.Command, f cmdutil.Fleet, oldState api.Node) (err error) {
	ctx := c.Context()
	r := o.request // a copy, because run is called for each of several nodes
	change := o.describe(ctx, f, oldState)
	if o.erase {
		if r.Erase, err = planMachineErasure(ctx, o.App, f, oldState, cmp.Or(r.Reason, "removal of its node"), o.usbDisks, &change); err != nil {
			return err
		}
	}
	earlierErasure, err := o.describeEarlierErasure(ctx, f, oldState)
	if err != nil {
		return err
	}
	if earlierErasure != "" {
		change.Warning += "; " + earlierErasure
	}
	// If a removal is requested again without --keep-boot-records, keep the value of that option from
	// the earlier request.
	if !o.erase && !c.Flags().Changed("keep-boot-records") {
		r.KeepBootRecords = oldState.KeepBootRecords
	}

	n, err := cmdutil.Perform(o.App, c, &change, func(ctx context.Context) (api.Node, error) {
		return f.RemoveNode(ctx, oldState.ID, r)
	})
	if err != nil {
		return err
	}
	// Give up the data on this node of the modules that --abandon-data names.
	if err := modulecmd.AbandonForRemoval(ctx, o.App, f, api.ReleaseDataRequest{Node: n.ID}); err != nil {
		return err
	}

	conditions := []cmdutil.Condition{nodeReachesPolicy(f, &n)}
	if o.erase {
		conditions = append(conditions, machineIsErased(o.App, f, &api.NodeDetail{Node: n}))
	}
	return followDrain(ctx, o.App, f, oldState, &n, cmdutil.WaitForAll(conditions), func(w io.Writer) {
		result := "will be removed once it is evacuated"
		if n.State == api.NodeDecommissioned {
			result = "decommissioned"
		}
		fmt.Fprintf(w, "%s %s\n", display.Clean(n.Title()), result)
		printKeptBootRecords(w, n)
		if o.erase {
			fmt.Fprintln(w, "its machine will then be erased and powered off")
		} else if earlierErasure != "" {
			fmt.Fprintln(w, earlierErasure)
		}
	})
}

// describeEarlierErasure returns a warning if an earlier removal of n has approved an erasure, which stays
// in effect although this command lacks --erase. Otherwise it returns "".
func (o *remover) describeEarlierErasure(ctx context.Context, f cmdutil.Fleet, n api.Node) (string, error) {
	if o.erase || n.Policy != api.PolicyGracefulRemove {
		return "", nil
	}
	d, err := f.Node(ctx, n.ID)
	if err != nil {
		return "", err
	}
	if !d.Erasure.IsOpen() {
		return "", nil
	}
	text := "its disks will still be erased, as approved earlier"
	if n.State != api.NodeDecommissioned {
		text += "; to cancel that and the removal, run muster machine uncordon " + n.Ref()
	}
	return text, nil
}

// describe returns the Change that describes the removal of n. It does not cover --erase.
func (o *remover) describe(ctx context.Context, f cmdutil.Fleet, n api.Node) cmdutil.Change {
	change := cmdutil.Change{
		Action:   "remove node " + n.Title(),
		Warning:  "the node will leave the fleet as soon as it has no placements",
		Releases: api.ReleaseDataRequest{Node: n.ID},
		Forced:   o.request.Force,
		InTurn:   true,
	}
	// The prompt asks for the serial number. With --yes, --serial is checked if given, but not required.
	if !o.Flags.Yes || o.Flags.Serial != "" {
		change.Hardware = cmdutil.MachineIdentity(n.ServerUUID, n.Serial, n.Hostname)
	}
	// Warn that the resources declared directly on the node, not by a module, will be removed. If the
	// declaration cannot be read, only this warning is lost, and many nodes have no declaration at all.
	if d, _ := f.Declaration(ctx, n.ID); len(d.OwnResources()) > 0 && n.State != api.NodeDecommissioned {
		change.Warning += "; first, " + explain.OwnRemoval
	}
	return change
}

func printKeptBootRecords(w io.Writer, n api.Node) {
	if n.KeepBootRecords {
		fmt.Fprintln(w, "its enrolled boot records are kept after removal")
	}
}
