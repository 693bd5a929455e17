package machinecmd

import (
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
	c := &cobra.Command{
		Use:   "forget MACHINE...",
		Short: "Delete a machine that is disabled, unapproved, in conflict or only imported",
		Long: `Delete muster's entry for a machine that is not in service. No data is erased, and its
audit entries are kept. Forgetting an unknown UUID succeeds.

A registered machine loses its keys, and cannot boot from the network until you run
"muster boot enable MAC". If it is disabled and still has a node, that node and its disks
are permanently decommissioned, which needs the machine's serial number, also with --yes.
Expunge a stolen machine first; afterwards nothing keeps it out.

--conflict only dismisses an identity conflict, or a change of identity that a registered
machine has reported. It is recorded again if it recurs. --import only deletes the row from
"muster machine import", and releases its hostname. Neither touches a registration or node.`,
		Example: `  muster machine forget 8CX2P53
  muster machine forget --conflict 52:54:00:77:00:66
  muster machine forget --import web1`,
		Annotations: trait.Set(trait.Destructive | trait.SerialConditional | trait.Disruptive | trait.Removal),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			switch {
			case onlyConflict:
				return forgetConflict(a, c, f, args[0])
			case onlyImport:
				return forgetImport(a, c, f, args[0])
			}
			return forgetMachine(a, c, f, args[0])
		}),
	}
	c.Flags().BoolVar(&onlyConflict, "conflict", false, "only dismiss the machine's identity conflict")
	c.Flags().BoolVar(&onlyImport, "import", false, "only delete the machine's imported row")
	cmdutil.FlagExcludes(c, "conflict", "import")
	return c
}

// forgetMachine deletes the registration that ref names. It never falls back to an import or a conflict:
// a command that was meant for one would delete the registration, once the machine has registered.
func forgetMachine(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, ref string) error {
	ctx := c.Context()
	r, err := find.Registration(ctx, f, ref)
	uuid, notUUID := api.ParseUUID(ref)
	switch unknown := api.IsCode(err, api.CodeNotFound); {
	case unknown && notUUID == nil:
		r.ServerUUID = uuid
	case unknown:
		return cmdutil.WithHint(err, "for an imported row use --import, and for an identity conflict --conflict; muster machine ls lists both")
	case err != nil:
		return err
	case notUUID != nil:
		if m, err := findConflictingMachine(ctx, f, ref); err != nil && !api.IsCode(err, api.CodeNotFound) {
			return err
		} else if isConflicting(m) {
			return cmdutil.Usagef("%q matches machine %s and one that is in conflict: use that UUID, or --conflict", ref, r.ServerUUID)
		}
	}
	return forgetRegistration(a, c, f, r)
}

func forgetConflict(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, ref string) error {
	m, err := findConflictingMachine(c.Context(), f, ref)
	if err != nil {
		return err
	}
	return resolveConflict(a, c, f, m, lifecycle.Forget, "forget the identity conflict of machine ")
}

func forgetImport(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, ref string) error {
	x, err := findExpected(c.Context(), f, ref)
	if err != nil {
		return err
	}
	name := inventory.ExpectedName(x.ExpectedRow)
	remove := func(ctx context.Context) error { return f.RemoveExpected(ctx, x.ID) }
	return a.Remove(c, "remove expected machine "+name, remove, x, "expected machine %s removed", name)
}

func forgetRegistration(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
	uuid := r.ServerUUID
	n, err := findLiveNode(c.Context(), f, uuid)
	if err != nil {
		return err
	}
	change := cmdutil.Change{Action: "forget machine " + cmdutil.MachineRef(r)}
	if n != nil || a.Flags.Serial != "" {
		change.Hardware = cmdutil.MachineIdentity(uuid, r.Serial, r.Hostname)
	}
	if n != nil {
		change.Warning = "node " + n.Title() + " and its disks will be permanently decommissioned"
		if n.Policy != api.PolicyExpunged {
			change.WhatIf = &api.WhatIf{Event: lifecycle.Delete, Nodes: []string{n.ID}}
		}
	}
	if err := a.Send(c, change, func(ctx context.Context) error { return f.DeleteRegistration(ctx, uuid) }); err != nil {
		return err
	}
	return a.PrintResult(map[string]string{"server_uuid": uuid, "deleted": "true"}, func(w io.Writer) {
		fmt.Fprintf(w, "registration %s deleted\n", uuid)
		if change.WhatIf != nil {
			fmt.Fprintf(w, "node %s and its disks are permanently decommissioned; no data was erased\n", api.ShortID(n.ID))
			fmt.Fprintln(a.Stderr, "the machine can register again as a new node; a stolen machine must be expunged before it is forgotten")
		}
	})
}

// findLiveNode returns the node that would be decommissioned with a machine's
// registration, or nil.
func findLiveNode(ctx context.Context, f api.Fleet, uuid string) (*api.Node, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: uuid, Live: true})
	for _, n := range ns {
		if n.State != api.NodeDecommissioned && api.SameUUID(n.ServerUUID, uuid) {
			return &n, err
		}
	}
	return nil, err
}
