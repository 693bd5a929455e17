package bootcmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func booterCmd(a *cmdutil.App) *cobra.Command {
	return a.Complete(cmdutil.Group("booter", "Manage booters, which serve DHCP, boot files and the boot bus", "",
		booterLs(a), booterToken(a), booterSet(a), booterRm(a)), completeBooters, "BOOTER")
}

// printBooterFindings prints any problem with a booter's clock, and the other DHCP servers and
// the boot loops that the booter has detected.
func printBooterFindings(a *cmdutil.App, w io.Writer, b api.BooterStatus) {
	if problem := b.ClockProblem(); problem != "" {
		a.Warn(w, "%s: %s", b.Booter, problem)
	}
	for _, s := range b.OtherServers {
		switch {
		case s.Differs == 0:
			fmt.Fprintf(w, "%s: %s appears to be another booter: its DHCP replies matched the boot records %s\n",
				display.Clean(b.Booter), display.Clean(s.Address), api.Times(s.Same))
		case b.Proxy:
			fmt.Fprintf(w, "%s: %s has assigned addresses on this segment %s\n",
				display.Clean(b.Booter), display.Clean(s.Address), api.Times(s.Differs))
		default:
			lastReply := "offered " + display.Clean(s.Offered) + " to " + display.Clean(s.MAC)
			if s.Offered == "" {
				lastReply = "refused " + display.Clean(s.MAC) + " its address"
			}
			a.Warn(w, "%s: a second DHCP server, %s, answered %s on this segment, most recently %s (it %s); "+
				"disable that server, or run the booter with --proxy",
				b.Booter, s.Address, api.Times(s.Differs), a.RelativeTime(&s.LastSeen), lastReply)
		}
	}
	for _, l := range b.Loops {
		a.Warn(w, "%s: boot loop: %s was served its %s %s without progress; serving is paused until %s",
			b.Booter, l.MAC, l.Stage, api.Times(l.Count), l.Until.UTC().Format("15:04:05 UTC"))
	}
}

func booterLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List booters",
		Example: `  muster boot booter ls`,
		RunE: cmdutil.List[api.BooterStatus]{
			Fetch:   cmdutil.Fleet.Booters,
			Columns: []string{"BOOTER", "REVISION", "STAGED IMAGES", "CONNECTED", "SEEN", "NETWORKS"},
			Wide:    []string{"ADDRESS", "PROXY", "VERSION"},
			Row: func(b api.BooterStatus) []any {
				return []any{b.Booter, b.Seq, len(b.Staged), b.SessionCount, formatBooterSeen(a, b), strings.Join(b.Networks, ","),
					strings.Join(b.Addresses(), ","), cmdutil.YesNo(b.Proxy), b.Version}
			},
			Notes: func(w io.Writer, b api.BooterStatus) {
				for _, e := range b.Errors {
					a.Warn(w, "%s: %s", b.Booter, e)
				}
				printBooterFindings(a, w, b)
			},
			Empty: "no booters found",
		}.Run(a),
	}
}

func formatBooterSeen(a *cmdutil.App, b api.BooterStatus) string {
	if b.Stopped {
		return "stopped " + a.RelativeTime(b.LastSeen)
	}
	if b.Offline {
		return a.RelativeTime(b.LastSeen) + " (offline)"
	}
	return a.RelativeTime(b.LastSeen)
}

