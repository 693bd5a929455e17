package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/status"
)

// findRegistration resolves a full UUID, serial number, hostname, MAC address or UUID
// prefix of at least four characters. Several matches are an error, even if one is exact:
// a machine can name itself after another's prefix.
func findRegistration(ctx context.Context, f api.Fleet, ref string) (api.Registration, error) {
	if uuid, err := api.ParseUUID(ref); err == nil {
		return f.Registration(ctx, uuid)
	}
	rs, err := api.All(ctx, f.Registrations, api.RegistrationFilter{Name: ref})
	if err != nil {
		return api.Registration{}, err
	}
	found := dropImpostors(matchRegistrations(rs, ref), ref)
	switch len(found) {
	case 1:
		// List results omit some fields, so fetch the full registration.
		return f.Registration(ctx, found[0].ServerUUID)
	case 0:
		return api.Registration{}, withHint(
			api.Problemf(api.CodeNotFound, "no registration has the UUID, serial number, hostname or MAC address %q", ref),
			"list machines with muster registration ls, or NICs that tried to boot with muster boot ls",
		)
	}
	return api.Registration{}, usagef("%q matches %d machines: %s", ref, len(found), describeRegistrations(found))
}

// dropImpostors removes the unapproved machines from matches that include a node, because anyone
// can register under any name. It keeps those that share the node's serial number or UUID
// prefix: real machines do, and a command for one of them must not reach the node.
func dropImpostors(found []api.Registration, ref string) []api.Registration {
	if !slices.ContainsFunc(found, isNodeRegistration) {
		return found
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	hasSerial := func(r api.Registration) bool { return strings.EqualFold(r.Serial, low) }
	hasPrefix := func(r api.Registration) bool { return hasUUIDPrefix(r.ServerUUID, low) }
	nodes := prefer(found, isNodeRegistration)
	sharedSerial, sharedPrefix := slices.ContainsFunc(nodes, hasSerial), slices.ContainsFunc(nodes, hasPrefix)
	return prefer(found, func(r api.Registration) bool {
		return isNodeRegistration(r) || sharedSerial && hasSerial(r) || sharedPrefix && hasPrefix(r)
	})
}

// hasUUIDPrefix reports whether uuid, in either byte order, starts with a long enough prefix.
func hasUUIDPrefix(uuid, prefix string) bool {
	return len(prefix) >= api.MinIDPrefix && (strings.HasPrefix(uuid, prefix) || strings.HasPrefix(api.SwapUUID(uuid), prefix))
}

// isNodeRegistration reports whether r is approved, or held with its node still live.
func isNodeRegistration(r api.Registration) bool {
	return r.State == api.Approved || r.EnrollmentOutcome != nil && r.EnrollmentOutcome.NodeID != ""
}

// prefer returns the elements that are preferred, or all if none is.
func prefer[T any](all []T, preferred func(T) bool) []T {
	if !slices.ContainsFunc(all, preferred) {
		return all
	}
	return slices.DeleteFunc(slices.Clone(all), func(v T) bool { return !preferred(v) })
}

// findUUID resolves ref to a machine UUID. A full UUID is not looked up, because its
// registration may have been deleted.
func findUUID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if uuid, err := api.ParseUUID(ref); err == nil {
		return uuid, nil
	}
	r, err := findRegistration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		err = withHint(err, "list machines with muster registration ls; "+deletedMachineHint)
	}
	return r.ServerUUID, err
}

func matchRegistrations(rs []api.Registration, ref string) (found []api.Registration) {
	low := strings.ToLower(strings.TrimSpace(ref))
	mac, macErr := api.ParseMAC(ref)
	for _, r := range rs {
		switch {
		case low != "" && (strings.ToLower(r.Serial) == low || strings.ToLower(r.Hostname) == low),
			macErr == nil && slices.Contains(r.MACs, mac),
			hasUUIDPrefix(r.ServerUUID, low):
			found = append(found, r)
		}
	}
	return found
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
	return resolveNIC(ctx, f, ref, false)
}

