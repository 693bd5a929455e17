package module

import (
	"strings"
	"testing"
)

func TestNetworkTakesPerNodeValues(t *testing.T) {
	const text = `
module: net
version: 1
place: {each_node: true}
values: {storage: ""}
resources:
- network:
    ethernets:
      a:
        match: {macaddress: "{{ node.labels.mac }}"}
        addresses: ["{{ node.address }}/24", "{{ values.storage }}"]
        routes: [{to: "::/0", via: "{{ node.labels.router }}"},
                 {to: default, via: 10.0.0.1, from: "{{ node.address }}"}]
        routing-policy: [{from: "{{ node.address }}", table: 7},
                         {from: "fd00::/64", to: "{{ node.labels.router }}", table: 7}]
`
	m, err := Parse("m", []byte(text))
	if err != nil || !m.IsConfirmed() {
		t.Fatalf("confirmed: %v, %v", m.IsConfirmed(), err)
	}
	values := map[string]string{"node.labels.mac": "52:54:00:00:00:01", "node.address": "10.0.0.7", "values.storage": "fd00::7/64", "node.labels.router": "fd00::1"}
	filled, err := Fill(m.Resources, func(name string) (string, bool) { return values[name], true })
	if err != nil || filled[0].Network.Validate() != nil || filled[0].Network.State()["a.addresses"] != "10.0.0.7/24, fd00::7/64" {
		t.Errorf("%v: %+v", err, filled[0].Network)
	}
	if got := filled[0].Network.State()["a.routing_policy"]; got !=
		"from 10.0.0.7/32 table 7, from fd00::/64 to fd00::1/128 table 7" {
		t.Errorf("the rules are %s", got)
	}
	if !strings.Contains(m.Resources[0].Network.Ethernets["a"].Match.MACAddress, "node.labels.mac") {
		t.Error("Fill changed the module")
	}
	if _, err := Parse("m", []byte(strings.Replace(text, "values.storage", "values.typo", 1))); err == nil || !strings.Contains(err.Error(), "values.typo") {
		t.Errorf("an unknown variable: %v", err)
	}
}
