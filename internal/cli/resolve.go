package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// pageSize is the number of rows that each list request fetches.
const pageSize = 500

// listAllPages fetches every page of a list. key returns a row's pagination cursor.
func listAllPages[T any](next func(after string) ([]T, error), key func(T) string) ([]T, error) {
	var all []T
	for after := ""; ; {
		ts, err := next(after)
		if err != nil {
			return nil, err
		}
		all = append(all, ts...)
		if len(ts) < pageSize {
			return all, nil
		}
		after = key(ts[len(ts)-1])
	}
}

func allRegistrations(ctx context.Context, f api.Fleet, state api.RegistrationState) ([]api.Registration, error) {
	return listAllPages(func(after string) ([]api.Registration, error) {
		return f.Registrations(ctx, api.RegistrationFilter{State: state, After: after, Limit: pageSize})
	}, func(r api.Registration) string { return r.ServerUUID })
}

func allBootRecords(ctx context.Context, f api.Fleet, state api.BootState) ([]api.BootRecord, error) {
	return listAllPages(func(after string) ([]api.BootRecord, error) {
		return f.BootRecords(ctx, api.BootFilter{State: state, After: after, Limit: pageSize})
	}, func(r api.BootRecord) string { return r.MAC })
}

func allMachines(ctx context.Context, f api.Fleet, state api.MachineState) ([]api.Machine, error) {
	return listAllPages(func(after string) ([]api.Machine, error) {
		return f.Machines(ctx, api.MachineFilter{State: state, After: after, Limit: pageSize})
	}, func(m api.Machine) string { return m.ID })
}

// findRegistration resolves a full UUID, serial number, hostname, MAC address or UUID
// prefix of at least four characters. Exact matches take precedence over prefixes.
// Several matches are an error.
func findRegistration(ctx context.Context, f api.Fleet, ref string) (api.Registration, error) {
	if uuid, err := api.ParseUUID(ref); err == nil {
		return f.Registration(ctx, uuid)
	}
	rs, err := allRegistrations(ctx, f, "")
	if err != nil {
		return api.Registration{}, err
	}
	exact, prefixed := matchRegistrations(rs, ref)
	if len(exact) > 0 {
		prefixed = exact
	}
	switch len(prefixed) {
	case 1:
		// List results omit some fields, so fetch the full registration.
		return f.Registration(ctx, prefixed[0].ServerUUID)
	case 0:
		return api.Registration{}, &hintError{
			err:  api.Problemf(api.CodeNotFound, "no registration has the UUID, serial number, hostname or MAC address %q", ref),
			hint: "list machines with muster registration ls, or NICs that tried to boot with muster boot ls",
		}
	}
	return api.Registration{}, usagef("%q matches %d machines: %s", ref, len(prefixed), describeRegistrations(prefixed))
}

// findUUID resolves ref to a machine UUID. A full UUID is not looked up, because its
// registration may have been deleted.
func findUUID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if uuid, err := api.ParseUUID(ref); err == nil {
		return uuid, nil
	}
	r, err := findRegistration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		err = &hintError{err, "list machines with muster registration ls; " + deletedMachineHint}
	}
	return r.ServerUUID, err
}

func matchRegistrations(rs []api.Registration, ref string) (exact, prefixed []api.Registration) {
	low := strings.ToLower(strings.TrimSpace(ref))
	mac, macErr := api.ParseMAC(ref)
	for _, r := range rs {
		switch {
		case low != "" && (strings.ToLower(r.Serial) == low || strings.ToLower(r.Hostname) == low),
			macErr == nil && slices.Contains(r.MACs, mac):
			exact = append(exact, r)
		case len(low) >= 4 && (strings.HasPrefix(r.ServerUUID, low) || strings.HasPrefix(api.SwapUUID(r.ServerUUID), low)):
			prefixed = append(prefixed, r)
		}
	}
	return exact, prefixed
}

func describeRegistrations(rs []api.Registration) string {
	var b strings.Builder
	for i, r := range rs {
		if i == 5 {
			fmt.Fprintf(&b, ", and %d more", len(rs)-i)
			break
		}
		if i > 0 {
			b.WriteString(", ")
		}
		fmt.Fprintf(&b, "%s (%s)", r.ServerUUID, strings.TrimSpace(sanitize(r.Hostname+" "+r.Serial)))
	}
	return b.String()
}

