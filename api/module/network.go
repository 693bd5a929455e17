package module

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// IsConfirmed reports whether a node must reach the control plane after it applies a change of m,
// and otherwise reverts the change. This applies if m sets Confirm or declares the node's network.
func (m *Module) IsConfirmed() bool { return m.Confirm != "" || m.HasNetwork() }

// HasNetwork reports whether m declares its nodes' network.
func (m *Module) HasNetwork() bool {
	return slices.ContainsFunc(m.Resources, func(r resource.Resource) bool { return r.Network != nil })
}

// useNetworkSamples replaces each field of n that contains valid template variables with a sample
// value, so that the rest of n can be validated. The real values are validated later, for each node.
func useNetworkSamples(n *resource.Network, value Value) {
	// A field with an invalid template is not replaced, so it does not count as having variables.
	hasVariables := func(text string) bool {
		_, err := fillText(text, value, false)
		return err == nil && strings.Contains(text, "{{")
	}
	// Links returns copies, but their slices are shared with n, so this loop modifies n.
	for _, l := range n.Links() {
		for i := range l.Routes {
			useAddressSamples(hasVariables, &l.Routes[i].To, &l.Routes[i].Via, &l.Routes[i].From)
		}
		for i := range l.RoutingPolicy {
			useAddressSamples(hasVariables, &l.RoutingPolicy[i].From, &l.RoutingPolicy[i].To)
		}
	}
	var count int // makes the sample addresses distinct, because validation rejects duplicates
	(&resource.Resource{Network: n}).EachText(func(field string, text *string) {
		if !hasVariables(*text) {
			return
		}
		count++
		high, low := byte(count>>8), byte(count)
		switch field {
		case "addresses":
			*text = fmt.Sprintf("198.18.%d.%d/15", high, low)
		case "macaddress":
			*text = fmt.Sprintf("02:00:5e:00:%02x:%02x", high, low)
		case "gateway6":
			*text = "2001:db8::1"
		default: // this address is also valid as a host, domain or interface name
			*text = "192.0.2.1"
		}
	})
}

// useAddressSamples replaces each of the fields that contains variables with a sample address. The
// sample is IPv6 if one of the literal fields is, because a route or rule cannot mix IP versions.
func useAddressSamples(hasVariables func(string) bool, fields ...*string) {
	sample := "192.0.2.1"
	isLiteralIPv6 := func(f *string) bool { return !hasVariables(*f) && strings.Contains(*f, ":") }
	if slices.ContainsFunc(fields, isLiteralIPv6) {
		sample = "2001:db8::1"
	}
	for _, f := range fields {
		if hasVariables(*f) {
			*f = sample
		}
	}
}
