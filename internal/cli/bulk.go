package cli

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
)

// A target is one of the things that a verb is said of.
type target struct {
	id, name string
	is       map[string]string // what a selector can ask for
}

// A finder lists everything that a verb can be said of.
type finder func(ctx context.Context, f fleet) ([]target, error)

// inBulk lets a verb about one thing be said of all that a selector finds, in
// place of its name. What asks for each to be named twice still does. What is
// named by two words has both in its id. Own are flags whose value no two may share.
func (a *app) inBulk(c *cobra.Command, what string, find finder, own ...string) *cobra.Command {
	one, check := c.RunE, c.Args
	var selector string
	careful := c.Flags().Lookup("yes") != nil
	yes := false
	c.Flags().StringVar(&selector, "selector", "", "instead of "+what+": all with these labels or properties, KEY=VALUE[,KEY=VALUE]...")
	if !careful {
		c.Flags().BoolVar(&yes, "yes", false, "with --selector, do not ask")
	}
	given := func(args []string) []string {
		if selector == "" {
			return args
		}
		return append(strings.Fields(what), args...)
	}
	c.Args = func(c *cobra.Command, args []string) error {
		if yes && selector == "" {
			return usagef("--yes goes with --selector")
		}
		if careful && selector != "" && c.Flags().Changed("yes") {
			return usagef("--yes does not go with --selector here: each is confirmed by its serial number")
		}
		for _, name := range own {
			if selector != "" && c.Flags().Changed(name) {
				return usagef("--%s is for one alone, and does not go with --selector", name)
			}
		}
		return check(c, given(args))
	}
	c.RunE = func(c *cobra.Command, args []string) error {
		if selector == "" {
			return one(c, args)
		}
		return a.each(c, what, selector, find, yes, func(t target) error {
			return one(c, append(strings.SplitN(t.id, " ", len(strings.Fields(what))), args...))
		})
	}
	return c
}

func parseSelector(selector string) (map[string]string, error) {
	want, err := selected(strings.Split(selector, ","))
	if err != nil {
		return nil, usagef("--selector %s: it is KEY=VALUE[,KEY=VALUE]...", selector)
	}
	return want, nil
}

// each does something with all that a selector finds, once somebody has said so,
// and goes on after a failure.
func (a *app) each(c *cobra.Command, what, selector string, find finder, yes bool, do func(target) error) error {
	want, err := parseSelector(selector)
	if err != nil {
		return err
	}
	f, err := a.fleet(c.Context())
	if err != nil {
		return err
	}
	all, err := find(c.Context(), f)
	if err != nil {
		return err
	}
	var ts []target
	for _, t := range all {
		if module.Selects(want, t.is) {
			ts = append(ts, t)
		}
	}
	if len(ts) == 0 {
		return api.Problemf(api.CodeNotFound, "no %s has %s", strings.ToLower(what), strings.Join(strings.Split(selector, ","), " and "))
	}
	if err := a.agree(c, ts, yes); err != nil {
		return err
	}
	var failed [][]string
	for i, t := range ts {
		fmt.Fprintf(a.stderr, "%d of %d: %s\n", i+1, len(ts), said(t.name))
		if err := do(t); err != nil {
			if c.Context().Err() != nil {
				return fmt.Errorf("stopped at %s, number %d of %d: %w", t.name, i+1, len(ts), err)
			}
			failed = append(failed, []string{said(t.id), dash(t.name), said(err.Error())})
		}
	}
	if len(failed) == 0 {
		return nil
	}
	grid(a.stderr, []string{what, "NAME", "WHY IT FAILED"}, failed)
	return fmt.Errorf("%d of %d failed", len(failed), len(ts))
}

// agree shows what a verb would be said of, and wants their number typed.
func (a *app) agree(c *cobra.Command, ts []target, yes bool) error {
	for _, t := range ts {
		fmt.Fprintf(a.stderr, "%s  %s %s\n", c.CommandPath(), said(t.id), said(t.name))
	}
	if yes {
		return nil
	}
	fmt.Fprintf(a.stderr, "type how many these are (%d) to go on, anything else to stop: ", len(ts))
	typed, err := asked(c.Context(), func() (string, error) { return readLine(a.stdin) })
	if err == errInterrupted {
		fmt.Fprintln(a.stderr)
	}
	if err != nil {
		return fmt.Errorf("nothing was changed: nobody said yes (%w)", err)
	}
	if strings.TrimSpace(typed) != strconv.Itoa(len(ts)) {
		return fmt.Errorf("nothing was changed: %q is not %d", said(strings.TrimSpace(typed)), len(ts))
	}
	return nil
}

// ofNodes finds nodes that are not decommissioned: by their labels, and by
// policy, state, registration, host, vendor, model and serial.
func ofNodes(ctx context.Context, f fleet) ([]target, error) {
	ns, err := f.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	of, err := registrationsByUUID(ctx, f)
	if err != nil {
		return nil, err
	}
	var ts []target
	for _, n := range ns {
		if n.State == api.NodeDecommissioned {
			continue
		}
		ts = append(ts, target{n.ID, strings.TrimSpace(n.Hostname + " " + cmp.Or(n.Serial, n.ServerUUID)), properties(n, of[n.ServerUUID])})
	}
	return ts, nil
}

