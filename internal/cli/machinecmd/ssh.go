package machinecmd

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
)

func machineSSH(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "ssh MACHINE [-- ARGS...]",
		Short: "Log in to a node with your ssh",
		Long: `Look up a node's address and run your ssh with it, as root unless you write
USER@MACHINE. The arguments after -- are passed on: options for ssh, a command, or both.
The exit code is that of ssh.

muster is not in the path of the connection. You need a route to the node and a key that it
accepts, and ssh checks the node's host key as usual.`,
		Example: `  muster machine ssh web1
  muster machine ssh ada@web1 -- -i ~/.ssh/fleet uptime`,
		Args: func(c *cobra.Command, args []string) error {
			if dash := c.ArgsLenAtDash(); dash >= 0 {
				args = args[:dash]
			}
			return cmdutil.ExactArgs("MACHINE")(c, args)
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			user, ref := "root", args[0]
			if at := strings.LastIndex(ref, "@"); at > 0 {
				user, ref = ref[:at], ref[at+1:]
			}
			n, err := find.Node(c.Context(), f, ref)
			if err != nil {
				return err
			}
			all, err := f.NodeEndpoints(c.Context(), "")
			if err != nil {
				return err
			}
			i := slices.IndexFunc(all, func(e api.NodeEndpoint) bool { return e.ID == n.ID })
			if i < 0 {
				return api.Problemf(api.CodeConflict, "cannot log in to node %s: it has left the fleet", n.Name())
			}

			// The address comes from the node, which may be compromised, so pass only a plain IP address to ssh.
			unusable := cmdutil.WithHint(fmt.Errorf("cannot log in to node %s: it has reported no usable address", n.Name()),
				"muster machine explain "+n.Ref())
			address, err := netip.ParseAddr(all[i].Address)
			if err != nil {
				return unusable
			}
			if address.Zone() != "" { // An IPv6 zone can contain any text.
				return unusable
			}
			return a.Exec("ssh", append([]string{"-l", user, address.String()}, args[1:]...)...)
		}),
	}
}
