package module

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// IsConfirmed reports whether nodes revert a change of m that disconnects them. A change of the
// network is always confirmed.
func (m *Module) IsConfirmed() bool { return m.Confirm != "" || m.HasNetwork() }

// HasNetwork reports whether m declares its nodes' network.
func (m *Module) HasNetwork() bool {
	return slices.ContainsFunc(m.Resources, func(r resource.Resource) bool { return r.Network != nil })
}

// useNetworkSamples puts a valid sample in each field of n that has known variables. Their real
// values are validated for each node.
func useNetworkSamples(n *resource.Network, value Value) {
	varies := func(text string) bool {
		_, err := fillText(text, value, false)
		return err == nil && strings.Contains(text, "{{")
	}
	for _, l := range n.Links() { // their lists are shared with n
		for i := range l.Routes {
			useAddressSamples(varies, &l.Routes[i].To, &l.Routes[i].Via, &l.Routes[i].From)
		}
		for i := range l.RoutingPolicy {
			useAddressSamples(varies, &l.RoutingPolicy[i].From, &l.RoutingPolicy[i].To)
		}
	}
	var count int
	(&resource.Resource{Network: n}).EachText(func(field string, text *string) {
		if !varies(*text) {
			return
		}
		switch count++; field {
		case "addresses":
			*text = fmt.Sprintf("198.18.%d.%d/15", count>>8&255, count&255)
		case "macaddress":
			*text = fmt.Sprintf("02:00:5e:00:%02x:%02x", count>>8&255, count&255)
		case "gateway6":
			*text = "2001:db8::1"
		default: // also valid as a name
			*text = "192.0.2.1"
		}
	})
}

// useAddressSamples replaces the fields that vary with an address of the same IP version as the others.
func useAddressSamples(varies func(string) bool, fields ...*string) {
	sample := "192.0.2.1"
	if slices.ContainsFunc(fields, func(f *string) bool { return !varies(*f) && strings.Contains(*f, ":") }) {
		sample = "2001:db8::1"
	}
	for _, f := range fields {
		if varies(*f) {
			*f = sample
		}
	}
}