// findNIC resolves ref to a MAC address. ref is a MAC address, which is not looked up,
// a reserved IP address, or a machine with one admin NIC.
func findNIC(ctx context.Context, f api.Fleet, ref string) (string, error) {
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
	m, err := findRegistration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return "", &hintError{
			err:  api.Problemf(api.CodeNotFound, "%q is not a MAC address, a reserved IP address or a known machine", ref),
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
	return "", usagef("machine %s has %d admin NICs: specify one of %s", m.ServerUUID, len(macs), strings.Join(macs, ", "))
}

// minPrefixLen is the minimum length of an ID prefix.
const minPrefixLen = 4

// findByIDPrefix expands a unique ID prefix. A full UUID is not looked up, because its
// object may have been deleted. noun and list (the command that lists such objects)
// appear in errors.
func findByIDPrefix[T any](noun, list, ref string, all func() ([]T, error), id func(T) string) (string, error) {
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
		case len(low) >= minPrefixLen && strings.HasPrefix(is, low):
			found = append(found, is)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return "", &hintError{api.Problemf(api.CodeNotFound, "no %s has the ID or ID prefix %.64q", noun, ref), list}
	}
	return "", &hintError{usagef("%d %s IDs start with %s: use a longer prefix", len(found), noun, low), list}
}

// nodeName returns a node's hostname or serial number.
func nodeName(n api.Node) string { return orDash(firstNonEmpty(n.Hostname, n.Serial)) }

// nodeTitler returns nodeTitle bound to ctx and f.
func (a *app) nodeTitler(ctx context.Context, f api.Fleet) func(id string) string {
	return func(id string) string { return a.nodeTitle(ctx, f, id) }
}

// nodeTitle returns the display name of the node with the given ID, or the ID if the
// node is unknown.
func (a *app) nodeTitle(ctx context.Context, f api.Fleet, id string) string {
	if _, known := a.titles[id]; !known && id != "" {
		a.titles = map[string]string{id: id}
		if ns, err := f.Nodes(ctx); err == nil {
			for _, n := range ns {
				a.titles[n.ID] = n.Title()
			}
		}
	}
	return sanitize(a.titles[id])
}

// formatSubject returns an audit subject, adding the name if it is a node.
func (a *app) formatSubject(ctx context.Context, f api.Fleet, s string) string {
	return a.appendNodeName(ctx, f, s, "node/")
}

// formatActor returns an audit actor, adding the name if it is a node.
func (a *app) formatActor(ctx context.Context, f api.Fleet, s string) string {
	return a.appendNodeName(ctx, f, s, "node:")
}

func (a *app) appendNodeName(ctx context.Context, f api.Fleet, s, prefix string) string {
	id, is := strings.CutPrefix(s, prefix)
	if !is {
		return sanitize(s)
	}
	name, _, called := strings.Cut(a.nodeTitle(ctx, f, id), " (")
	if !called {
		return sanitize(s)
	}
	return sanitize(s) + " (" + name + ")"
}

// machineRef returns a shell-safe reference to a machine for use in suggested commands:
// its serial number, which is printed on the chassis, or else its UUID.
func machineRef(r api.Registration) string {
	if r.Serial != "" && !strings.ContainsAny(r.Serial, " \t'\"\\$`;&|<>()*?#!") {
		return sanitize(r.Serial)
	}
	return r.ServerUUID
}

// findNode resolves a node ID or unique ID prefix. If ref identifies a machine instead,
// it returns that machine's newest node.
func findNode(ctx context.Context, f api.Fleet, ref string) (api.Node, error) {
	ns, err := f.Nodes(ctx)
	if err != nil {
		return api.Node{}, err
	}
	low := strings.ToLower(ref)
	var prefixed []api.Node
	for _, n := range ns {
		if n.ID == low {
			return n, nil
		}
		if len(low) >= minPrefixLen && strings.HasPrefix(n.ID, low) {
			prefixed = append(prefixed, n)
		}
	}
	switch {
	case len(prefixed) == 1:
		return prefixed[0], nil
	case len(prefixed) > 1:
		return api.Node{}, &hintError{usagef("%d node IDs start with %s: use a longer prefix", len(prefixed), low), "muster node ls"}
	}
	m, err := findRegistration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return findDecommissionedNode(ns, ref)
	}
	if err != nil {
		return api.Node{}, err
	}
	for i := len(ns) - 1; i >= 0; i-- {
		if ns[i].ServerUUID == m.ServerUUID {
			return ns[i], nil
		}
	}
	return api.Node{}, api.Problemf(api.CodeNotFound, "machine %s is %s and has no node", m.ServerUUID, m.State)
}
