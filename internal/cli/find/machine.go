// Package find resolves what a user types, such as a hostname, a serial number or an ID prefix, to one
// object of the fleet. A reference that matches several objects is an error.
package find

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

// Registration resolves a full UUID, serial number, hostname, MAC address, node or machine ID, or UUID
// prefix of at least four characters. Several matches are an error, even if one is exact:
// a machine can name itself after another's prefix.
func Registration(ctx context.Context, f api.Fleet, ref string) (api.Registration, error) {
	ref = expandRecordID(ctx, f, ref)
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
		return api.Registration{}, cmdutil.WithHint(
			api.Problemf(api.CodeNotFound, "no registered machine has the name, serial number, MAC address or ID %q", ref),
			"list machines with muster machine ls",
		)
	}
	return api.Registration{}, cmdutil.Usagef("%q matches %d machines: %s", ref, len(found), DescribeRegistrations(found))
}

// recordID matches the IDs that muster assigns, whole or short.
var recordID = regexp.MustCompile(fmt.Sprintf(`^([0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f-]{21}|[0-9a-f]{%d})$`, api.ShortIDLength))

// expandRecordID returns the UUID of the machine that has ref as its node ID or machine ID, and
// otherwise ref. IDs come first, because a machine can report another's as its UUID or name.
func expandRecordID(ctx context.Context, f api.Fleet, ref string) string {
	low := strings.ToLower(strings.TrimSpace(ref))
	if !recordID.MatchString(low) {
		return ref
	}
	m, err := f.MachineView(ctx, low)
	if err != nil || m.ServerUUID == "" || !api.MatchesID(m.NodeID, low) && !api.MatchesID(m.MachineID, low) {
		return ref
	}
	return m.ServerUUID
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
	nodes := Prefer(found, isNodeRegistration)
	sharedSerial, sharedPrefix := slices.ContainsFunc(nodes, hasSerial), slices.ContainsFunc(nodes, hasPrefix)
	return Prefer(found, func(r api.Registration) bool {
		return isNodeRegistration(r) || sharedSerial && hasSerial(r) || sharedPrefix && hasPrefix(r)
	})
}

// hasUUIDPrefix reports whether uuid, in either byte order, starts with a long enough prefix, or
// has it as its short ID.
func hasUUIDPrefix(uuid, prefix string) bool {
	return api.MatchesID(uuid, prefix) || api.MatchesID(api.SwapUUID(uuid), prefix)
}

// isNodeRegistration reports whether r is approved, or held with its node still live.
func isNodeRegistration(r api.Registration) bool {
	return r.State == api.Approved || r.EnrollmentOutcome != nil && r.EnrollmentOutcome.NodeID != ""
}

// Prefer returns the elements that are preferred, or all if none is.
func Prefer[T any](all []T, preferred func(T) bool) []T {
	if !slices.ContainsFunc(all, preferred) {
		return all
	}
	return slices.DeleteFunc(slices.Clone(all), func(v T) bool { return !preferred(v) })
}

// UUID resolves ref to a machine UUID. A full UUID is not looked up, because its
// registration may have been deleted.
func UUID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if uuid, err := api.ParseUUID(expandRecordID(ctx, f, ref)); err == nil {
		return uuid, nil
	}
	r, err := Registration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		err = cmdutil.WithHint(err, "list machines with muster machine ls; "+DeletedMachineHint)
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

// DescribeRegistrations names the first few of rs, for an error.
func DescribeRegistrations(rs []api.Registration) string {
	return firstFew(rs, func(r api.Registration) string {
		return fmt.Sprintf("%s (%s)", r.ServerUUID, strings.TrimSpace(display.Clean(r.Hostname+" "+r.Serial)))
	})
}

func firstFew[T any](all []T, describe func(T) string) string {
	var names []string
	for _, v := range all[:min(len(all), 5)] {
		names = append(names, describe(v))
	}
	if more := len(all) - len(names); more > 0 {
		names = append(names, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(names, ", ")
}

// ByIDPrefix expands a unique ID prefix. A full UUID is not looked up, because its
// object may have been deleted. noun and list (the command that lists such objects)
// appear in errors.
func ByIDPrefix[T any](noun, list, ref string, all func() ([]T, error), id func(T) string) (string, error) {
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
		case api.MatchesID(is, low):
			found = append(found, is)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return "", cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no %s has the ID or ID prefix %.64q", noun, ref), list)
	}
	return "", cmdutil.WithHint(cmdutil.Usagef("%d %s IDs start with %s: use a longer prefix", len(found), noun, low), list)
}

var registrationKeys = api.SelectorKeys{Noun: "machine", Texts: []string{"vendor", "model", "method"}, Names: []string{"host", "serial"},
	States: map[string][]string{"state": api.Strings(api.RegistrationStates), "expunged": {"yes", "no"}}}

// RegistrationTargets lists registered machines. Selectors match their state,
// enrollment method, expunged, host, vendor, model and serial, and their nodes' labels or else the imported ones.
func RegistrationTargets(ctx context.Context, f cmdutil.Fleet, selector string) ([]cmdutil.Target, error) {
	rs, err := api.All(ctx, f.Registrations, api.RegistrationFilter{})
	if err != nil {
		return nil, err
	}
	imported, err := api.All(ctx, f.ExpectedMachines, api.ExpectedMachineFilter{})
	if err != nil {
		return nil, err
	}
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{})
	labels := map[string]map[string]string{} // by node ID, or for a machine without a node by UUID
	for _, x := range imported {
		labels[x.ServerUUID] = map[string]string{}
		if x.Rack != "" {
			labels[x.ServerUUID][api.RackLabel] = x.Rack
		}
		maps.Copy(labels[x.ServerUUID], x.Labels)
	}
	for _, n := range ns {
		labels[n.ID] = n.Labels
	}
	var ts []cmdutil.Target
	for _, r := range rs {
		is := map[string]string{"state": string(r.State), "method": string(r.EnrollmentMethod), "expunged": cmdutil.YesNo(r.Tombstone != nil), "host": r.Hostname, "vendor": r.Manufacturer, "model": r.Product, "serial": r.Serial}
		maps.Copy(is, labels[cmp.Or(r.NodeID, r.ServerUUID)])
		ts = append(ts, cmdutil.Target{ID: r.ServerUUID, Name: cmdutil.MachineRef(r), Properties: is})
	}
	return cmdutil.MatchTargets(ts, selector, registrationKeys, err)
}

// MachineViews returns every server that matches filter.
func MachineViews(ctx context.Context, f api.StatusService, filter api.MachineViewFilter) ([]api.MachineView, error) {
	views := []api.MachineView{}
	for filter.Limit = api.MaxPageSize; ; {
		page, err := f.MachineViews(ctx, filter)
		if err != nil {
			return nil, err
		}
		views = append(views, page.Items...)
		if filter.After = page.Next; filter.After == "" {
			return views, nil
		}
	}
}
