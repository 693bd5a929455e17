package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// page is how many rows one request brings; lists are walked page by page.
const page = 500

// everyPage walks a list to its end; key is what the page after a row is asked
// for by.
func everyPage[T any](next func(after string) ([]T, error), key func(T) string) ([]T, error) {
	var all []T
	for after := ""; ; {
		ts, err := next(after)
		if err != nil {
			return nil, err
		}
		all = append(all, ts...)
		if len(ts) < page {
			return all, nil
		}
		after = key(ts[len(ts)-1])
	}
}

func allRegistrations(ctx context.Context, f api.Fleet, state api.RegistrationState) ([]api.Registration, error) {
	return everyPage(func(after string) ([]api.Registration, error) {
		return f.Registrations(ctx, api.RegistrationFilter{State: state, After: after, Limit: page})
	}, func(r api.Registration) string { return r.ServerUUID })
}

func allBootRecords(ctx context.Context, f api.Fleet, state api.BootState) ([]api.BootRecord, error) {
	return everyPage(func(after string) ([]api.BootRecord, error) {
		return f.BootRecords(ctx, api.BootFilter{State: state, After: after, Limit: page})
	}, func(r api.BootRecord) string { return r.MAC })
}

func allMachines(ctx context.Context, f api.Fleet, state api.MachineState) ([]api.Machine, error) {
	return everyPage(func(after string) ([]api.Machine, error) {
		return f.Machines(ctx, api.MachineFilter{State: state, After: after, Limit: page})
	}, func(m api.Machine) string { return m.ID })
}

// machine finds the registration that ref names: a whole UUID is taken as it
// is; else a serial number, a host name, a MAC address or the beginning of a
// UUID (four characters or more). Exact names win over beginnings, and what
// names two machines names none.
func machine(ctx context.Context, f api.Fleet, ref string) (api.Registration, error) {
	if uuid, err := api.ParseUUID(ref); err == nil {
		return f.Registration(ctx, uuid)
	}
	rs, err := allRegistrations(ctx, f, "")
	if err != nil {
		return api.Registration{}, err
	}
	exact, begins := match(rs, ref)
	if len(exact) > 0 {
		begins = exact
	}
	switch len(begins) {
	case 1:
		// The list may be without what only the single view holds.
		return f.Registration(ctx, begins[0].ServerUUID)
	case 0:
		return api.Registration{}, &hinted{
			err:  api.Problemf(api.CodeNotFound, "no registration has UUID, serial number, host name or MAC address %q", ref),
			hint: "muster registration ls shows the machines, muster boot ls every network card that has asked to boot",
		}
	}
	return api.Registration{}, usagef("%q names %d machines: %s", ref, len(begins), describeAll(begins))
}

// uuidOf takes a UUID as it is: its machine may be forgotten.
func uuidOf(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if uuid, err := api.ParseUUID(ref); err == nil {
		return uuid, nil
	}
	r, err := machine(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		err = &hinted{err, "muster registration ls shows the machines; " + forgottenHint}
	}
	return r.ServerUUID, err
}

func match(rs []api.Registration, ref string) (exact, begins []api.Registration) {
	low := strings.ToLower(strings.TrimSpace(ref))
	mac, macErr := api.ParseMAC(ref)
	for _, r := range rs {
		switch {
		case low != "" && (strings.ToLower(r.Serial) == low || strings.ToLower(r.Hostname) == low),
			macErr == nil && slices.Contains(r.MACs, mac):
			exact = append(exact, r)
		case len(low) >= 4 && (strings.HasPrefix(r.ServerUUID, low) || strings.HasPrefix(api.SwapUUID(r.ServerUUID), low)):
			begins = append(begins, r)
		}
	}
	return exact, begins
}

func describeAll(rs []api.Registration) string {
	var b strings.Builder
	for i, r := range rs {
		if i == 5 {
			fmt.Fprintf(&b, ", and %d more", len(rs)-i)
			break
		}
		if i > 0 {
			b.WriteString(", ")
		}
		fmt.Fprintf(&b, "%s (%s)", r.ServerUUID, strings.TrimSpace(said(r.Hostname+" "+r.Serial)))
	}
	return b.String()
}

