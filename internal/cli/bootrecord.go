package cli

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
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/lifecycle"
)

func (a *app) bootCmd() *cobra.Command {
	c := groupCmd("boot", "Manage boot records, which control what each NIC boots",
		`A boot record controls what one admin NIC boots over the network. It is identified
by its MAC address and has one of these states:

  discovered      is not served
  enrolling       boots the enrollment image
  enrolled        boots its assigned image
  decommissioned  is not served, except in rescue mode or to be erased

Records cannot be deleted, because that would release their address. Decommission a
record instead; you can reactivate it later.

Commands that change a record accept --selector instead of NIC. It matches a
record's state, mode, network or image, or the host, vendor, model, serial or labels
of its machine.`)
	a.completeWith(c, files(), "--pcap")
	return addHelpSections(c,
		newHelpSection("Inspection", a.bootLs(), a.bootShow(), a.bootNetworks(), a.bootLimits()),
		newHelpSection("Troubleshooting", a.bootExplain(), a.bootReplay()),
		newHelpSection("Change", a.withSelector(a.bootSet(), "NIC", bootRecordTargets, "address", "hostname", "uuid"),
			a.bootTransitionCmd("enroll", "Reserve an address and serve the enrollment image",
				"enrolling", `  muster boot enroll 52:54:00:77:00:01`, 0),
			a.bootTransitionCmd("decommission", "Stop serving a NIC, except in rescue mode",
				"decommissioned", `  muster boot decommission 52:54:00:77:00:01`, trait.Destructive|trait.Disruptive|trait.Removal),
			a.bootTransitionCmd("reactivate", "Return a decommissioned record to its node, or else to the discovered state",
				"reactivated", `  muster boot reactivate 52:54:00:77:00:01`, 0)))
}

func (a *app) bootLs() *cobra.Command {
	var state api.BootState
	c := &cobra.Command{
		Use:   "ls",
		Short: "List boot records",
		Example: `  muster boot ls
  muster boot ls --state discovered`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			rs, err := api.All(c.Context(), f.BootRecords, api.BootFilter{State: state})
			if err != nil {
				return err
			}
			return a.printResult(nonNil(rs), func(w io.Writer) {
				if len(rs) == 0 {
					fmt.Fprintln(a.stderr, "no boot records found: no NIC has sent a boot request yet")
					return
				}
				uuids := make([]string, len(rs))
				for i, r := range rs {
					uuids[i] = cmp.Or(r.ServerUUID, r.SeenUUID)
				}
				short := uuidShortener(uuids)
				rows := make([][]string, len(rs))
				for i, r := range rs {
					rows[i] = []string{r.MAC, a.formatBootState(r.State), a.formatBootMode(r), orDash(r.Address),
						orDash(short(cmp.Or(r.ServerUUID, r.SeenUUID))), orDash(r.ServiceTag), imageName(r.AssignedImage), a.relativeTime(r.LastSeen), sanitize(r.Note),
						orDash(r.Network), orDash(strings.Join(r.KernelArgs, " "))}
				}
				a.printWideTable(w, []string{"MAC", "STATE", "MODE", "ADDRESS", "UUID", "SERIAL", "IMAGE", "SEEN", "NOTE", "NETWORK", "KERNEL ARGS"}, 2, rows)
			})
		}),
	}
	choiceVar(c, &state, "state", "", "filter by state", api.BootStates...)
	return c
}

func (a *app) formatBootMode(r api.BootRecord) string {
	if r.Mode == api.RescueMode {
		s := string(r.Mode)
		if r.RescueUntil != nil {
			s += ", " + formatRemaining(r.RescueUntil.Sub(a.now())) + " left"
		}
		return a.colorize(yellow, s)
	}
	if r.Erase {
		return a.colorize(yellow, "erase")
	}
	return orDash(string(r.Mode))
}

func (a *app) bootShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show NIC",
		Short: "Show a boot record (an unknown MAC address is shown as discovered)",
		Example: `  muster boot show 52:54:00:77:00:01
  muster boot show 10.77.0.101
  muster boot show web1`,
		RunE: withResolved(a, findNIC, func(c *cobra.Command, f fleet, mac string) error {
			r, err := f.BootRecord(c.Context(), mac)
			if err != nil {
				return err
			}
			return a.printResult(r, func(w io.Writer) { a.printBootRecord(w, r) })
		}),
	}
}

