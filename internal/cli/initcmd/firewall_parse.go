package initcmd

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// An nftObject is a chain, rule or set in the format of libnftables-json(5).
type nftObject struct {
	Family, Table, Name, Chain, Hook, Policy string

	Expr []map[string]any
	Elem []any
}

// addNFTables adds the chains and rules in the output of "nft --json list ruleset" to w.
func (w firewall) addNFTables(output []byte) error {
	var ruleset struct {
		Nftables []struct{ Chain, Rule, Set nftObject }
	}
	if err := json.Unmarshal(output, &ruleset); err != nil {
		return fmt.Errorf("reading the output of nft: %w", err)
	}
	sets := map[string][]any{}
	for _, item := range ruleset.Nftables { // chains and sets precede the rules that use them
		// An item is at most one of a rule, a chain and a set.
		family := cmp.Or(item.Rule.Family, item.Chain.Family, item.Set.Family)
		table := family + " " + cmp.Or(item.Rule.Table, item.Chain.Table, item.Set.Table) + " "
		switch {
		case family != "ip" && family != "inet":
			continue // only the tables for IPv4 are modeled
		case item.Set.Name != "":
			sets[table+"@"+item.Set.Name] = item.Set.Elem
		case item.Chain.Name != "":
			w.chains[table+item.Chain.Name] = chain{hook: item.Chain.Hook, drops: item.Chain.Policy == "drop"}
		default:
			w.addRules(table+item.Rule.Chain, nftTable{table, sets}.rules(item.Rule.Expr)...)
		}
	}
	return nil
}

func (w firewall) addRules(name string, rules ...rule) {
	c := w.chains[name]
	c.rules = append(c.rules, rules...)
	w.chains[name] = c
}

// An nftTable is the scope in which a rule's references to chains and named sets are resolved.
type nftTable struct {
	prefix string           // "FAMILY TABLE "
	sets   map[string][]any // the elements of each set, by "FAMILY TABLE @NAME"
}

// rules translates the statements of one rule. A verdict map becomes a rule for each of its entries.
func (t nftTable) rules(statements []map[string]any) (all []rule) {
	var r rule
	for _, statement := range statements {
		for kind, body := range statement {
			switch kind {
			case "counter", "log": // these do not affect the verdict
			case "accept", "drop", "reject", "return", "jump", "goto":
				r.verdict, r.target = kind, t.prefix+fmt.Sprint(jsonAt(body, "target"))
			case "match":
				r.conditions = append(r.conditions, t.conditions(jsonAt(body, "left"), jsonAt(body, "op"), jsonAt(body, "right"))...)
			case "vmap":
				all = append(all, t.verdictMapRules(body, r.conditions)...)
			case "xt": // an iptables match or target, of which nft shows only the name
				// An empty condition stands for a test that is not understood, and may or may not match.
				if jsonAt(body, "name") == "REJECT" {
					r.verdict = "reject"
				} else if jsonAt(body, "name") != "comment" {
					r.conditions = append(r.conditions, condition{})
				}
			default: // an unknown statement makes it uncertain whether the rule matches
				r.conditions = append(r.conditions, condition{})
			}
		}
	}
	return append(all, r)
}

// verdictMapRules returns one rule for each entry of an nftables vmap statement. precedingConditions
// holds the conditions that come before the statement in its nftables rule.
func (t nftTable) verdictMapRules(vmap any, precedingConditions []condition) (all []rule) {
	entries, _ := jsonAt(vmap, "data", "set").([]any)
	if entries == nil {
		// The statement refers to a named map, whose entries are not read. It may accept or drop any packet.
		unknown := []condition{{}}
		return []rule{{conditions: unknown, verdict: "accept"}, {conditions: unknown, verdict: "drop"}}
	}
	for _, entry := range entries {
		if pair, _ := entry.([]any); len(pair) == 2 { // a key and its verdict
			verdict, _ := pair[1].(map[string]any)
			mapped := t.rules([]map[string]any{verdict})[0]
			mapped.conditions = slices.Concat(precedingConditions, t.conditions(jsonAt(vmap, "key"), "==", pair[0]))
			all = append(all, mapped)
		}
	}
	return all
}

