package resource

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// A Route is a static route. Without Via, its destination is on the link.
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

// MainTable is the routing table of a route or rule that names none.
const MainTable = 254

// IsIPv6 reports the IP version of a route from AllRoutes.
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

// AllRoutes returns the routes, followed by those of Gateway4 and Gateway6, with their addresses
// in canonical form and every destination as a prefix.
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

// canonical leaves alone what is not valid.
func (r Route) canonical() Route {
	switch other := cmp.Or(r.Via, r.From); {
	case r.To != "default" || other == "":
		r.To = canonicalPrefix(r.To)
	case isIPv6(other):
		r.To = "::/0"
	default:
		r.To = "0.0.0.0/0"
	}
	if from, err := netip.ParseAddr(r.From); err == nil {
		r.From = from.String()
	}
	switch via, err := netip.ParseAddr(r.Via); {
	case err != nil:
	case via.IsUnspecified() && via.Is6() == r.IsIPv6(): // how cloud providers write "no gateway"
		r.Via, r.Scope = "", cmp.Or(r.Scope, ScopeLink)
	default:
		r.Via = via.String()
	}
	return r
}

// String returns the route as the arguments of ip-route(8).
func (r Route) String() string {
	return r.To + word("via", r.Via) + word("src", r.From) + word("scope", r.Scope) +
		word("metric", r.Metric) + word("table", r.Table) + word("mtu", r.MTU)
}

// A RoutingRule selects the routing table for packets that have all of its properties.
type RoutingRule struct {
	From  string `json:"from,omitempty"` // a prefix or an address
	To    string `json:"to,omitempty"`
	Table Number `json:"table,omitempty"`
	// Priority orders the rules, lowest first. Without it, the rule precedes those that exist.
	Priority      *Number `json:"priority,omitempty"`
	Mark          Number  `json:"mark,omitempty"`
	TypeOfService Number  `json:"type-of-service,omitempty"`
}

// IsIPv6 reports the rule's IP version.
func (r RoutingRule) IsIPv6() bool { return isIPv6(r.From + r.To) }

// String returns the rule as the arguments of ip-rule(8). NetworkManager reads the same form.
func (r RoutingRule) String() (text string) {
	if r.Priority != nil {
		text = fmt.Sprint("priority ", *r.Priority)
	}
	text += word("from", r.From) + word("to", r.To) + word("fwmark", r.Mark)
	if r.TypeOfService != 0 {
		text += fmt.Sprintf(" tos %#x", int(r.TypeOfService))
	}
	return strings.TrimSpace(text + word("table", cmp.Or(r.Table, MainTable)))
}

// word returns " NAME VALUE", or nothing for the zero value.
func word[T string | Number](name string, value T) string {
	var zero T
	if value == zero {
		return ""
	}
	return fmt.Sprintf(" %s %v", name, value)
}

func isIPv6(address string) bool { return strings.Contains(address, ":") }

// parseNetworkOrHost accepts what netplan does: an address stands for itself alone, and the bits
// after a prefix are ignored. The result is not valid for anything else.
func parseNetworkOrHost(text string) netip.Prefix {
	if a, err := netip.ParseAddr(text); err == nil && a.Zone() == "" {
		return netip.PrefixFrom(a, a.BitLen())
	}
	p, _ := netip.ParsePrefix(text)
	return p.Masked()
}

func canonicalPrefix(text string) string {
	if p := parseNetworkOrHost(text); p.IsValid() {
		return p.String()
	}
	return text
}
