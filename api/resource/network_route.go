package resource

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// A Route is a static route. If Via is empty, the destination is reached without a gateway.
type Route struct {
	To     string `json:"to"` // a prefix, an address, or "default"
	Via    string `json:"via,omitempty"`
	From   string `json:"from,omitempty"`  // the preferred source address
	Scope  string `json:"scope,omitempty"` // see EffectiveScope
	OnLink Flag   `json:"on-link,omitempty"`
	Metric Number `json:"metric,omitempty"`
	Table  Number `json:"table,omitempty"`
	MTU    Number `json:"mtu,omitempty"`
}

// The scopes of a route.
const (
	ScopeGlobal = "global"
	ScopeLink   = "link"
	ScopeHost   = "host"
)

// MainTable is the number of the kernel's main routing table, the default for routes and rules.
const MainTable = 254

// IsIPv6 reports whether r is an IPv6 route. r must come from AllRoutes, which replaces the
// destination "default" with 0.0.0.0/0 or ::/0.
func (r Route) IsIPv6() bool { return isIPv6(r.To) }

// EffectiveScope returns Scope or its default, which depends on whether the route has a gateway.
func (r Route) EffectiveScope() string {
	if r.Via == "" {
		return cmp.Or(r.Scope, ScopeLink)
	}
	return cmp.Or(r.Scope, ScopeGlobal)
}

// EffectiveMetric returns Metric or the kernel's default.
func (r Route) EffectiveMetric() Number {
	if r.IsIPv6() {
		return cmp.Or(r.Metric, 1024)
	}
	return r.Metric
}

// AllRoutes returns Routes, followed by a default route each for Gateway4 and Gateway6. Addresses
// are in canonical form, and every destination is a prefix.
func (s *LinkSettings) AllRoutes() []Route {
	all := slices.Clone(s.Routes)
	for _, gateway := range []string{s.Gateway4, s.Gateway6} {
		if gateway != "" {
			all = append(all, Route{To: "default", Via: gateway})
		}
	}
	for i := range all {
		all[i] = all[i].canonical()
	}
	return all
}

// canonical returns r with its addresses in canonical form and its destination as a prefix. Invalid
// fields stay unchanged, so that validation can quote them.
func (r Route) canonical() Route {
	// The gateway or the source address decides the IP version of a default route.
	switch address := cmp.Or(r.Via, r.From); {
	case r.To != "default" || address == "":
		r.To = canonicalPrefix(r.To)
	case isIPv6(address):
		r.To = "::/0"
	default:
		r.To = "0.0.0.0/0"
	}
	if from, err := netip.ParseAddr(r.From); err == nil {
		r.From = from.String()
	}
	switch via, err := netip.ParseAddr(r.Via); {
	case err != nil: // there is no gateway, or it is invalid
	case via.IsUnspecified() && via.Is6() == r.IsIPv6(): // cloud providers write 0.0.0.0 or :: for no gateway
		r.Via, r.Scope = "", cmp.Or(r.Scope, ScopeLink)
	default:
		r.Via = via.String()
	}
	return r
}

// String returns the route as the arguments of ip-route(8).
func (r Route) String() string {
	return r.To + ipArgument("via", r.Via) + ipArgument("src", r.From) + ipArgument("scope", r.Scope) +
		ipArgument("metric", r.Metric) + ipArgument("table", r.Table) + ipArgument("mtu", r.MTU)
}

// A RoutingRule selects the routing table for the packets that match all of its non-empty fields.
type RoutingRule struct {
	From  string `json:"from,omitempty"` // a prefix or an address
	To    string `json:"to,omitempty"`
	Table Number `json:"table,omitempty"`
	// Priority orders the rules, lowest first. A rule without a priority precedes the existing rules.
	Priority      *Number `json:"priority,omitempty"`
	Mark          Number  `json:"mark,omitempty"`
	TypeOfService Number  `json:"type-of-service,omitempty"`
}

// IsIPv6 reports whether r is an IPv6 rule.
func (r RoutingRule) IsIPv6() bool { return isIPv6(r.From + r.To) }

// String returns the rule as the arguments of ip-rule(8). NetworkManager reads the same form.
func (r RoutingRule) String() (text string) {
	if r.Priority != nil {
		text = fmt.Sprint("priority ", *r.Priority)
	}
	text += ipArgument("from", r.From) + ipArgument("to", r.To) + ipArgument("fwmark", r.Mark)
	if r.TypeOfService != 0 {
		text += fmt.Sprintf(" tos %#x", int(r.TypeOfService))
	}
	return strings.TrimSpace(text + ipArgument("table", cmp.Or(r.Table, MainTable)))
}

// ipArgument returns " NAME VALUE" for a command line of ip(8), or "" if value is the zero value.
func ipArgument[T string | Number](name string, value T) string {
	var zero T
	if value == zero {
		return ""
	}
	return fmt.Sprintf(" %s %v", name, value)
}

func isIPv6(address string) bool { return strings.Contains(address, ":") }

// parseAddress parses an IP address without a zone.
func parseAddress(text string) (a netip.Addr, ok bool) {
	a, err := netip.ParseAddr(text)
	return a, err == nil && a.Zone() == ""
}

// parseNetworkOrHost parses a prefix or an address, as netplan does. An address becomes a /32 or
// /128, and the host bits of a prefix are cleared. For any other text, the result is not valid.
func parseNetworkOrHost(text string) netip.Prefix {
	if a, ok := parseAddress(text); ok {
		return netip.PrefixFrom(a, a.BitLen())
	}
	p, _ := netip.ParsePrefix(text)
	return p.Masked()
}

// canonicalPrefix formats a prefix or an address as a canonical prefix. Other text stays unchanged.
func canonicalPrefix(text string) string {
	if p := parseNetworkOrHost(text); p.IsValid() {
		return p.String()
	}
	return text
}