// nic finds the boot record that ref names: a MAC address is taken as it is;
// else a reserved address, or a machine with one admin NIC.
func nic(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if mac, err := api.ParseMAC(ref); err == nil {
		return mac, nil
	}
	recs, err := allBootRecords(ctx, f, "")
	if err != nil {
		return "", err
	}
	for _, r := range recs {
		if r.Address == ref {
			return r.MAC, nil
		}
	}
	m, err := machine(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return "", &hinted{
			err:  api.Problemf(api.CodeNotFound, "%q is no MAC address, no reserved address, and names no machine", ref),
			hint: "muster boot ls",
		}
	}
	if err != nil {
		return "", err
	}
	var macs []string
	for _, r := range recs {
		if r.ServerUUID == m.ServerUUID || slices.Contains(m.MACs, r.MAC) {
			macs = append(macs, r.MAC)
		}
	}
	switch len(macs) {
	case 1:
		return macs[0], nil
	case 0:
		return "", api.Problemf(api.CodeNotFound, "machine %s has no boot record", m.ServerUUID)
	}
	return "", usagef("machine %s has %d admin NICs: name one of %s", m.ServerUUID, len(macs), strings.Join(macs, ", "))
}

// least is how many characters of an id name something, if nothing else begins so.
const least = 4

// beginsWith finds what the beginning of an id names. A whole id is taken as it is:
// what it named may be forgotten. noun and list are for people who mistyped.
func beginsWith[T any](noun, list, ref string, all func() ([]T, error), id func(T) string) (string, error) {
	low := strings.ToLower(strings.TrimSpace(ref))
	if _, err := api.ParseUUID(low); err == nil {
		return low, nil
	}
	ts, err := all()
	if err != nil {
		return "", err
	}
	var found []string
	for _, t := range ts {
		switch is := id(t); {
		case is == low || is == ref:
			return is, nil
		case len(low) >= least && strings.HasPrefix(is, low):
			found = append(found, is)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return "", &hinted{api.Problemf(api.CodeNotFound, "no %s has the id %.64q, nor one that begins so", noun, ref), list}
	}
	return "", &hinted{usagef("%d %ss have ids that begin with %s: say more of it", len(found), noun, low), list}
}

// called is what people call a node by, beside its id.
func called(n api.Node) string { return dash(first(n.Hostname, n.Serial)) }

// titler names nodes to people as title does.
func (a *app) titler(ctx context.Context, f api.Fleet) func(id string) string {
	return func(id string) string { return a.title(ctx, f, id) }
}

// title names a node to people, by its id; what nobody knows is named by that alone.
func (a *app) title(ctx context.Context, f api.Fleet, id string) string {
	if _, known := a.titles[id]; !known && id != "" {
		a.titles = map[string]string{id: id}
		if ns, err := f.Nodes(ctx); err == nil {
			for _, n := range ns {
				a.titles[n.ID] = n.Title()
			}
		}
	}
	return said(a.titles[id])
}

// subject is what an entry is about, with the name of its node.
func (a *app) subject(ctx context.Context, f api.Fleet, s string) string {
	return a.beside(ctx, f, s, "node/")
}

// actor is who did it, with the name of its node.
func (a *app) actor(ctx context.Context, f api.Fleet, s string) string {
	return a.beside(ctx, f, s, "node:")
}

func (a *app) beside(ctx context.Context, f api.Fleet, s, prefix string) string {
	id, is := strings.CutPrefix(s, prefix)
	if !is {
		return said(s)
	}
	name, _, called := strings.Cut(a.title(ctx, f, id), " (")
	if !called {
		return said(s)
	}
	return said(s) + " (" + name + ")"
}

// callable is what an operator may call a machine by: its serial number, which
// is on its case, or its UUID.
func callable(r api.Registration) string {
	if r.Serial != "" && !strings.ContainsAny(r.Serial, " \t'\"\\$`;&|<>()*?#!") {
		return said(r.Serial)
	}
	return r.ServerUUID
}
