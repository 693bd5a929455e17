package cli

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) booterCmd() *cobra.Command {
	return a.complete(groupCmd("booter", "Manage booters, which serve DHCP, boot files and the boot bus", "", a.booterLs(), a.booterRm()), completeBooters, "BOOTER")
}

// printBooterFindings prints the other DHCP servers and the boot loops that a booter
// has detected.
func (a *app) printBooterFindings(w io.Writer, b api.BooterStatus) {
	if problem := b.ClockProblem(); problem != "" {
		a.warn(w, "%s: %s", sanitize(b.Booter), problem)
	}
	for _, s := range b.OtherServers {
		switch {
		case s.Differs == 0:
			fmt.Fprintf(w, "%s: %s appears to be another booter: its DHCP replies matched the boot records %s\n", sanitize(b.Booter), sanitize(s.Address), api.Times(s.Same))
		case b.Proxy:
			fmt.Fprintf(w, "%s: %s has assigned addresses on this segment %s\n", sanitize(b.Booter), sanitize(s.Address), api.Times(s.Differs))
		default:
			did := "offered " + sanitize(s.Offered) + " to " + sanitize(s.MAC)
			if s.Offered == "" {
				did = "refused " + sanitize(s.MAC) + " its address"
			}
			a.warn(w, "%s: a second DHCP server, %s, answered %s on this segment, most recently %s (it %s); disable that server, or run the booter with --proxy",
				sanitize(b.Booter), sanitize(s.Address), api.Times(s.Differs), a.relativeTime(&s.LastSeen), did)
		}
	}
	for _, l := range b.Loops {
		a.warn(w, "%s: boot loop: %s was served its %s %s without progress; serving is paused until %s",
			sanitize(b.Booter), sanitize(l.MAC), sanitize(l.Stage), api.Times(l.Count), l.Until.UTC().Format("15:04:05 UTC"))
	}
}

func (a *app) booterLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List booters",
		Example: `  muster booter ls`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			bs, err := f.Booters(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(nonNil(bs), func(w io.Writer) {
				if len(bs) == 0 {
					fmt.Fprintln(a.stderr, "no booters found")
					return
				}
				rows := make([][]string, len(bs))
				for i, b := range bs {
					rows[i] = []string{orDash(b.Booter), fmt.Sprint(b.Seq), fmt.Sprint(len(b.Staged)), fmt.Sprint(b.SessionCount), a.formatBooterSeen(b), orDash(strings.Join(b.Addresses(), ",")), yesNo(b.Proxy), orDash(b.Version)}
				}
				a.printWideTable(w, []string{"BOOTER", "REVISION", "STAGED IMAGES", "CONNECTED", "SEEN", "ADDRESS", "PROXY", "VERSION"}, 3, rows)
				for _, b := range bs {
					for _, e := range b.Errors {
						a.warn(w, "%s: %s", sanitize(b.Booter), sanitize(e))
					}
					a.printBooterFindings(w, b)
				}
			})
		}),
	}
}

func (a *app) formatBooterSeen(b api.BooterStatus) string {
	if b.Stopped {
		return "stopped " + a.relativeTime(b.LastSeen)
	}
	if b.Offline {
		return a.relativeTime(b.LastSeen) + " (offline)"
	}
	return a.relativeTime(b.LastSeen)
}

func (a *app) booterRm() *cobra.Command {
	return &cobra.Command{
		Use:   "rm BOOTER",
		Short: "Remove a booter that is permanently gone",
		Long: `Remove a booter whose host has failed or been replaced. Expunges no longer wait for
its confirmation. Machines that were connected to it are marked disconnected, and their
approvals are canceled unless setup has started.

A booter that reported in the last 45 seconds cannot be removed unless it shut down
cleanly: stop it first, or wait. A removed booter reappears if it reports again. Its
keys are not revoked; use "muster key revoke" if it was lost or stolen.

Exits with code 4 if the booter does not exist, or 6 if it is still reporting.`,
		Example: `  muster booter ls
  muster booter rm rack1`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveBooter(ctx, args[0]) }
			if err := a.confirmAndRemove(c, "remove booter "+args[0], remove); err != nil {
				return err
			}
			return a.printResult(map[string]string{"booter": args[0], "removed": "true"}, func(w io.Writer) {
				fmt.Fprintf(w, "booter %s removed\n", sanitize(args[0]))
			})
		}),
	}
}

func completeBooters(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := f.Booters(ctx)
	return candidates(all, func(b api.BooterStatus) (string, string) { return b.Booter, b.Address }), err
}
