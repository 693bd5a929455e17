package cli

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

// A target is an object that a command can act on through --selector.
type target struct {
	id, name   string
	properties map[string]string // properties and labels that a selector can match
}

// A targetLister lists the objects that a command can act on and that match selector.
type targetLister func(ctx context.Context, f fleet, selector string) ([]target, error)

// matchTargets returns the targets whose properties match selector, for the selectors that
// the control plane cannot evaluate.
func matchTargets(ts []target, selector string, keys api.SelectorKeys, listErr error) ([]target, error) {
	if listErr != nil {
		return nil, listErr
	}
	all := make([]api.Attributes, len(ts))
	for i, t := range ts {
		all[i].Labels = t.properties
	}
	s, err := keys.Parse(selector, slices.Values(all))
	return slices.DeleteFunc(ts, func(t target) bool { return !s.Matches(api.Attributes{Labels: t.properties}) }), err
}

// The properties of the targets that the CLI selects itself.
var (
	diskKeys = api.SelectorKeys{Noun: "disk", Texts: []string{"vendor", "model", "pool"}, Names: []string{"node"}, States: map[string][]string{
		"policy": api.Strings([]api.DiskPolicy{api.DiskPolicyInService, api.DiskPolicyGracefulRemove, api.DiskPolicyExpunged})}}
	unadoptedDiskKeys = api.SelectorKeys{Noun: "adoptable disk", Texts: []string{"vendor", "model"}, Names: []string{"node"}}
	registrationKeys  = api.SelectorKeys{Noun: "machine", Texts: []string{"vendor", "model", "method"}, Names: []string{"host", "serial"},
		States: map[string][]string{"state": api.Strings(api.RegistrationStates), "expunged": {"yes", "no"}}}
	bootRecordKeys = api.SelectorKeys{Noun: "boot record", Texts: []string{"vendor", "model", "method", "mode", "image"},
		Names: []string{"host", "serial", "network"}, States: map[string][]string{"state": api.Strings(api.BootStates), "expunged": {"yes", "no"}}}
)

// selectorExample ends the usage of every --selector flag.
const selectorExample = "by labels or properties, such as rack=r1,host!=web3 (see muster help selectors)"

// withSelector adds --selector to a command that acts on one object, so that it runs
// once for each match. A command that asks for a serial number still asks for each
// object. If what names two arguments, a target's id holds both, separated by a space.
// own lists the flags whose value cannot be shared by several objects.
func (a *app) withSelector(c *cobra.Command, what string, find targetLister, own ...string) *cobra.Command {
	one, check := c.RunE, c.Args
	if check == nil {
		check = usageArgs
	}
	var selector string
	c.Flags().StringVar(&selector, "selector", "", "instead of "+what+": select "+selectorExample)
	given := func(args []string) []string {
		if selector == "" {
			return args
		}
		return append(strings.Fields(what), args...)
	}
	c.Args = func(c *cobra.Command, args []string) error {
		for _, name := range own {
			if selector != "" && c.Flags().Changed(name) {
				return usagef("--%s applies to a single target and cannot be used with --selector", name)
			}
		}
		return check(c, given(args))
	}
	c.RunE = func(c *cobra.Command, args []string) error {
		if selector == "" {
			return one(c, args)
		}
		return a.forEachSelected(c, what, selector, find, func(t target) error {
			return one(c, append(strings.SplitN(t.id, " ", len(strings.Fields(what))), args...))
		})
	}
	return c
}

func checkSelector(selector string) error {
	_, err := api.ParseSelector(selector)
	return err
}

// selectTargets returns the matches of selector, and lists them for the user to confirm.
func (a *app) selectTargets(c *cobra.Command, what, selector string, find targetLister) ([]target, error) {
	if err := checkSelector(selector); err != nil {
		return nil, err
	}
	f, err := a.connect(c.Context())
	if err != nil {
		return nil, err
	}
	ts, err := find(c.Context(), f, selector)
	if err != nil {
		return nil, err
	}
	if len(ts) == 0 {
		return nil, api.Problemf(api.CodeNotFound, "no %s matches %s", strings.ToLower(what), selector)
	}
	a.listSelection(c, ts)
	return ts, nil
}

