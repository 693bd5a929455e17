package resource

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

const beyondResource = `
network:
  ethernets:
    eno1:
      match: {driver: [ice, i40e]}
      wakeonlan: true
      addresses:
      - 192.0.2.10/24: {lifetime: 0}
      - 192.0.2.11/24
      routes:
      - {to: 10.0.0.0/8, type: blackhole}
  vlans:
    eno1.20: {id: "20", link: eno1, critical: true}
  bridges:
    br0: {interfaces: [vx0], parameters: {priority: 10}}
  tunnels:
    vx0: {mode: vxlan, id: 4000000}
`

func TestUnsupportedKeysAreListedWithTypos(t *testing.T) {
	text := strings.Replace(beyondResource, "critical: true",
		"critical: true, dhpc4: true, criticl: true, colour: red", 1)
	_, err := declareNetwork(text)
	const at, key = "resources[0].network.", ": this netplan key is not supported in a network resource"
	for _, want := range []string{
		"n:5: " + at + "ethernets.eno1.match.driver: netplan's list of drivers is not supported",
		"n:6: " + at + "ethernets.eno1.wakeonlan" + key,
		"n:8: " + at + "ethernets.eno1.addresses[0]: netplan's options of an address are not supported",
		"n:11: " + at + "ethernets.eno1.routes[0].type" + key,
		"n:13: " + at + "vlans.eno1.20.critical" + key,
		"n:13: " + at + `vlans.eno1.20.dhpc4: unknown field; did you mean "dhcp4"?`,
		"n:13: " + at + `vlans.eno1.20.criticl: unknown field; did you mean "critical"?`,
		"n:13: " + at + "vlans.eno1.20.colour: unknown field; valid fields are",
		"n:15: " + at + "bridges.br0.parameters.priority" + key,
		"n:16: " + at + "tunnels" + key,
	} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("no %q in\n%v", want, err)
		}
	}
	_, err = ParseNetwork("n", []byte(text))
	if got := fmt.Sprint(err); strings.Count(got, "n:13: network.vlans.eno1.20.") != 3 ||
		strings.Count(got, "\n") != 2 {
		t.Errorf("an installation must refuse the three typos and nothing else:\n%v", err)
	}
}

func TestUnsupportedKeysArePassedOn(t *testing.T) {
	f, err := ParseNetwork("n", []byte(beyondResource))
	if err != nil {
		t.Fatal(err)
	}
	const want = `{"network":{"bridges":{"br0":{"interfaces":["vx0"],"parameters":{"priority":10,"stp":true}}},` +
		`"ethernets":{"eno1":{"addresses":[{"192.0.2.10/24":{"lifetime":0}},"192.0.2.11/24"],` +
		`"match":{"driver":["ice","i40e"]},` +
		`"routes":[{"to":"10.0.0.0/8","type":"blackhole"}],"wakeonlan":true}},` +
		`"tunnels":{"vx0":{"id":4000000,"mode":"vxlan"}},` +
		`"version":2,"vlans":{"eno1.20":{"critical":true,"id":20,"link":"eno1"}}}}`
	if diff := cmp.Diff(want, strings.Join(strings.Fields(string(f.Netplan())), "")); diff != "" {
		t.Error(diff)
	}
	var lines []int
	for _, e := range append(f.Unchecked, f.Unsupported...) {
		lines = append(lines, e.Line)
	}
	if fmt.Sprint(lines, f.Ethernets["eno1"].Addresses) != "[5 6 8 11 13 15 16 15] [192.0.2.10/24 192.0.2.11/24]" {
		t.Errorf("%v\n%v\n%+v", f.Unchecked, f.Unsupported, f.Ethernets)
	}
}

// The decoder lists only 100 flaws at a time.
func TestManyUnsupportedKeysHideNothing(t *testing.T) {
	text := "ethernets:\n"
	for i := range 300 {
		text += fmt.Sprintf("  eth%d: {emit-lldp: true}\n", i)
	}
	if f, err := ParseNetwork("n", []byte(text)); err != nil || strings.Count(string(f.Netplan()), "emit-lldp") != 300 {
		t.Errorf("some keys were dropped, or %v", err)
	}
	_, err := ParseNetwork("n", []byte(text+"  last: {mut: 9000}\n"))
	if !strings.HasPrefix(fmt.Sprint(err), "n:302: ethernets.last.mut: unknown field") {
		t.Errorf("a typo after them: %v", err)
	}
}

func TestNetworkFilesThatAreRefused(t *testing.T) {
	const nic, key = "ethernets: {eno1: {dhcp4: true}}\n", "hunter2hunter2hunter2hunter2hunter2hunter2A="
	for text, want := range map[string]string{
		"":                               "not a network configuration",
		"version: 1\nconfig: [{a: b}]\n": "n:1: version: must be 2",
		`{"ethernets": {"a": {"mtu": 1500, "mtu": 9000}}}`:         "appears more than once",
		"ethernets: {a: {match: {name: a, wakeonlan: true}}}":      "match.wakeonlan: unknown field",
		"ethernets: {a: {nameservers: {addresses: [{b: c}]}}}":     "must be a quoted string",
		"ethernets: {a: {wakeonlan: true, addresses: [10.0.0.1]}}": "with a prefix length",
		"ethernets: {a: {auth: {password: hunter2}}}":              "ethernets.a.auth.password: is a secret",
		nic + "tunnels: {wg0: {key: " + key + "}}":                 "n:2: tunnels.wg0.key: is a secret",

		nic + "tunnels: {wg0: {key: /etc/wg.key, peers: [{keys: {public: " + key + "}}]}}": "<nil>",
	} {
		_, err := ParseNetwork("n", []byte(text))
		if !strings.Contains(fmt.Sprint(err), want) || strings.Contains(fmt.Sprint(err), "hunter2") {
			t.Errorf("%s: got %v, want %s", text, err, want)
		}
	}
}