// conditions translates an nftables comparison. Comparing a header's field, as in "tcp dport 80", implies a
// second condition: that the packet has that header. An unsupported comparison becomes a condition
// with an empty field name, which may or may not match a packet.
func (t nftTable) conditions(left, operator, right any) (all []condition) {
	field, _ := cmp.Or(jsonAt(left, "meta", "key"), jsonAt(left, "ct", "key"), jsonAt(left, "payload", "field")).(string)
	switch header, _ := jsonAt(left, "payload", "protocol").(string); header {
	case "", "th": // no header, or the transport header of any protocol
	case "ip":
		field = strings.Replace(field, "protocol", "l4proto", 1)
	case "ip6":
		all = append(all, condition{field: "nfproto", values: []string{"ipv6"}})
	case "ether", "vlan":
		field = ""
	default:
		all = append(all, condition{field: "l4proto", values: []string{header}})
	}
	if field == "iif" || field == "oif" {
		field += "name"
	}
	if !slices.Contains([]any{"==", "!=", "in"}, operator) {
		field = ""
	}
	return append(all, condition{field: field, values: t.values(right), negated: operator == "!="})
}

// values flattens the right side of an nftables comparison into patterns such as "80", "1024-65535" and
// "10.0.0.0/8". It expands both anonymous and named sets.
func (t nftTable) values(v any) (all []string) {
	switch v := v.(type) {
	case []any:
		for _, element := range v {
			all = append(all, t.values(element)...)
		}
		return all
	case map[string]any:
		switch {
		case v["range"] != nil:
			return []string{strings.Join(t.values(v["range"]), "-")}
		case v["prefix"] != nil:
			return []string{fmt.Sprint(jsonAt(v, "prefix", "addr"), "/", jsonAt(v, "prefix", "len"))}
		case v["elem"] != nil:
			return t.values(jsonAt(v, "elem", "val"))
		}
		return t.values(v["set"])
	}
	if elements, ok := t.sets[t.prefix+fmt.Sprint(v)]; ok {
		return t.values(elements)
	}
	return []string{fmt.Sprint(v)}
}

// jsonAt returns the value at a path in decoded JSON, or nil.
func jsonAt(v any, path ...string) any {
	for _, key := range path {
		object, _ := v.(map[string]any)
		v = object[key]
	}
	return v
}

var (
	// iptablesOption matches one option in an iptables rule. Its groups are the "! " that may negate the
	// option, the option's name, and its first value, if any.
	iptablesOption = regexp.MustCompile(`(! )?(--?[A-Za-z][\w-]*)(?: ("(?:[^"\\]|\\.)*"|[^-!\s]\S*))?`)
	// iptablesFields maps iptables options to the fields of a packet.
	iptablesFields = map[string]string{
		"-i": "iifname", "-o": "oifname", "-s": "saddr", "-d": "daddr", "-p": "l4proto", "--dst-type": "addrtype",
		"--sport": "sport", "--sports": "sport", "--dport": "dport", "--dports": "dport", "--ctstate": "state", "--state": "state",
	}
	// iptablesValues converts iptables' syntax for ranges and wildcards to that of nftables.
	iptablesValues = strings.NewReplacer(":", "-", "+", "*")
)

// addIPTables adds the chains and rules in the output of iptables-save to w, under the given family.
func (w firewall) addIPTables(family, output string) {
	var table string
	for line := range strings.Lines(output) {
		words := append(strings.Fields(line), "", "") // padded, so that words[0] and words[1] exist
		switch {
		case strings.HasPrefix(line, "*"): // *TABLE
			table = family + " " + words[0][1:] + " "
		case strings.HasPrefix(line, ":"): // :CHAIN POLICY [COUNTERS]
			name := words[0][1:]
			c := chain{drops: words[1] == "DROP"}
			if words[1] != "-" { // only a built-in chain has a policy, and it is named after its hook
				c.hook = strings.ToLower(name)
			}
			w.chains[table+name] = c
		case words[0] == "-A": // -A CHAIN OPTIONS...
			w.addRules(table+words[1], w.parseIPTablesRule(table, line))
		}
	}
}

// parseIPTablesRule translates one "-A" line of iptables-save. The argument table has the form
// "FAMILY TABLE ", and is the prefix of the keys under which w.chains holds that table's chains.
func (w firewall) parseIPTablesRule(table, line string) (r rule) {
	for _, m := range iptablesOption.FindAllStringSubmatch(line, -1) {
		negated, option, value := m[1] != "", m[2], m[3]
		switch option {
		case "-A", "-m", "--comment": // these options put no condition on the packet
		case "-j", "-g": // the rest of the line holds only the target's own options
			r.verdict, r.target = strings.ToLower(value), table+value
			if _, isChain := w.chains[r.target]; isChain {
				r.verdict = "jump"
				if option == "-g" {
					r.verdict = "goto"
				}
			}
			return r
		default:
			values := strings.Split(iptablesValues.Replace(value), ",")
			r.conditions = append(r.conditions, condition{field: iptablesFields[option], values: values, negated: negated})
		}
	}
	return r
}
