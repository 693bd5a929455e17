package initcmd

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// A firewall is a model of this server's nftables and iptables rules, as far as init understands them.
// It predicts whether the packets that machines need would get through.
type firewall struct {
	chains     map[string]chain // by "FAMILY TABLE CHAIN"
	unreadable error            // the error from reading the rules; if it is set, chains may be missing
}

type chain struct {
	hook  string // the netfilter hook of a base chain, such as "input"; empty for other chains
	drops bool   // the chain's default policy is to drop
	rules []rule
}

type rule struct {
	conditions []condition
	verdict    string // accept, drop, reject, return, jump or goto; any other value continues with the next rule
	target     string // the chain that jump and goto lead to
}

// A condition compares a field of a packet with names, numbers, ranges, prefixes or patterns such as en*.
// The zero value stands for a condition that init does not understand, which may or may not match.
type condition struct {
	field   string
	values  []string
	negated bool
}

// A packet maps the nftables names of a packet's fields to their values. A missing field is unknown.
// The extra key "label" names the packet in warnings, and "hook" is the netfilter hook that it passes.
type packet map[string]string

// newPacket returns the first IPv4 packet of a connection, with an ephemeral source port. The given
// fields override those defaults.
func newPacket(label, hook string, fields packet) packet {
	p := packet{"label": label, "hook": hook, "nfproto": "ipv4", "sport": "49152", "state": "new", "status": "none"}
	maps.Copy(p, fields)
	return p
}

// outcomes is a bit set of what may happen to a packet. More than one bit is set if the result depends
// on a condition that init cannot evaluate.
type outcomes int

const (
	accepted outcomes = 1 << iota
	dropped
	returned  // the packet leaves the chain, neither accepted nor dropped
	continued // the packet goes on to the chain's next rule
)

// replace returns the set with oldOutcome replaced by newOutcome. A set without oldOutcome is unchanged.
func (set outcomes) replace(oldOutcome, newOutcome outcomes) outcomes {
	if set&oldOutcome == 0 {
		return set
	}
	return set&^oldOutcome | newOutcome
}

// warning returns a warning that names the packets that the firewall drops or may drop. It returns ""
// if all packets certainly pass.
func (w firewall) warning(traffic []packet) string {
	var blocked, unchecked []string
	for _, p := range traffic {
		switch result := w.filter(p); {
		case result == dropped:
			blocked = append(blocked, p["label"])
		case result&dropped != 0, w.unreadable != nil:
			unchecked = append(unchecked, p["label"])
		}
	}
	var findings []string
	if len(blocked) > 0 {
		findings = append(findings, "blocks "+strings.Join(blocked, ", ")+", which machines need")
	}
	if len(unchecked) > 0 {
		reason := "init does not understand all its rules"
		if w.unreadable != nil {
			reason = w.unreadable.Error()
		}
		findings = append(findings, fmt.Sprintf("is unchecked for %s (%s)", strings.Join(unchecked, ", "), reason))
	}
	if len(findings) == 0 {
		return ""
	}
	return "this server's firewall " + strings.Join(findings, ", and ") + `; see "Open the ports" in the production guide`
}

// filter passes a packet through every base chain that sees it, each of which must accept it. The result
// is accepted, dropped, or both if the packet may be dropped.
func (w firewall) filter(p packet) outcomes {
	result := accepted
	for name, c := range w.chains {
		// Every incoming packet also passes the prerouting hook.
		passesPrerouting := c.hook == "prerouting" && p["hook"] != "output"
		if c.hook != p["hook"] && !passesPrerouting {
			continue
		}
		got := w.follow(name, p)
		if c.drops { // a packet without a verdict gets the chain's policy
			got = got.replace(returned, dropped)
		}
		if got == dropped {
			return dropped
		}
		result |= got & dropped // remember if this chain may drop the packet
	}
	return result
}

// follow passes a packet through the named chain, and returns all possible outcomes. The recursion ends,
// because the kernel refuses chains that form a loop.
func (w firewall) follow(name string, p packet) (result outcomes) {
	for _, r := range w.chains[name].rules {
		possible, certain := r.matches(p)
		if !possible {
			continue
		}
		got := continued
		switch r.verdict {
		case "accept":
			got = accepted
		case "drop", "reject":
			got = dropped
		case "return":
			got = returned
		case "goto":
			got = w.follow(r.target, p)
		case "jump": // unlike goto, a jump comes back to this chain
			got = w.follow(r.target, p).replace(returned, continued)
		}
		// Collect the rule's final outcomes. Later rules matter only if the packet can get past this rule.
		result |= got &^ continued
		if certain && got&continued == 0 {
			return result
		}
	}
	return result | returned
}

// matches reports whether the rule may match p, and whether that answer is certain. It is uncertain if
// the rule tests a field that p lacks.
func (r rule) matches(p packet) (possible, certain bool) {
	certain = true
	for _, c := range r.conditions {
		value := p[c.field]
		if value == "" {
			certain = false
			continue
		}
		isListed := slices.ContainsFunc(c.values, func(pattern string) bool { return matchesPattern(pattern, value) })
		if isListed == c.negated { // the condition is false
			return false, true
		}
	}
	return true, certain
}

// matchesPattern reports whether the value of a packet's field matches a pattern from a rule: a wildcard
// such as en*, an address prefix, a range of addresses or ports, or a literal.
func matchesPattern(pattern, value string) bool {
	if start, ok := strings.CutSuffix(pattern, "*"); ok {
		return strings.HasPrefix(value, start)
	}
	first, last, isRange := strings.Cut(pattern, "-")
	if address, err := netip.ParseAddr(value); err == nil {
		if prefix, err := netip.ParsePrefix(pattern); err == nil {
			return prefix.Contains(address)
		}
		// If the pattern is no range of addresses, parsing fails and leaves invalid addresses.
		low, _ := netip.ParseAddr(first)
		high, _ := netip.ParseAddr(last)
		inRange := low.Compare(address) <= 0 && address.Compare(high) <= 0 // false if high is invalid
		return pattern == value || inRange
	}
	if port, err := strconv.Atoi(value); err == nil && isRange {
		low, _ := strconv.Atoi(first)
		high, _ := strconv.Atoi(last)
		return low <= port && port <= high
	}
	return strings.EqualFold(pattern, value)
}
