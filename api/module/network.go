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
	var count int
	var to *string
	(&resource.Resource{Network: n}).EachText(func(field string, text *string) {
		if field == "to" { // its IP version must agree with that of via, which follows
			to = text
			return
		}
		if field == "via" && varies(*to) {
			if *to = "192.0.2.0/24"; strings.Contains(*text, ":") && !varies(*text) {
				*to = "2001:db8::/64"
			}
		}
		if !varies(*text) {
			return
		}
		switch count++; {
		case field == "addresses":
			*text = fmt.Sprintf("198.18.%d.%d/15", count>>8&255, count&255)
		case field == "macaddress":
			*text = fmt.Sprintf("02:00:5e:00:%02x:%02x", count>>8&255, count&255)
		case field == "gateway6", field == "via" && strings.Contains(*to, ":"):
			*text = "2001:db8::1"
		default: // also valid as a name
			*text = "192.0.2.1"
		}
	})
}
