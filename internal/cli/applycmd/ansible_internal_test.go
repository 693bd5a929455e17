package applycmd

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
)

func TestAnsibleMarksEveryValue(t *testing.T) {
	const template = "{{ x }}"
	inventory, err := newAnsibleInventory([]api.NodeEndpoint{{ID: "n1", Hostname: template, Serial: template, Address: template,
		State: template, Policy: template, Labels: map[string]string{"rack": template}, Modules: []string{template}}})
	if err != nil {
		t.Fatal(err)
	}
	text, err := json.Marshal(inventory.document())
	if err != nil {
		t.Fatal(err)
	}
	marked := []byte(`{"__ansible_unsafe":"` + template + `"}`)
	if bytes.Count(text, marked) != 7 || bytes.Count(text, []byte(template)) != 7 {
		t.Errorf("want the template 7 times, always marked:\n%s", text)
	}
}

func TestAnsibleHostNames(t *testing.T) {
	nodes := []api.NodeEndpoint{{ID: "n0", Hostname: "web1"}}
	want := []string{"web1"}
	for _, hostname := range []string{"", "LocalHost", "all", "muster", "2130706433", "0x7f000001", "twin", "Twin", "n0",
		"state_in_service", "web[1:9]", "web1:22", "-oProxyCommand=x", `{{ lookup("pipe","touch X") }}`} {
		id := "id" + string(rune('a'+len(nodes)))
		nodes, want = append(nodes, api.NodeEndpoint{ID: id, Hostname: hostname}), append(want, id)
	}
	if diff := cmp.Diff(want, ansibleHostNames(nodes)); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

func TestAnsibleGroups(t *testing.T) {
	nodes := []api.NodeEndpoint{
		{ID: "n1", Labels: map[string]string{"example.com/rack": "a-1"}},
		{ID: "n2", Labels: map[string]string{"example.com/rack": "a_1"}, Held: api.Disabled},
	}
	inventory, err := newAnsibleInventory(nodes)
	if err != nil {
		t.Fatal(err)
	}
	if g := inventory.groups["label_example_com_rack_a_1"]; g == nil || !cmp.Equal(g.Hosts, []string{"n1"}) || len(inventory.hosts) != 1 {
		t.Errorf("group = %v, hosts = %v; want only n1", g, inventory.hosts)
	}
	nodes[1].Held = ""
	if _, err := newAnsibleInventory(nodes); err == nil || !strings.Contains(err.Error(), "rack=a-1 and label example.com/rack=a_1 would both be") {
		t.Errorf("two labels in one group: %v", err)
	}
}
