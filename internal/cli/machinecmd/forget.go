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
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

func machineForget(a *cmdutil.App) *cobra.Command {
	var onlyConflict, onlyImport bool
	// Only the flags decide whether the registration, the identity conflict or the row from "muster machine
	// import" is deleted. If the machine's state decided, a command that was meant for one of the latter two
	// would delete the registration of a machine that has just registered.
	record, forget := find.RegistrationsOrDeleted, forgetRegistration
	c := &cobra.Command{
		Use:   "forget MACHINE...",
		Short: "Delete a disabled or unapproved machine; with flags, a conflict or an imported row",
		Long: `Delete muster's entry for a machine that is not in service. No data is erased, and its
audit entries are kept. Forgetting an unknown UUID succeeds.

A registered machine loses its keys, and cannot boot from the network until you run
"muster boot enable MAC". If it is disabled and still has a node, that node and its disks
are permanently decommissioned, which needs the machine's serial number, also with --yes.
Expunge a stolen machine first; afterwards nothing keeps it out.

--conflict only dismisses an identity conflict, or a change of identity that a registered
machine has reported. It is recorded again if it recurs. --imported only deletes the row from
"muster machine import", and releases its hostname. Neither touches a registration or node.`,
		Example: `  muster machine forget 8CX2P53
  muster machine forget --conflict 52:54:00:77:00:66
  muster machine forget --imported web1`,
		Annotations: trait.Set(trait.Destructive | trait.SerialConditional | trait.Permanent | trait.Disruptive | trait.Removal),
		PreRun: func(*cobra.Command, []string) {
			if onlyConflict {
				record, forget = find.Conflicts, forgetConflict
			} else if onlyImport {
				record, forget = find.Imports, forgetImport
			}
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			id, err := record.ID(c.Context(), f, args[0])
			if api.IsCode(err, api.CodeNotFound) && !onlyConflict && !onlyImport {
				return cmdutil.WithHint(err, "for an imported row use --imported, and for an identity conflict --conflict; muster machine ls lists both")
			}
			if err != nil {
				return err
			}
			return forget(a, c, f, id)
		}),
	}
	c.Flags().BoolVar(&onlyConflict, "conflict", false, "only dismiss the machine's identity conflict")
	c.Flags().BoolVar(&onlyImport, "imported", false, "only delete the machine's imported row")
	cmdutil.FlagExcludes(c, "conflict", "imported")
	return a.WithTargets(c, "MACHINE", record.Finder())
}

func forgetConflict(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, id string) error {
	v, err := f.MachineView(c.Context(), id)
	if err != nil {
		return err
	}
	change := cmdutil.Change{Action: "forget the identity conflict of machine " + cmp.Or(v.Serial, id)}
	m, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Machine, error) {
		return f.TransitionMachine(ctx, id, lifecycle.Forget)
	})
	if err != nil {
		return err
	}
	return printResolution(a, m)
}

func forgetImport(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, id string) error {
	m, err := f.MachineView(c.Context(), id)
	if err != nil {
		return err
	}
	x := cmdutil.OrZero(m.Expected)
	name := inventory.ExpectedName(x.ExpectedRow)
	remove := func(ctx context.Context) error { return f.RemoveExpected(ctx, id) }
	return a.Remove(c, "remove expected machine "+name, remove, x, "expected machine %s removed", name)
}

// forgetRegistration deletes a machine's registration. If the machine still has a node, that node is
// decommissioned too, and the user must confirm the machine's serial number.
func forgetRegistration(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, uuid string) error {
	r, err := f.Registration(c.Context(), uuid)
	if api.IsCode(err, api.CodeNotFound) {
		r.ServerUUID = uuid // Forgetting an unknown UUID succeeds.
	} else if err != nil {
		return err
	}
	n, err := findLiveNode(c.Context(), f, uuid)
	if err != nil {
		return err
	}
	change := cmdutil.Change{Action: "forget machine " + cmdutil.MachineRef(r)}
	if n != nil || a.Flags.Serial != "" {
		change.Hardware = cmdutil.MachineIdentity(uuid, r.Serial, r.Hostname)
	}
	// Send a confirmation only if the user is warned about a node. If the machine gains a node in the
	// meantime, the control plane then refuses the request.
	var confirm string
	if n != nil {
		confirm = change.Hardware.DryRunAnswer() // The serial number or UUID, which a.Send makes the user type.
		change.Warning = "node " + n.Title() + " and its disks will be permanently decommissioned"
	}
	if err := a.Send(c, change, func(ctx context.Context) error { return f.DeleteRegistration(ctx, uuid, confirm) }); err != nil {
		return err
	}
	return a.PrintResult(map[string]string{"server_uuid": uuid, "deleted": "true"}, func(w io.Writer) {
		fmt.Fprintf(w, "registration %s deleted\n", uuid)
		if n != nil && n.Policy != api.PolicyExpunged {
			fmt.Fprintf(w, "node %s and its disks are permanently decommissioned; no data was erased\n", api.ShortID(n.ID))
			fmt.Fprintln(a.Stderr, "the machine can register again as a new node; a stolen machine must be expunged before it is forgotten")
		}
		if r.State == api.AwaitingSetup || r.State == api.Pending {
			fmt.Fprintln(a.Stderr, "a machine that is still running registers again; to keep it off the list, power it off before you forget it")
		}
	})
}

// findLiveNode returns the node of the machine with the given UUID, or nil if the machine has no node
// or only decommissioned ones.
func findLiveNode(ctx context.Context, f api.Fleet, uuid string) (*api.Node, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: uuid, Live: true})
	if err != nil {
		return nil, err
	}
	for _, n := range ns {
		if n.State != api.NodeDecommissioned && api.SameUUID(n.ServerUUID, uuid) {
			return &n, nil
		}
	}
	return nil, nil
}
