package initcmd

import (
	"errors"
	"strings"
	"testing"
)

const allPorts = "67/udp, 69/udp, 4011/udp, 80/tcp, 5672/tcp, 8443/tcp"

func checkFirewall(t *testing.T, name string, w firewall, want string) {
	t.Helper()
	o, f := options{iface: "eno2"}, newServer()
	f.device = o.iface
	p := mustDecide(t, o, f)
	got := w.warning(p.traffic(o, f))
	if (got == "") != (want == "") || !strings.Contains(got, want) {
		t.Errorf("%s: got %q, want %q", name, got, want)
	}
}

func TestIPTables(t *testing.T) {
	const ufw = `:INPUT DROP [0:0]
:ufw-not-local - [0:0]
:ufw-user-input - [0:0]
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p udp -m udp --sport 67 --dport 68 -j ACCEPT
-A INPUT -j ufw-not-local
-A INPUT -j ufw-user-input
-A INPUT -m limit --limit 3/min -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -m addrtype --dst-type BROADCAST -j RETURN
-A ufw-not-local -j DROP
-A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT
`
	for rules, want := range map[string]string{
		ufw: "blocks " + allPorts + ", which",
		ufw + `-A ufw-user-input -i en+ -m comment --comment "not -j DROP" -j ACCEPT`:    "",
		ufw + "-A ufw-user-input -s 10.77.0.0/24 -j ACCEPT":                              "blocks 67/udp, which",
		ufw + "-A ufw-user-input -p udp -m multiport --dports 67:69,4011 -j ACCEPT":      "blocks 80/tcp, 5672/tcp, 8443/tcp, which",
		ufw + "-A ufw-user-input -m set --match-set friends src -j ACCEPT":               "is unchecked for " + allPorts,
		":INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]":                                       "",
		":INPUT ACCEPT [0:0]\n-A INPUT ! -i eno2 -j DROP":                                "",
		":INPUT ACCEPT [0:0]\n-A INPUT -p udp --dport 69 -j REJECT --reject-with icmp-x": "blocks 69/udp, which",
		":OUTPUT DROP [0:0]": "blocks outgoing UDP",
	} {
		w := firewall{chains: map[string]chain{}}
		w.addIPTables("ip", "*filter\n"+rules+"\nCOMMIT\n")
		checkFirewall(t, rules, w, want)
	}
}

func TestNFTables(t *testing.T) {
	const (
		state = `{"vmap": {"key": {"ct": {"key": "state"}},
			"data": {"set": [["invalid", {"drop": null}], ["new", {"jump": {"target": "zone"}}]]}}}`
		reject = `{"reject": {"type": "icmpx", "expr": "admin-prohibited"}}`
		accept = `, {"counter": {"packets": 0}}, {"accept": null}`
	)
	match := func(left, right string) string {
		return `{"match": {"op": "==", "left": ` + left + `, "right": ` + right + `}}`
	}
	for zone, want := range map[string]string{
		match(`{"meta": {"key": "iif"}}`, `"lo"`) + accept:                                     "blocks " + allPorts + ", which",
		match(`{"meta": {"key": "iifname"}}`, `"en*"`) + accept:                                "",
		match(`{"meta": {"key": "mark"}}`, `1`) + accept:                                       "is unchecked for " + allPorts,
		match(`{"payload": {"protocol": "udp", "field": "dport"}}`, `"@ports"`) + accept:       "blocks 80/tcp, 5672/tcp, 8443/tcp, which",
		match(`{"payload": {"protocol": "th", "field": "dport"}}`, `{"set": [80]}`) + accept:   "4011/udp, 5672/tcp",
		match(`{"payload": {"protocol": "icmpv6", "field": "type"}}`, `"echo-reply"`) + accept: "blocks " + allPorts + ", which",
		match(`{"payload": {"protocol": "ip", "field": "saddr"}}`,
			`{"prefix": {"addr": "10.0.0.0", "len": 8}}`) + accept: "blocks 67/udp, which",
	} {
		// As with firewalld, the policy accepts, and the last rule rejects.
		ruleset := strings.ReplaceAll(`{"nftables": [{"metainfo": {}}, {"table": {"family": "inet", "name": "site"}},
			{"set": {TABLE, "name": "ports", "elem": [4011, {"range": [67, 69]}]}},
			{"chain": {TABLE, "name": "in", "hook": "input", "policy": "accept"}}, {"chain": {TABLE, "name": "zone"}},
			{"chain": {"family": "ip6", "table": "site", "name": "in", "hook": "input", "policy": "drop"}},
			{"rule": {TABLE, "chain": "in", "expr": [`+state+`]}}, {"rule": {TABLE, "chain": "in", "expr": [`+reject+`]}},
			{"rule": {TABLE, "chain": "zone", "expr": [`+zone+`]}}]}`, "TABLE", `"family": "inet", "table": "site"`)
		w := firewall{chains: map[string]chain{}}
		if err := w.addNFTables([]byte(ruleset)); err != nil {
			t.Fatal(err)
		}
		checkFirewall(t, zone, w, want)
	}
}

func TestUnreadableFirewallIsUnchecked(t *testing.T) {
	checkFirewall(t, "none", firewall{}, "")
	checkFirewall(t, "unreadable", firewall{unreadable: errors.New("no nft")}, "is unchecked for "+allPorts)
}