func booterToken(a *cmdutil.App) *cobra.Command {
	var networks []string
	c := &cobra.Command{
		Use:   "token",
		Short: "Issue a token with which another server joins as a booter",
		Long: `Issue a token for "muster init INTERFACE --join" on another server. It contains the
control plane's address, the fingerprint of its CA, and a key that is exchanged for the
booter's own keys. It works once and expires after an hour. Until it is used,
"muster auth key ls" lists it with the scope join. Requires an admin login.

The booter serves only the networks that --network names, so include those that reach it
through a relay. If the boot policy has only one network, that is the default. To add a new
network to the policy, give the settings of "boot policy set --network" instead of a name.
Only prefix= is required. The range defaults to .100 to .199 of a /24.`,
		Example: `  muster boot booter token --network rack2 --network rack3
  muster boot booter token --network prefix=10.78.0.0/24,gateway=10.78.0.254,resolver=10.77.0.254
  muster boot booter token | ssh root@rack2 muster init eno3 --join - --yes`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			var t api.BooterToken
			err := withNetworks(c.Context(), a, f, networks, func(names []string) (err error) {
				t, err = f.IssueBooterToken(c.Context(), api.BooterNetworks{Networks: names})
				return err
			})
			if err != nil {
				return err
			}
			about := fmt.Sprintf("booter token %s, single use, expires %s; on the booter, run: muster init INTERFACE --join -",
				t.KeyID, a.RelativeTime(&t.ExpiresAt))
			return a.PrintSecret(t, t.Token, about, fmt.Sprintf("booter token %s was issued, but could not be written", t.KeyID),
				"the token is lost; revoke it: muster auth key revoke "+t.KeyID)
		}),
	}
	c.Flags().StringArrayVar(&networks, "network", nil, networkFlagUsage)
	return c
}

const networkFlagUsage = "`NAME` of a network that the booter serves, or prefix=…,gateway=…,resolver=… of a new one (repeatable)"

func booterSet(a *cmdutil.App) *cobra.Command {
	var add, remove []string
	c := &cobra.Command{
		Use:   "set BOOTER",
		Short: "Change the networks that a booter serves",
		Long: `Give a booter further networks, or take some away. A running booter follows at once.
Requires an admin login.`,
		Example: `  muster boot booter set rack1 --network rack3
  muster boot booter set rack1 --rm-network rack3`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(add)+len(remove) == 0 {
				return cmdutil.Usagef("nothing to change; give --network or --rm-network")
			}
			all, err := f.Booters(c.Context())
			if err != nil {
				return err
			}
			i := slices.IndexFunc(all, func(b api.BooterStatus) bool { return b.Booter == args[0] })
			if i < 0 {
				return api.Problemf(api.CodeNotFound, "there is no booter %s; \"muster boot booter ls\" lists them", args[0])
			}
			request := api.BooterNetworks{Networks: all[i].Networks}
			for _, name := range remove {
				if !slices.Contains(all[i].Networks, name) {
					return api.Problemf(api.CodeNotFound, "booter %s has no network %s; \"muster boot booter ls\" shows its networks", args[0], name)
				}
			}
			kept := slices.DeleteFunc(request.Networks, func(name string) bool { return slices.Contains(remove, name) })
			err = withNetworks(c.Context(), a, f, add, func(names []string) error {
				request.Networks = slices.Compact(slices.Sorted(slices.Values(append(kept, names...))))
				return f.SetBooterNetworks(c.Context(), args[0], request)
			})
			if err != nil {
				return err
			}
			return a.PrintResultf(request, "booter %s serves %s", args[0], api.JoinList(request.Networks))
		}),
	}
	c.Flags().StringArrayVar(&add, "network", nil, networkFlagUsage)
	c.Flags().StringArrayVar(&remove, "rm-network", nil, "`NAME` of a network that it no longer serves (repeatable)")
	return c
}

func booterRm(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rm BOOTER",
		Short: "Remove a booter that is permanently gone",
		Long: `Remove a booter whose host has failed or been replaced. This revokes its keys, frees its
name, and deletes the unapproved machines and NICs that it reported. Expunges no longer wait
for its confirmation. Approvals of its machines are canceled unless setup has started.

A booter that reported in the last 45 seconds cannot be removed unless it shut down
cleanly: stop it first, or wait. If it is compromised, revoke one of its keys with
"muster auth key revoke", which removes it at once.

Exits with code 4 if the booter does not exist, or 6 if it is still reporting.`,
		Example: `  muster boot booter ls
  muster boot booter rm rack1`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveBooter(ctx, args[0]) }
			return a.Remove(c, "remove booter "+args[0], remove,
				map[string]string{"booter": args[0], "removed": "true"}, "booter %s removed", args[0])
		}),
	}
}

func completeBooters(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := f.Booters(ctx)
	return cmdutil.Candidates(all, func(b api.BooterStatus) (string, string) { return b.Booter, b.Address }), err
}
