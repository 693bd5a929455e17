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

// addNFTables reads the output of nft --json list ruleset.
func (w firewall) addNFTables(output []byte) error {
	var ruleset struct {
		Nftables []struct{ Chain, Rule, Set nftObject }
	}
	if err := json.Unmarshal(output, &ruleset); err != nil {
		return fmt.Errorf("reading the output of nft: %w", err)
	}
	sets := map[string][]any{}
	for _, item := range ruleset.Nftables { // chains and sets precede the rules that use them
		o := item.Rule
		table := cmp.Or(o.Family, item.Chain.Family, item.Set.Family) + " " + cmp.Or(o.Table, item.Chain.Table, item.Set.Table) + " "
		switch {
		case !strings.HasPrefix(table, "ip ") && !strings.HasPrefix(table, "inet "):
		case item.Set.Name != "":
			sets[table+"@"+item.Set.Name] = item.Set.Elem
		case item.Chain.Name != "":
			w.chains[table+item.Chain.Name] = chain{hook: item.Chain.Hook, drops: item.Chain.Policy == "drop"}
		default:
			w.addRules(table+o.Chain, nftTable{table, sets}.rules(o.Expr)...)
		}
	}
	return nil
}

func (w firewall) addRules(name string, rules ...rule) {
	c := w.chains[name]
	c.rules = append(c.rules, rules...)
	w.chains[name] = c
}

// An nftTable resolves the names in a rule.
type nftTable struct {
	prefix string // "FAMILY TABLE "
	sets   map[string][]any
}

// rules translates the statements of one rule. A verdict map becomes a rule for each of its entries.
func (t nftTable) rules(statements []map[string]any) (all []rule) {
	var r rule
	for _, statement := range statements {
		for kind, body := range statement {
			switch kind {
			case "counter", "log":
			case "accept", "drop", "reject", "return", "jump", "goto":
				r.verdict, r.target = kind, t.prefix+fmt.Sprint(member(body, "target"))
			case "match":
				r.conditions = append(r.conditions, t.conditions(member(body, "left"), member(body, "op"), member(body, "right"))...)
			case "vmap":
				entries, _ := member(body, "data", "set").([]any)
				if entries == nil { // a named map
					all = append(all, rule{conditions: []condition{{}}, verdict: "accept"}, rule{conditions: []condition{{}}, verdict: "drop"})
				}
				for _, entry := range entries {
					if pair, _ := entry.([]any); len(pair) == 2 {
						verdict, _ := pair[1].(map[string]any)
						mapped := t.rules([]map[string]any{verdict})[0]
						mapped.conditions = slices.Concat(r.conditions, t.conditions(member(body, "key"), "==", pair[0]))
						all = append(all, mapped)
					}
				}
			case "xt": // a match or a target of iptables, without its details
				if member(body, "name") == "REJECT" {
					r.verdict = "reject"
				} else if member(body, "name") != "comment" {
					r.conditions = append(r.conditions, condition{})
				}
			default:
				r.conditions = append(r.conditions, condition{})
			}
		}
	}
	return append(all, r)
}

// conditions translates a comparison. One with a header's field also requires that header.
func (t nftTable) conditions(left, operator, right any) (all []condition) {
	field, _ := cmp.Or(member(left, "meta", "key"), member(left, "ct", "key"), member(left, "payload", "field")).(string)
	switch header, _ := member(left, "payload", "protocol").(string); header {
	case "", "th":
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
			return []string{fmt.Sprint(member(v, "prefix", "addr"), "/", member(v, "prefix", "len"))}
		case v["elem"] != nil:
			return t.values(member(v, "elem", "val"))
		}
		return t.values(v["set"])
	}
	if elements, ok := t.sets[t.prefix+fmt.Sprint(v)]; ok {
		return t.values(elements)
	}
	return []string{fmt.Sprint(v)}
}

// member returns the value at a path in decoded JSON, or nil.
func member(v any, path ...string) any {
	for _, key := range path {
		object, _ := v.(map[string]any)
		v = object[key]
	}
	return v
}

var (
	// iptablesOption matches an option with its negation and its first value.
	iptablesOption = regexp.MustCompile(`(! )?(--?[A-Za-z][\w-]*)(?: ("(?:[^"\\]|\\.)*"|[^-!\s]\S*))?`)
	iptablesFields = map[string]string{
		"-i": "iifname", "-o": "oifname", "-s": "saddr", "-d": "daddr", "-p": "l4proto", "--dst-type": "addrtype",
		"--sport": "sport", "--sports": "sport", "--dport": "dport", "--dports": "dport", "--ctstate": "state", "--state": "state",
	}
	iptablesValues = strings.NewReplacer(":", "-", "+", "*")
)

// addIPTables reads the output of iptables-save.
func (w firewall) addIPTables(family, output string) {
	var table string
	for line := range strings.Lines(output) {
		words := append(strings.Fields(line), "", "")
		switch {
		case strings.HasPrefix(line, "*"):
			table = family + " " + words[0][1:] + " "
		case strings.HasPrefix(line, ":"):
			name := words[0][1:]
			c := chain{drops: words[1] == "DROP"}
			if words[1] != "-" { // only the kernel's own chains have a policy
				c.hook = strings.ToLower(name)
			}
			w.chains[table+name] = c
		case words[0] == "-A":
			w.addRules(table+words[1], w.parseIPTablesRule(table, line))
		}
	}
}

func (w firewall) parseIPTablesRule(table, line string) (r rule) {
	for _, m := range iptablesOption.FindAllStringSubmatch(line, -1) {
		negated, option, value := m[1] != "", m[2], m[3]
		switch option {
		case "-A", "-m", "--comment":
		case "-j", "-g": // only the target's own options follow
			r.verdict, r.target = strings.ToLower(value), table+value
			if _, isChain := w.chains[r.target]; isChain {
				r.verdict = map[string]string{"-j": "jump", "-g": "goto"}[option]
			}
			return r
		default:
			r.conditions = append(r.conditions, condition{iptablesFields[option], strings.Split(iptablesValues.Replace(value), ","), negated})
		}
	}
	return r
}
