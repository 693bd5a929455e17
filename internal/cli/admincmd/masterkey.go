package admincmd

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
)

func masterKeyCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("master-key", "Choose the nodes that run the control plane, and rotate its key",
		`The master key decrypts every secret in the database, so each replica of musterd needs it.
The shipped module musterd runs only on the nodes that an admin has allowed to receive it.`,
		masterKeyShow(a), masterKeyAllow(a), masterKeyDeny(a), masterKeyRotate(a))
}

func masterKeyShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show",
		Short: "List the nodes that have the master key",
		Long: `List the nodes that have the master key, or may fetch it. The key is never shown.

  allowed    an admin chose the node
  installed  a musterd that was installed by hand has run there
  leaving    an admin denied the node, and its replica has not gone yet
  revoking   the node has left, and its database login is being revoked
  released   the node has left; it is listed until the key is rotated`,
		Example:     `  muster admin master-key show`,
		Annotations: trait.Set(trait.Watchable),
		RunE:        cmdutil.CallAndShow(a, cmdutil.Fleet.MasterKey, printMasterKey),
	}
}

func masterKeyAllow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "allow MACHINE",
		Short: "Let a node receive the master key and run a musterd replica",
		Long: `Let a node fetch the master key and a database login. Whoever is root there then controls
the whole fleet. Only an admin can do this; no API key, label or module can.`,
		Example:     `  muster admin master-key allow cp1`,
		Annotations: trait.Set(trait.Destructive),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			change := cmdutil.Change{Action: "give the master key to node " + n.Title(), CheckFirst: true,
				Warning: "Whoever is root on it can then read every secret and control the fleet."}
			allow := func(ctx context.Context) (api.MasterKeyStatus, error) { return f.SetKeyHolder(ctx, n.ID, true) }
			return cmdutil.Show(a, printMasterKey)(cmdutil.Perform(a, c, &change, allow))
		}),
	}
}

func masterKeyDeny(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "deny MACHINE",
		Short: "Move a node's musterd replica away, and revoke its database login",
		Long: `Stop using a node for the control plane. Its replica runs until another allowed node has
replaced it. Its login is then revoked, and "muster status" asks for a rotation, because
the node still has the key. To end its access at once, expunge or disable the node.`,
		Example: `  muster admin master-key deny cp1`,
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			return cmdutil.Show(a, printMasterKey)(f.SetKeyHolder(c.Context(), n.ID, false))
		}),
	}
}

func masterKeyRotate(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rotate",
		Short: "Replace the master key on every musterd replica",
		Long: `Create a new master key, give it to every running replica, and encrypt the database with
it. The API stays up. If it is interrupted, run it again.

The new key exists only on the replicas, so take a backup afterwards. A stopped replica of
the module fetches it when it starts. One that was installed by hand needs a copy of the
file master.key.`,
		Example:     `  muster admin master-key rotate`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			change := cmdutil.Change{
				Action:  "rotate the master key",
				Warning: "Your copies of master.key become useless; take a backup afterwards.",
			}
			return cmdutil.Show(a, printMasterKey)(cmdutil.Perform(a, c, &change, f.RotateMasterKey))
		}),
	}
}

func printMasterKey(a *cmdutil.App, w io.Writer, s api.MasterKeyStatus) {
	fmt.Fprintf(w, "The master key has the fingerprint %.8s.\n", s.Fingerprint)
	if len(s.Holders) > 0 || a.PrintsBareList() {
		fmt.Fprintln(w)
		cmdutil.List[api.KeyHolder]{
			Columns: []string{"NODE", "STATE", "LOGIN", "CHANGED", "BY"},
			Wide:    []string{"ID"},
			Row: func(h api.KeyHolder) []any {
				return []any{h.Title(), h.State, h.Login, h.ChangedAt, cmdutil.Plain(h.ChangedBy), h.NodeID}
			},
		}.PrintTable(a, w, s.Holders)
	}
	if s.Unfinished {
		fmt.Fprintln(w, "\nA rotation is unfinished. Run: muster admin master-key rotate")
	} else if exposed := s.Exposed(); len(exposed) > 0 {
		fmt.Fprintf(w, "\nIt is known to %s, which the control plane no longer trusts. Run: muster admin master-key rotate\n",
			strings.Join(exposed, ", "))
	}
}
