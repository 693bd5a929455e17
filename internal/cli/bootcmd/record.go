// Package bootcmd implements the commands for network boot: boot, policy and booter.
package bootcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

// Boot returns the command "muster boot".
func Boot(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("boot", "Manage boot records, which control what each NIC boots",
		`A boot record controls what one admin NIC boots over the network. It is identified
by its MAC address and has one of these states:

  discovered      is not served
  enrolling       boots the enrollment image
  enrolled        boots its assigned image
  decommissioned  is not served, except in rescue mode or to be erased

Records cannot be deleted, because that would release their address. Disable a
record instead; you can enable it later.

Commands that change a record accept --selector instead of NIC. It matches a
record's state, mode, network or image, or the host, vendor, model, serial or labels
of its machine.`)
	a.CompleteWith(c, cmdutil.Files(), "--pcap")
	return cmdutil.AddSections(c,
		cmdutil.NewSection("Everyday", bootLs(a), bootShow(a), bootExplain(a),
			a.WithTargets(bootSet(a), "NIC", bootRecordFinder, "address", "hostname", "uuid")),
		cmdutil.NewSection("Site", policyCmd(a), booterCmd(a), bootNetworks(a)),
		cmdutil.Rare(bootReplay(a), bootLimits(a),
			a.WithTargets(bootEnable(a), "NIC", bootRecordFinder), a.WithTargets(bootDisable(a), "NIC", bootRecordFinder)))
}

func bootLs(a *cmdutil.App) *cobra.Command {
	var state api.BootState
	var selector string
	c := &cobra.Command{
		Use:   "ls [MACHINE]",
		Short: "List boot records",
		Example: `  muster boot ls
  muster boot ls --state discovered
  muster boot ls -l rack=r1`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) (err error) {
			filter := api.BootFilter{State: state, Selector: selector}
			if len(args) > 0 {
				if filter.Machine, err = find.Registrations.ID(c.Context(), f, args[0]); err != nil {
					return err
				}
			}
			rs, err := api.All(c.Context(), f.BootRecords, filter)
			if err != nil {
				return err
			}
			return cmdutil.List[api.BootRecord]{
				Columns: []string{"MAC", "STATE", "MODE", "ADDRESS", "SERIAL", "IMAGE", "SEEN", "NOTE"},
				Wide:    []string{"UUID", "NETWORK", "KERNEL ARGS"},
				Row: func(r api.BootRecord) []any {
					return []any{r.MAC, display.State(r.State), BootMode(a, r), display.BootAddress(r, r.Address),
						r.ServiceTag, cmdutil.OrZero(r.AssignedImage).Name, r.LastSeen, cmdutil.Plain(r.Note),
						cmp.Or(r.ServerUUID, r.SeenUUID), r.Network, strings.Join(r.KernelArgs, " ")}
				},
				Empty: "no boot records found",
			}.Print(a, rs)
		}),
	}
	cmdutil.ChoiceVar(c, &state, "state", "", "filter by state", api.BootStates...)
	cmdutil.SelectorVar(c, &selector, "filter")
	return c
}

// BootMode returns the label for a boot record's mode. In rescue mode the label includes the time
// until that mode expires. Otherwise it is "erase" if the machine boots to be erased.
func BootMode(a *cmdutil.App, r api.BootRecord) display.Label {
	l := display.State(r.Mode)
	if r.Mode != api.RescueMode && r.Erase {
		return display.Label{Text: "erase", Severity: display.Warning}
	}
	if r.Mode == api.RescueMode && r.RescueUntil != nil {
		l.Text += ", " + display.Remaining(r.RescueUntil.Sub(a.Now())) + " left"
	}
	return l
}

func bootShow(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show NIC",
		Short: "Show a boot record (an unknown MAC address is shown as discovered)",
		Example: `  muster boot show 52:54:00:77:00:01
  muster boot show 10.77.0.101
  muster boot show web1`,
		RunE: cmdutil.WithResolved(a, find.NIC, func(c *cobra.Command, f cmdutil.Fleet, mac string) error {
			return cmdutil.Show(a, printBootRecord)(f.BootRecord(c.Context(), mac))
		}),
	}
}

