package bootcmd

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/sys/ctxtime"
)

// explainFlags holds the flags of "boot explain" and "boot replay".
type explainFlags struct {
	pcap    string
	offline bool
	follow  bool
	quirks  quirkFlags
}

func bootExplain(a *cmdutil.App) *cobra.Command {
	var o explainFlags
	c := &cobra.Command{
		Use:   "explain [NIC]",
		Short: "Explain why a machine does or does not boot",
		Long: `Explain why a machine does or does not boot, and suggest fixes. Shows its last
request and the booter that received it, the record, policy rule and firmware quirk
that applied, and the response or the reason there was none. NIC is a MAC address, an
IP address, or the machine's hostname, serial number or UUID.

--pcap explains a pcap or pcapng capture instead, packet by packet: each request,
other servers' responses, and how muster would respond with its current records and
policy. Add --offline to use no records. If the capture is truncated or corrupt, the
readable part is explained and the exit code is 1.`,
		Example: `  muster boot explain 52:54:00:77:00:01
  muster boot explain web1 --follow

  # Capture traffic on the booter host or a mirror port, then explain it
  tcpdump -eni any -w boot.pcap 'port 67 or port 68 or port 69 or port 80'
  muster boot explain --pcap boot.pcap
  muster boot explain --pcap boot.pcap --offline`,
		Args: o.validateArgs,
		RunE: func(c *cobra.Command, args []string) error {
			if o.pcap != "" {
				return explainCapture(c.Context(), a, o)
			}
			f, err := a.Connect(c.Context())
			if err != nil {
				return err
			}
			mac, err := find.NIC(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			if o.follow {
				return followBoot(c.Context(), a, f, mac)
			}
			return cmdutil.Show(a, printBootExplanation)(f.ExplainBoot(c.Context(), mac))
		},
	}
	o.addFlags(c)
	c.Flags().BoolVarP(&o.follow, "follow", "f", false, "stream updates until interrupted")
	return c
}

func bootReplay(a *cmdutil.App) *cobra.Command {
	var o explainFlags
	c := &cobra.Command{
		Use:   "replay [NIC]",
		Short: "Re-evaluate past boot requests against the current policy",
		Long: `Re-evaluate a machine's last boot requests against the current record and policy,
and show which responses would differ. --pcap uses the requests and responses in a
capture instead; the exit code is 1 if the capture is truncated or corrupt.

--quirk and --rm-quirk try out a change to the policy's firmware quirks, in the format
of "boot policy set". No packets are sent and nothing is changed.`,
		Example: `  muster boot replay 52:54:00:77:00:01
  muster boot replay 52:54:00:77:00:01 --quirk name=old-rom,mac=52:54:00,loader=ipxe.pxe
  muster boot replay --pcap boot.pcap
  muster boot replay --pcap boot.pcap --offline --output json`,
		Args: o.validateArgs,
		RunE: func(c *cobra.Command, args []string) error {
			if o.pcap != "" {
				return replayCapture(c.Context(), a, o)
			}
			changes, err := replayRequests(c.Context(), a, args[0], o.quirks)
			if err != nil {
				return err
			}
			return a.PrintResult(cmdutil.NonNil(changes), func(w io.Writer) { printReplayChanges(a, w, changes) })
		},
	}
	o.addFlags(c)
	o.quirks.addFlags(c)
	return a.Complete(c, completeQuirks, "--rm-quirk")
}

func (o *explainFlags) addFlags(c *cobra.Command) {
	c.Flags().StringVar(&o.pcap, "pcap", "", "pcap or pcapng file, or - for standard input")
	c.Flags().BoolVar(&o.offline, "offline", false, "with --pcap: do not contact the control plane; treat every machine as unknown")
}

// validateArgs requires either a NIC argument or --pcap.
func (o *explainFlags) validateArgs(c *cobra.Command, args []string) error {
	switch {
	case o.pcap != "" && o.follow:
		return cmdutil.Usagef("--follow cannot be used with --pcap")
	case o.offline && o.pcap == "":
		return cmdutil.Usagef("--offline requires --pcap")
	case o.pcap != "":
		return cmdutil.ExactArgs()(c, args)
	}
	if len(args) == 0 {
		return cmdutil.Usagef("%s: missing NIC or --pcap FILE", c.CommandPath())
	}
	return cmdutil.ExactArgs("NIC")(c, args)
}

// explainInterval is how often --follow polls.
const explainInterval = 2 * time.Second

// followBoot prints each new boot request with its response, and the diagnosis whenever
// it changes, until ctx is canceled.
func followBoot(ctx context.Context, a *cmdutil.App, f api.Fleet, mac string) error {
	// A step of the explanation is one boot request. It is printed again when the machine repeats the
	// request, or when the request's outcome becomes known.
	type progress struct {
		count      int
		hasOutcome bool
	}
	printed := map[string]progress{}
	lastVerdict := ""
	for first := true; ; first = false {
		x, err := f.ExplainBoot(ctx, mac)
		if ctx.Err() != nil {
			return nil // An interrupt is the normal way to stop following.
		}
		if err != nil {
			return err
		}
		verdict := string(x.Verdict) + " " + x.Cause
		if a.Structured() {
			if current := fmt.Sprint(verdict, x.LastRequest); current != lastVerdict {
				lastVerdict = current
				if err := a.WriteStreamItem(a.Stdout, x); err != nil {
					return err
				}
			}
		} else {
			if first {
				printBootExplanation(a, a.Stdout, x)
				lastVerdict = verdict
			}
			for _, s := range x.Steps {
				key := fmt.Sprint(s.Booter, s.First.UnixNano(), s.Via, s.Request)
				current := progress{s.Count, s.Outcome != ""}
				if printed[key] != current && !first {
					fmt.Fprintln(a.Stdout, display.Clean(fmt.Sprintf("%s  %s  %s  %s", stepCells(s)...)))
				}
				printed[key] = current
			}
			if verdict != lastVerdict {
				lastVerdict = verdict
				fmt.Fprintln(a.Stdout)
				printBootExplanation(a, a.Stdout, x)
			}
		}
		if ctxtime.Sleep(ctx, explainInterval) != nil {
			return nil
		}
	}
}

// replayRequests evaluates the requests that booters have recorded for a NIC against the current
// boot policy, as modified by the flags --quirk and --rm-quirk. ref is any name of the NIC that
// find.NIC accepts.
func replayRequests(ctx context.Context, a *cmdutil.App, ref string, quirks quirkFlags) ([]explain.Change, error) {
	f, err := a.Connect(ctx)
	if err != nil {
		return nil, err
	}
	mac, err := find.NIC(ctx, f, ref)
	if err != nil {
		return nil, err
	}
	x, err := f.ExplainBoot(ctx, mac)
	if err != nil {
		return nil, err
	}
	config, err := loadBootConfig(ctx, a, f, quirks)
	if err != nil {
		return nil, err
	}
	site := config.siteFor(x.Record)
	return explain.Replay(mac, x.Steps, func(s *api.ExplainedStep) explain.Site { return config.forBooter(site, s.Booter) }), nil
}