func (a *app) printBootRecord(w io.Writer, r api.BootRecord) {
	var net api.Networking
	if r.Networking != nil {
		net = *r.Networking
	}
	a.printFields(w,
		"mac", r.MAC,
		"state", a.formatBootState(r.State),
		"mode", a.formatBootMode(r),
		"network", sanitize(r.Network),
		"address", cmp.Or(sanitize(net.Address), sanitize(r.Address)),
		"gateway", sanitize(net.Gateway),
		"resolvers", sanitize(strings.Join(net.Resolvers, ", ")),
		"hostname", sanitize(net.Hostname),
		"machine", cmp.Or(r.ServerUUID, sanitize(r.SeenUUID)),
		"assigned uuid", r.AssignedUUID,
		"serial", sanitize(r.ServiceTag),
		"image", strings.TrimPrefix(imageName(r.AssignedImage), "-"),
		"kernel arguments", sanitize(strings.Join(r.KernelArgs, " ")),
		"source", sanitize(r.Provenance),
		"seen", a.relativeTime(r.LastSeen),
		"note", sanitize(r.Note),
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
	rescueFor durationFlag
	args      []string
	clearArgs bool
	address   string
	gateway   string
	resolvers []string
	uuid      string
	hostname  string
}

func (a *app) bootSet() *cobra.Command {
	var o bootFlags
	c := &cobra.Command{
		Use:   "set NIC",
		Short: "Change a boot record's mode, image, kernel arguments or networking",
		Long: `Change a boot record's mode, image, kernel arguments or networking. Settings that
you omit are not changed. If the NIC is unknown, a record is created. Rescue mode
expires after 4 hours by default and after 24 hours at most.

If a machine boots from several NICs, the mode, image and kernel arguments change for all.`,
		Example: `  muster boot set 52:54:00:77:00:01 --mode rescue --for 2h
  muster boot set 52:54:00:77:00:01 --image debian-12-3
  muster boot set 52:54:00:77:00:01 --kernel-arg console=ttyS0 --kernel-arg quiet
  muster boot set 52:54:00:77:00:01 --address 10.77.0.140/24 --gateway 10.77.0.1`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			forOneNIC := slices.ContainsFunc([]string{"address", "gateway", "resolver", "hostname", "uuid"}, c.Flags().Changed)
			mac, err := resolveNIC(c.Context(), f, args[0], !forOneNIC)
			if err != nil {
				return err
			}
			was, err := f.BootRecord(c.Context(), mac)
			if err != nil {
				return err
			}
			change, err := o.buildChange(c, was)
			if err != nil {
				return err
			}
			r, err := f.SetBootRecord(c.Context(), mac, change)
			if err != nil {
				return err
			}
			if o.image != "" && r.State == api.Enrolled && !a.structuredOutput() {
				fmt.Fprintf(a.stderr, "the image takes effect at the next boot; to drain, upgrade and verify a node, use: muster node reboot NODE --image %s\n", sanitize(o.image))
			}
			return a.printResult(r, func(w io.Writer) { a.printBootRecord(w, r) })
		}),
	}
	f := c.Flags()
	choiceVar(c, &o.mode, "mode", "", "boot mode", api.BootModes...)
	durationVar(f, &o.rescueFor, "for", time.Minute, lifecycle.MaxRescue, "duration of rescue mode, with --mode rescue (default: 4h, at most 24h)")
	f.StringVar(&o.image, "image", "", `name of the image to boot; "" clears it`)
	f.StringArrayVar(&o.args, "kernel-arg", nil, "kernel argument (repeatable); replaces the existing arguments")
	f.BoolVar(&o.clearArgs, "no-kernel-args", false, "remove all kernel arguments")
	f.StringVar(&o.address, "address", "", "IP address with prefix length, such as 10.77.0.140/24")
	f.StringVar(&o.gateway, "gateway", "", `default gateway; "" clears it`)
	f.StringSliceVar(&o.resolvers, "resolver", nil, `comma-separated DNS servers; replaces the existing list; "" clears it`)
	f.StringVar(&o.hostname, "hostname", "", `hostname, as a single DNS label; "" clears it`)
	f.StringVar(&o.uuid, "uuid", "", `UUID that the machine must report as its own; "" clears it`)
	allowEmpty(c, "image", "gateway", "resolver", "hostname", "uuid")
	return a.complete(c, completeAnyNIC, "NIC")
}

func (o *bootFlags) buildChange(c *cobra.Command, was api.BootRecord) (api.BootChange, error) {
	set := c.Flags().Changed
	var b api.BootChange
	if set("mode") {
		b.Mode = &o.mode
	}
	if set("for") {
		if o.mode != api.RescueMode {
			return b, usagef("--for requires --mode rescue")
		}
		s := int(o.rescueFor)
		b.RescueFor = &s
	}
	if set("image") {
		b.AssignedImage = &o.image
	}
	switch {
	case set("kernel-arg") && o.clearArgs:
		return b, usagef("--kernel-arg and --no-kernel-args are mutually exclusive")
	case o.clearArgs:
		b.KernelArgs = &[]string{}
	case set("kernel-arg"):
		b.KernelArgs = &o.args
	}
	if set("address") || set("gateway") || set("resolver") || set("hostname") {
		n := api.Networking{}
		if was.Networking != nil {
			n = *was.Networking
		}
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
		b.Networking = &n
	}
	if set("uuid") {
		b.AssignedUUID = &o.uuid
	}
	if b == (api.BootChange{}) {
		return b, usagef("nothing to set: specify at least one flag")
	}
	return b, nil
}

func (a *app) bootTransitionCmd(verb, shortHelp, done, example string, traits trait.Traits) *cobra.Command {
	e := eventForVerb(lifecycle.BootRecords, verb)
	c := &cobra.Command{
		Use:         verb + " NIC",
		Short:       shortHelp,
		Example:     example,
		Annotations: trait.Set(traits),
		RunE: withResolved(a, findNIC, func(c *cobra.Command, f fleet, mac string) error {
			change := pendingChange{action: verb + " boot record " + mac}
			change.request = func(ctx context.Context) error { return errorOf(f.TransitionBootRecord(ctx, mac, e)) }
			if e == lifecycle.Decommission {
				r, err := f.BootRecord(c.Context(), mac)
				if err != nil {
					return err
				}
				if r.ServerUUID != "" {
					change.previewMachines(c.Context(), f, api.WhatIf{Event: api.WhatIfUnserve, MACs: []string{mac}}, r.ServerUUID)
				}
			}
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			r, err := f.TransitionBootRecord(c.Context(), mac, e)
			if err != nil {
				return err
			}
			return a.printResult(r, func(w io.Writer) {
				line := r.MAC + " " + done
				if r.Address != "" {
					line += ", address " + r.Address
				}
				fmt.Fprintln(w, line)
			})
		}),
	}
	return a.withSelector(c, "NIC", bootRecordTargets)
}

// completeAnyNIC completes boot records in any state.
func completeAnyNIC(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	return completeNICs(ctx, f, completionRequest{})
}