func printBootRecord(a *cmdutil.App, w io.Writer, r api.BootRecord) {
	net := cmdutil.OrZero(r.Networking)
	a.PrintFields(w,
		"mac", r.MAC,
		"state", display.State(r.State),
		"mode", BootMode(a, r),
		"network", r.Network,
		"address", display.BootAddress(r, cmp.Or(net.Address, r.Address)),
		"gateway", net.Gateway,
		"resolvers", strings.Join(net.Resolvers, ", "),
		"hostname", net.Hostname,
		"machine", cmp.Or(r.ServerUUID, r.SeenUUID),
		"assigned uuid", r.AssignedUUID,
		"serial", r.ServiceTag,
		"image", cmdutil.OrZero(r.AssignedImage).Name,
		"kernel arguments", strings.Join(r.KernelArgs, " "),
		"source", r.Provenance,
		"seen", r.LastSeen,
		"note", r.Note,
	)
	if r.Synthesized {
		fmt.Fprintln(w, "this NIC has never sent a boot request, so it has no stored record")
	}
}

// bootFlags holds the flags of "boot set". Only flags that were given change the
// record.
type bootFlags struct {
	mode      api.BootMode
	image     string
	rescueFor cmdutil.DurationFlag
	args      []string
	address   string
	gateway   string
	resolvers []string
	uuid      string
	hostname  string
}

func bootSet(a *cmdutil.App) *cobra.Command {
	var o bootFlags
	c := &cobra.Command{
		Use:   "set NIC",
		Short: "Change a boot record's mode, image, kernel arguments or networking",
		Long: `Change a boot record's mode, image, kernel arguments or networking. Settings that
you omit are not changed. If the NIC is unknown, a record is created. Rescue mode
expires after 4 hours by default and after 24 hours at most.

If a machine boots from several NICs, the mode, image and kernel arguments change for all.`,
		Example: `  muster boot set 52:54:00:77:00:01 --mode rescue --for 2h
  muster boot set 52:54:00:77:00:01 --image debian-13-3
  muster boot set 52:54:00:77:00:01 --kernel-arg console=ttyS0 --kernel-arg quiet
  muster boot set 52:54:00:77:00:01 --address 10.77.0.140/24 --gateway 10.77.0.1`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			forOneNIC := slices.ContainsFunc([]string{"address", "gateway", "resolver", "hostname", "uuid"}, c.Flags().Changed)
			// The mode, image and kernel arguments change for all NICs of a machine. For those, a machine's
			// name may resolve to any of its NICs. The other settings need an argument that identifies one NIC.
			mac, err := find.ResolveNIC(c.Context(), f, args[0], !forOneNIC)
			if err != nil {
				return err
			}
			var r api.BootRecord
			if err := api.RetryIfStale(func() error {
				was, err := f.BootRecord(c.Context(), mac)
				if err != nil {
					return err
				}
				change, err := o.buildChange(c, was)
				if err != nil {
					return err
				}
				r, err = f.SetBootRecord(c.Context(), mac, change)
				return err
			}); err != nil {
				return err
			}
			if o.image != "" && r.State == api.Enrolled && !a.Structured() {
				fmt.Fprintf(a.Stderr, "the image takes effect at the next boot; "+
					"to drain, upgrade and verify a node, use: muster machine reboot MACHINE --image %s\n", display.Clean(o.image))
			}
			return a.PrintResult(r, func(w io.Writer) { printBootRecord(a, w, r) })
		}),
	}
	f := c.Flags()
	cmdutil.ChoiceVar(c, &o.mode, "mode", "", "boot mode", api.BootModes...)
	cmdutil.DurationVar(f, &o.rescueFor, "for", time.Minute, api.MaxRescueDuration, "duration of rescue mode, with --mode rescue (default: 4h, at most 24h)")
	f.StringVar(&o.image, "image", "", `name of the image to boot; "" clears it`)
	f.StringArrayVar(&o.args, "kernel-arg", nil, `kernel argument (repeatable); replaces the existing arguments; "" clears them`)
	f.StringVar(&o.address, "address", "", "IP address with prefix length, such as 10.77.0.140/24")
	f.StringVar(&o.gateway, "gateway", "", `default gateway; "" clears it`)
	f.StringSliceVar(&o.resolvers, "resolver", nil, `comma-separated DNS servers; replaces the existing list; "" clears it`)
	f.StringVar(&o.hostname, "hostname", "", `hostname, as a single DNS label; "" clears it`)
	f.StringVar(&o.uuid, "uuid", "", `UUID that the machine must report as its own; "" clears it`)
	cmdutil.AllowEmpty(c, "image", "kernel-arg", "gateway", "resolver", "hostname", "uuid")
	return a.Complete(c, cmdutil.ForVerb(cmdutil.CompleteNICs, ""), "NIC")
}

