package initcmd

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// A firewall holds this server's packet filter, as far as init understands it.
type firewall struct {
	chains     map[string]chain // by "FAMILY TABLE CHAIN"
	unreadable error            // why some may be missing
}

type chain struct {
	hook  string // empty unless the kernel calls the chain itself
	drops bool   // by its policy
	rules []rule
}

type rule struct {
	conditions []condition
	verdict    string // accept, drop, reject, return, jump or goto; any other goes on to the next rule
	target     string // the chain of jump and goto
}

// A condition compares a field of a packet with names, numbers, ranges, prefixes or patterns such as en*.
// The zero value stands for one that init does not understand.
type condition struct {
	field   string
	values  []string
	negated bool
}

// A packet holds the fields that are known, by their names in nftables, and its label and hook.
type packet map[string]string

// newPacket returns the first packet of a connection.
func newPacket(label, hook string, fields packet) packet {
	p := packet{"label": label, "hook": hook, "nfproto": "ipv4", "sport": "49152", "state": "new", "status": "none"}
	maps.Copy(p, fields)
	return p
}

// A fate is the set of what may happen to a packet. It has several members after a condition that cannot be decided.
type fate int

const (
	accepted fate = 1 << iota
	dropped
	returned
	continued
)

// warning returns "" if all the packets pass.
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

// filter passes a packet through the chains of its hooks, each of which must accept it.
func (w firewall) filter(p packet) fate {
	result := accepted
	for name, c := range w.chains {
		arrives := c.hook == "prerouting" && p["hook"] != "output"
		if c.hook != p["hook"] && !arrives {
			continue
		}
		got := w.follow(name, p)
		if got&returned != 0 && c.drops {
			got = got&^returned | dropped
		}
		if got == dropped {
			return dropped
		}
		result |= got & dropped
	}
	return result
}

// follow passes a packet through one chain. The kernel refuses chains that form a loop.
func (w firewall) follow(name string, p packet) (result fate) {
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
		case "jump":
			if got = w.follow(r.target, p); got&returned != 0 {
				got = got&^returned | continued
			}
		}
		result |= got &^ continued
		if certain && got&continued == 0 {
			return result
		}
	}
	return result | returned
}

func (r rule) matches(p packet) (possible, certain bool) {
	certain = true
	for _, c := range r.conditions {
		value := p[c.field]
		if value == "" {
			certain = false
		} else if slices.ContainsFunc(c.values, func(pattern string) bool { return covers(pattern, value) }) == c.negated {
			return false, true
		}
	}
	return true, certain
}

func covers(pattern, value string) bool {
	if start, ok := strings.CutSuffix(pattern, "*"); ok {
		return strings.HasPrefix(value, start)
	}
	first, last, isRange := strings.Cut(pattern, "-")
	if address, err := netip.ParseAddr(value); err == nil {
		if prefix, err := netip.ParsePrefix(pattern); err == nil {
			return prefix.Contains(address)
		}
		low, _ := netip.ParseAddr(first)
		high, _ := netip.ParseAddr(last)
		return pattern == value || low.Compare(address) <= 0 && address.Compare(high) <= 0
	}
	if port, err := strconv.Atoi(value); err == nil && isRange {
		low, _ := strconv.Atoi(first)
		high, _ := strconv.Atoi(last)
		return low <= port && port <= high
	}
	return strings.EqualFold(pattern, value)
}
