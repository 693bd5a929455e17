package machinecmd

import (
	"context"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/status"
)

const sshLong = `Look up a node's address and run your ssh with it, as root unless you write
USER@MACHINE or --user. The arguments after -- are passed on: options for ssh, a command, or
both. The exit code is that of ssh.

With several machines, --selector or --output json, a command is required. It runs on 16
nodes at a time, without input, and ssh asks for no password and accepts no unknown host key.
Each line of output begins with its node's name, and a table of the failures follows. A
selector never matches a removed machine. The exit code is:

  0    the command succeeded on every node
  1    it failed on a node, or you pressed Ctrl-C
  255  ssh could not reach or log in to a node, or lost the connection

Ctrl-C closes the connections, which need not end the commands on the nodes. With --output
json, each node's result has up to 1 MiB of its standard output and of its standard error.

muster is not in the path of the connection, so neither the audit log nor the disruption
budget covers it. You need a route to the node and a key that it accepts, and ssh checks the
node's host key as usual.`

// sshOptions holds the flags of "machine ssh".
type sshOptions struct {
	selector, user string
	parallel       int
}

func machineSSH(a *cmdutil.App) *cobra.Command {
	var o sshOptions
	isBatch := func(names []string) bool {
		collectsOutput := a.Structured() && !a.Flags.DryRun
		return o.selector != "" || len(names) > 1 || collectsOutput
	}
	c := &cobra.Command{
		Use:   "ssh MACHINE... [-- ARGS...]",
		Short: "Log in to a node, or run a command on many, with your ssh",
		Long:  sshLong,
		Example: `  muster machine ssh web1
  muster machine ssh ada@web1 -- -i ~/.ssh/fleet uptime
  muster machine ssh web1 web2 -- df -h /
  muster machine ssh -l role=web --yes -o json -- systemctl is-active nginx`,
		Annotations: trait.Set(trait.Previewable),
		Args: func(c *cobra.Command, args []string) error {
			names, passed := splitAtDash(c, args)
			_, command := splitSSHArgs(passed)
			switch {
			case o.selector != "" && len(names) > 0:
				return cmdutil.Usagef("specify either machines or --selector, and write the command after --")
			case o.selector == "" && len(names) == 0:
				return cmdutil.ExactArgs("MACHINE")(c, names)
			case isBatch(names) && len(command) == 0:
				return cmdutil.Usagef("several machines, --selector and --output need a command; write it after --")
			}
			return nil
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			names, passed := splitAtDash(c, args)
			hosts, err := findSSHHosts(c.Context(), f, names, o)
			if err != nil {
				return err
			}
			if isBatch(names) {
				return runSSHBatch(c.Context(), a, hosts, passed, o)
			}
			h := hosts[0]
			if h.Address == "" {
				return cmdutil.WithHint(fmt.Errorf("cannot log in to node %s: %s", h.Name, noAddress), "muster machine explain "+h.Name)
			}
			if a.Flags.DryRun {
				return printSSHDryRun(a, hosts, passed)
			}
			return a.Exec("ssh", append([]string{"-l", h.User, h.Address}, passed...)...)
		}),
	}
	cmdutil.SelectorVar(c, &o.selector, "instead of MACHINE: select")
	c.Flags().StringVar(&o.user, "user", "root", "the user to log in as")
	cmdutil.NumberVar(c.Flags(), &o.parallel, "parallel", 16, 1, 256, "the number of nodes that run the command at a time")
	return c
}

// splitAtDash returns the arguments before and after "--".
func splitAtDash(c *cobra.Command, args []string) (before, after []string) {
	if dash := c.ArgsLenAtDash(); dash >= 0 {
		return args[:dash], args[dash:]
	}
	return args, nil
}

// splitSSHArgs separates the leading options for ssh from the remote command.
func splitSSHArgs(args []string) (options, command []string) {
	const takesValue = "BbcDEeFIiJLlmOoPpQRSWw" // see ssh(1) of OpenSSH 10
	for i := 0; i < len(args); i++ {
		if args[i] == "--" {
			return args[:i], args[i+1:]
		}
		if !strings.HasPrefix(args[i], "-") {
			return args[:i], args[i:]
		}
		if strings.IndexAny(args[i], takesValue) == len(args[i])-1 {
			i++ // the next argument is this option's value
		}
	}
	return args, nil
}

// An sshHost is a node and the login for it.
type sshHost struct {
	Name    string `json:"name"`
	NodeID  string `json:"node_id"`
	User    string `json:"user"`
	Address string `json:"address,omitempty"` // empty if the node has no usable one
}

const noAddress = "it has reported no usable address"

// findSSHHosts returns the nodes that the names or the selector stand for. A node that has left the fleet is
// an error if it is named, and is otherwise left out, because its address may be another machine's by now.
func findSSHHosts(ctx context.Context, f cmdutil.Fleet, names []string, o sshOptions) (hosts []sshHost, _ error) {
	for _, ref := range names {
		user := o.user
		if at := strings.LastIndex(ref, "@"); at > 0 {
			user, ref = ref[:at], ref[at+1:]
		}
		n, err := find.Node(ctx, f, ref)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(hosts, func(h sshHost) bool { return h.NodeID == n.ID && h.User == user }) {
			hosts = append(hosts, sshHost{Name: status.CommandArgument(n.Hostname, n.ID), NodeID: n.ID, User: user})
		}
	}
	if o.selector != "" {
		views, err := find.Nodes.Select(ctx, f, o.selector)
		if err != nil {
			return nil, err
		}
		for _, v := range views {
			hosts = append(hosts, sshHost{Name: status.Argument(&v, v.Name), NodeID: v.NodeID, User: o.user})
		}
	}

	endpoints, err := f.NodeEndpoints(ctx, "")
	if err != nil {
		return nil, err
	}
	addresses := map[string]string{}
	for _, e := range endpoints {
		addresses[e.ID] = plainAddress(e.Address)
	}
	var inFleet []sshHost
	for _, h := range hosts {
		address, found := addresses[h.NodeID]
		if found {
			h.Address = address
			inFleet = append(inFleet, h)
		} else if o.selector == "" {
			return nil, api.Problemf(api.CodeConflict, "cannot log in to node %s: it has left the fleet", h.Name)
		}
	}
	if len(inFleet) == 0 {
		return nil, api.Problemf(api.CodeNotFound, "no node matches %s", o.selector)
	}
	return inFleet, nil
}

// plainAddress returns the text if it is an IP address and nothing else, and otherwise "". The text comes
// from a node, which may be compromised, and is passed to ssh.
func plainAddress(text string) string {
	address, err := netip.ParseAddr(text)
	if err != nil {
		return ""
	}
	if address.Zone() != "" { // An IPv6 zone can contain any text.
		return ""
	}
	return address.String()
}

func printSSHDryRun(a *cmdutil.App, hosts []sshHost, passed []string) error {
	return a.PrintResult(hosts, func(w io.Writer) {
		a.PrintTable(w, []string{"NODE", "USER", "ADDRESS"}, cmdutil.Rows(hosts, func(h sshHost) []any {
			return []any{h.Name, h.User, h.Address}
		}))
		fmt.Fprintf(w, "dry run: would run ssh for %s with the arguments %q\n", api.Count(len(hosts), "node"), passed)
	})
}