// buildChange returns the change that the flags of c ask for. oldRecord is the current record. The API
// replaces a record's network settings as a whole, so if a flag changes one of them, the others are
// copied from the current record. The change then carries the record's sequence number, so that it fails
// if the record has changed since it was read.
func (o *bootFlags) buildChange(c *cobra.Command, oldRecord api.BootRecord) (api.BootChange, error) {
	set := c.Flags().Changed
	var b api.BootChange
	if set("mode") {
		b.Mode = &o.mode
	}
	if set("for") {
		if o.mode != api.RescueMode {
			return b, cmdutil.Usagef("--for requires --mode rescue")
		}
		b.RescueFor = new(int(o.rescueFor))
	}
	if set("image") {
		b.AssignedImage = &o.image
	}
	if set("kernel-arg") {
		// Empty arguments are dropped, so --kernel-arg "" yields an empty list, which clears the arguments.
		b.KernelArgs = new(slices.DeleteFunc(append([]string{}, o.args...), func(arg string) bool { return arg == "" }))
	}
	if slices.ContainsFunc([]string{"address", "gateway", "resolver", "hostname"}, set) {
		n := cmdutil.OrZero(oldRecord.Networking)
		if set("address") {
			n.Address = o.address
		}
		if set("gateway") {
			n.Gateway = o.gateway
		}
		if set("resolver") {
			n.Resolvers = o.resolvers
		}
		if set("hostname") {
			n.Hostname = o.hostname
		}
		b.Networking, b.Seq = &n, api.ExpectSeq(oldRecord.Seq)
	}
	if set("uuid") {
		b.AssignedUUID = &o.uuid
	}
	if b == (api.BootChange{}) {
		return b, cmdutil.Usagef("nothing to set: specify at least one flag")
	}
	return b, nil
}

func bootEnable(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "enable NIC",
		Short: "Serve a NIC that is new or was disabled",
		Long: `Serve a NIC, whatever the boot policy says. The NIC of a node gets its own image again.
Any other gets an address and the enrollment image, which changes no disk until you
approve the machine. A NIC that is already served is left as it is.`,
		Example: "  muster boot enable 52:54:00:77:00:01",
		RunE: cmdutil.WithResolved(a, findBootRecord, func(c *cobra.Command, f cmdutil.Fleet, was api.BootRecord) error {
			r, err := lifecycle.Enable(was, func(e api.Event) (api.BootRecord, error) {
				return f.TransitionBootRecord(c.Context(), was.MAC, e)
			})
			if err != nil {
				return err
			}
			return printBootState(a, r)
		}),
	}
}

func bootDisable(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "disable NIC",
		Short:       "Stop serving a NIC, except in rescue mode",
		Example:     "  muster boot disable 52:54:00:77:00:01",
		Annotations: trait.Set(trait.Destructive | trait.Disruptive | trait.Removal),
		RunE: cmdutil.WithResolved(a, findBootRecord, func(c *cobra.Command, f cmdutil.Fleet, was api.BootRecord) error {
			change := cmdutil.Change{Action: "stop serving NIC " + was.MAC}
			r, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.BootRecord, error) {
				return f.TransitionBootRecord(ctx, was.MAC, lifecycle.Decommission)
			})
			if err != nil {
				return err
			}
			return printBootState(a, r)
		}),
	}
}

func findBootRecord(ctx context.Context, f api.Fleet, ref string) (api.BootRecord, error) {
	mac, err := find.NIC(ctx, f, ref)
	if err != nil {
		return api.BootRecord{}, err
	}
	return f.BootRecord(ctx, mac)
}

func printBootState(a *cmdutil.App, r api.BootRecord) error {
	if r.Address == "" {
		return a.PrintResultf(r, "%s %s", r.MAC, r.State)
	}
	return a.PrintResultf(r, "%s %s, address %s", r.MAC, r.State, display.BootAddress(r, r.Address))
}

var bootRecordFinder = cmdutil.Finder{BySelector: bootRecordTargets}

// bootRecordTargets returns the boot records that match selector. Each target is named after its
// machine, or else by its IP or MAC address.
func bootRecordTargets(ctx context.Context, f cmdutil.Fleet, selector string) (ts []cmdutil.Target, err error) {
	rs, err := api.All(ctx, f.BootRecords, api.BootFilter{Selector: selector})
	if err != nil {
		return nil, err
	}
	machines, err := find.Registrations.Select(ctx, f, "")
	if err != nil {
		return nil, err
	}
	titles := map[string]string{}
	for _, m := range machines {
		titles[m.ServerUUID] = find.Title(m)
	}
	for _, r := range rs {
		ts = append(ts, cmdutil.Target{ID: r.MAC, Name: cmp.Or(titles[r.ServerUUID], r.AssignedAddress(), r.MAC)})
	}
	return ts, nil
}