func registrationsByUUID(ctx context.Context, f fleet) (map[string]api.Registration, error) {
	rs, err := allRegistrations(ctx, f, "")
	of := map[string]api.Registration{}
	for _, r := range rs {
		of[r.ServerUUID] = r
	}
	return of, err
}

// selectNodes keeps the nodes that a selector finds.
func selectNodes(ctx context.Context, f fleet, ns []api.Node, selector string) ([]api.Node, error) {
	want, err := parseSelector(selector)
	if err != nil {
		return nil, err
	}
	of, err := registrationsByUUID(ctx, f)
	return slices.DeleteFunc(ns, func(n api.Node) bool { return !module.Selects(want, properties(n, of[n.ServerUUID])) }), err
}

func properties(n api.Node, r api.Registration) map[string]string {
	is := map[string]string{"policy": string(n.Policy), "state": string(n.State), "registration": string(r.State), "host": n.Hostname, "vendor": r.Manufacturer, "model": r.Product, "serial": r.Serial}
	maps.Copy(is, n.Labels)
	return is
}

// ofDisks finds disks that are in service: by their labels, and by node (its
// host name or id), policy, vendor, model and pool (member).
func ofDisks(ctx context.Context, f fleet) ([]target, error) {
	ns, err := f.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	hosts := map[string]string{}
	for _, n := range ns {
		hosts[n.ID] = cmp.Or(n.Hostname, n.Serial, n.ID)
	}
	ds, err := f.Disks(ctx)
	var ts []target
	for _, d := range ds {
		if d.State == api.DiskDecommissioned {
			continue
		}
		is := map[string]string{"node": hosts[d.NodeID], "policy": string(d.Policy), "vendor": d.Disk.Vendor, "model": d.Disk.Model, "pool": inPool(d)}
		maps.Copy(is, d.Labels)
		ts = append(ts, target{d.ID, hosts[d.NodeID] + " " + d.Disk.Describe(), is})
	}
	return ts, err
}

// ofRegistrations finds machines: by state, door, expunged, host, vendor, model and serial,
// and by the labels of their nodes.
func ofRegistrations(ctx context.Context, f fleet) ([]target, error) {
	rs, err := allRegistrations(ctx, f, "")
	if err != nil {
		return nil, err
	}
	ns, err := f.Nodes(ctx)
	labels := map[string]map[string]string{}
	for _, n := range ns {
		labels[n.ID] = n.Labels
	}
	var ts []target
	for _, r := range rs {
		is := map[string]string{"state": string(r.State), "door": string(r.EnrollmentMethod), "expunged": yesNo(r.Tombstone != nil), "host": r.Hostname, "vendor": r.Manufacturer, "model": r.Product, "serial": r.Serial}
		maps.Copy(is, labels[r.NodeID])
		ts = append(ts, target{r.ServerUUID, callable(r), is})
	}
	return ts, err
}

// ofUnadopted finds disks that can be adopted: by node, vendor and model, and by the
// labels of their nodes. None is named by its path, which may be another's by then.
func ofUnadopted(ctx context.Context, f fleet) ([]target, error) {
	ns, err := f.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	nodes := map[string]api.Node{}
	for _, n := range ns {
		nodes[n.ID] = n
	}
	ds, err := f.UnadoptedDisks(ctx)
	var ts []target
	for _, d := range ds {
		if d.Refused != "" {
			continue
		}
		n := nodes[d.NodeID]
		host := cmp.Or(n.Hostname, n.Serial, d.NodeID)
		is := map[string]string{}
		maps.Copy(is, n.Labels) // a node's label "model" says nothing of a disk
		is["node"], is["vendor"], is["model"] = host, d.Disk.Vendor, d.Disk.Model
		ts = append(ts, target{d.NodeID + " " + cmp.Or(d.Disk.WWN, d.Disk.Serial), host + " " + d.Disk.Describe(), is})
	}
	return ts, err
}

// ofBootRecords finds records: by state, mode, network and image, and by what finds
// the machine that they are bound to. Which machine a card claims to be counts for
// nothing.
func ofBootRecords(ctx context.Context, f fleet) ([]target, error) {
	ms, err := ofRegistrations(ctx, f)
	if err != nil {
		return nil, err
	}
	machines := map[string]target{}
	for _, m := range ms {
		machines[m.id] = m
	}
	rs, err := allBootRecords(ctx, f, "")
	var ts []target
	for _, r := range rs {
		m, is := machines[r.ServerUUID], map[string]string{}
		maps.Copy(is, m.is)
		is["state"], is["mode"], is["network"] = string(r.State), string(r.Mode), r.Network
		if r.AssignedImage != nil {
			is["image"] = r.AssignedImage.Name
		}
		ts = append(ts, target{r.MAC, cmp.Or(m.name, r.Address, r.MAC), is})
	}
	return ts, err
}