// nodeTargets lists the nodes that are not decommissioned. Selectors match their
// labels, policy, state, registration, host, vendor, model, serial and image.
func nodeTargets(ctx context.Context, f fleet, selector string) ([]target, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Live: true, Selector: selector})
	var ts []target
	for _, n := range ns {
		ts = append(ts, target{id: n.ID, name: strings.TrimSpace(n.Hostname + " " + cmp.Or(n.Serial, n.ServerUUID))})
	}
	return ts, err
}

// diskTargets lists the disks that are not decommissioned. Selectors match their
// labels, node (hostname or ID), policy, vendor, model and pool ("member").
func diskTargets(ctx context.Context, f fleet, selector string) ([]target, error) {
	ds, err := api.All(ctx, f.Disks, api.DiskFilter{State: api.DiskInService})
	var ts []target
	for _, d := range ds {
		host := cmp.Or(d.NodeName, d.NodeID)
		is := map[string]string{"node": host, "policy": string(d.Policy), "vendor": d.Disk.Vendor, "model": d.Disk.Model, "pool": formatPoolMembership(d)}
		maps.Copy(is, d.Labels)
		ts = append(ts, target{d.ID, host + " " + d.Disk.Describe(), is})
	}
	return matchTargets(ts, selector, diskKeys, err)
}

// registrationTargets lists registered machines. Selectors match their state,
// enrollment method, expunged, host, vendor, model and serial, and their nodes' labels.
func registrationTargets(ctx context.Context, f fleet, selector string) ([]target, error) {
	rs, err := api.All(ctx, f.Registrations, api.RegistrationFilter{})
	if err != nil {
		return nil, err
	}
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	labels := map[string]map[string]string{}
	for _, n := range ns {
		labels[n.ID] = n.Labels
	}
	var ts []target
	for _, r := range rs {
		is := map[string]string{"state": string(r.State), "method": string(r.EnrollmentMethod), "expunged": yesNo(r.Tombstone != nil), "host": r.Hostname, "vendor": r.Manufacturer, "model": r.Product, "serial": r.Serial}
		maps.Copy(is, labels[r.NodeID])
		ts = append(ts, target{r.ServerUUID, machineRef(r), is})
	}
	return matchTargets(ts, selector, registrationKeys, err)
}

// unadoptedDiskTargets lists the disks that can be adopted. Selectors match their node,
// vendor and model, and their nodes' labels. Disks are never identified by path, which
// may refer to another disk by the time the command runs.
func unadoptedDiskTargets(ctx context.Context, f fleet, selector string) ([]target, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	if err != nil {
		return nil, err
	}
	nodes := map[string]api.Node{}
	for _, n := range ns {
		nodes[n.ID] = n
	}
	ds, err := api.All(ctx, f.UnadoptedDisks, api.UnadoptedDiskFilter{})
	var ts []target
	for _, d := range ds {
		if d.Refused != "" {
			continue
		}
		n := nodes[d.NodeID]
		host := cmp.Or(n.Hostname, n.Serial, d.NodeID)
		is := map[string]string{}
		maps.Copy(is, n.Labels) // Copied first, so that a node label such as "model" cannot override the disk's.
		is["node"], is["vendor"], is["model"] = host, d.Disk.Vendor, d.Disk.Model
		ts = append(ts, target{d.NodeID + " " + d.Name, host + " " + d.Disk.Describe(), is})
	}
	return matchTargets(ts, selector, unadoptedDiskKeys, err)
}

// bootRecordTargets lists boot records. Selectors match their state, mode, network and
// image, and the properties of the machine they are bound to. The UUID that a NIC
// merely reports is ignored.
func bootRecordTargets(ctx context.Context, f fleet, selector string) ([]target, error) {
	ms, err := registrationTargets(ctx, f, "")
	if err != nil {
		return nil, err
	}
	machines := map[string]target{}
	for _, m := range ms {
		machines[m.id] = m
	}
	rs, err := api.All(ctx, f.BootRecords, api.BootFilter{})
	var ts []target
	for _, r := range rs {
		m, is := machines[r.ServerUUID], map[string]string{}
		maps.Copy(is, m.properties)
		is["state"], is["mode"], is["network"] = string(r.State), string(r.Mode), r.Network
		if r.AssignedImage != nil {
			is["image"] = r.AssignedImage.Name
		}
		ts = append(ts, target{r.MAC, cmp.Or(m.name, r.Address, r.MAC), is})
	}
	return matchTargets(ts, selector, bootRecordKeys, err)
}