// resolveNIC is findNIC. With anyBound, it returns one of the NICs from which a machine boots if
// there are several.
func resolveNIC(ctx context.Context, f api.Fleet, ref string, anyBound bool) (string, error) {
	if mac, err := api.ParseMAC(ref); err == nil {
		return mac, nil
	}
	recs, err := api.All(ctx, f.BootRecords, api.BootFilter{Address: ref})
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
		return "", withHint(
			api.Problemf(api.CodeNotFound, "%q is not a MAC address, a reserved IP address or a known machine", ref),
			"muster boot ls",
		)
	}
	if err != nil {
		return "", err
	}
	if recs, err = api.All(ctx, f.BootRecords, api.BootFilter{Machine: m.ServerUUID}); err != nil {
		return "", err
	}
	var macs []string
	for _, r := range recs {
		if anyBound && r.ServerUUID == m.ServerUUID && r.State != api.BootDecommissioned {
			return r.MAC, nil
		}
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
		case len(low) >= api.MinIDPrefix && strings.HasPrefix(is, low):
			found = append(found, is)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return "", withHint(api.Problemf(api.CodeNotFound, "no %s has the ID or ID prefix %.64q", noun, ref), list)
	}
	return "", withHint(usagef("%d %s IDs start with %s: use a longer prefix", len(found), noun, low), list)
}

// nodeName returns a node's hostname or serial number.
func nodeName(n api.Node) string { return orDash(cmp.Or(n.Hostname, n.Serial)) }

// nodeTitler returns nodeTitle bound to ctx and f.
func (a *app) nodeTitler(ctx context.Context, f api.Fleet) func(id string) string {
	return func(id string) string { return a.nodeTitle(ctx, f, id) }
}

// maxTitleLookups is how many nodes nodeTitle fetches one by one before it fetches all.
const maxTitleLookups = 10

// nodeTitle returns the display name of the node with the given ID, or the ID if the
// node is unknown.
func (a *app) nodeTitle(ctx context.Context, f api.Fleet, id string) string {
	if _, known := a.titles[id]; !known && id != "" {
		if a.titles == nil {
			a.titles = map[string]string{}
		}
		filter := api.NodeFilter{Name: id}
		if len(a.titles) == maxTitleLookups {
			filter.Name = ""
		}
		a.titles[id] = id
		ns, _ := api.All(ctx, f.Nodes, filter)
		for _, n := range ns {
			a.titles[n.ID] = n.Title()
		}
	}
	return sanitize(a.titles[id])
}

// listedNodeTitle returns the display name of a node from the ID and name in a list item.
func listedNodeTitle(id, name string) string { return sanitize(api.NodeTitle(id, name, "")) }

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
func machineRef(r api.Registration) string { return status.CommandArgument(r.Serial, r.ServerUUID) }

// findNode resolves a node's ID, name, serial number or UUID, or a prefix of the ID or UUID.
// If no live node matches and ref identifies a machine, it returns that machine's newest node.
func findNode(ctx context.Context, f api.Fleet, ref string) (api.Node, error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: ref})
	if err != nil {
		return api.Node{}, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	if i := slices.IndexFunc(ns, func(n api.Node) bool { return n.ID == low }); i >= 0 {
		return ns[i], nil
	}
	switch found := matchNodes(ns, low); {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return api.Node{}, withHint(usagef("%q matches %d nodes, such as %s and %s: use a longer prefix or a full ID", ref, len(found), found[0].ID, found[1].ID), "muster node ls")
	}
	m, err := findRegistration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return findDecommissionedNode(ns, ref)
	}
	if err != nil {
		return api.Node{}, err
	}
	if ns, err = api.All(ctx, f.Nodes, api.NodeFilter{Name: m.ServerUUID}); err != nil {
		return api.Node{}, err
	}
	for i := len(ns) - 1; i >= 0; i-- {
		if ns[i].ServerUUID == m.ServerUUID {
			return ns[i], nil
		}
	}
	return api.Node{}, api.Problemf(api.CodeNotFound, "machine %s is %s and has no node", m.ServerUUID, m.State)
}

// matchNodes returns the nodes whose ID starts with ref, and the live nodes that ref names.
// A machine chooses its name and serial number, so they never stand for a full UUID or a MAC
// address.
func matchNodes(ns []api.Node, ref string) (found []api.Node) {
	_, notUUID := api.ParseUUID(ref)
	_, notMAC := api.ParseMAC(ref)
	for _, n := range ns {
		named := ref != "" && notUUID != nil && notMAC != nil && (strings.EqualFold(n.Hostname, ref) || strings.EqualFold(n.Serial, ref))
		if len(ref) >= api.MinIDPrefix && strings.HasPrefix(n.ID, ref) || n.State != api.NodeDecommissioned && (named || hasUUIDPrefix(n.ServerUUID, ref)) {
			found = append(found, n)
		}
	}
	return found
}
