package control

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/planning"
)

// A host's word never takes an address from a node that has it by what the control
// plane has seen.
func TestAddresses(t *testing.T) {
	type node struct{ reserved, source, says string }
	for _, c := range []struct {
		what     string
		nodes    []node
		had      map[string]string
		want     []string
		disputed []string // by node; a part of what is said
	}{
		{"each as it is", []node{{"10.0.0.1", "10.0.0.1", ""}, {"", "10.0.0.2", ""}, {"", "192.0.2.1", "10.0.0.3"}}, nil, []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}, nil},
		{"a lie about one that is reserved", []node{{"10.0.0.1", "", ""}, {"", "10.0.0.2", "10.0.0.1"}}, nil, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "10.0.0.1, which is not believed: that is reserved for node n1"}},
		{"a lie about where another came from", []node{{"", "10.0.0.1", ""}, {"", "10.0.0.2", "10.0.0.1"}}, nil, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "node n1 came from there"}},
		{"a lie about what another says, too", []node{{"", "10.0.0.1:53120", "10.0.0.1"}, {"", "10.0.0.2", "10.0.0.1"}}, nil, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "node n1 came from there"}},
		{"whose it was stays so", []node{{"", "192.0.2.1", "10.0.0.1"}, {"", "10.0.0.2", "10.0.0.1"}}, map[string]string{"n1": "10.0.0.1"}, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "the host of node n1 says the same"}},
		{"nobody knows", []node{{"", "192.0.2.1", "10.0.0.1"}, {"", "192.0.2.1", "10.0.0.1"}}, nil, []string{"", ""}, []string{"node n2 says the same", "node n1 says the same"}},
		{"behind a router", []node{{"", "192.0.2.1", ""}, {"", "192.0.2.1", "10.0.0.2"}, {"", "192.0.2.1", "192.0.2.1"}}, nil, []string{"", "10.0.0.2", ""}, []string{"", "", "several nodes have connected from that address"}},
		{"nonsense", []node{{"", "", "here"}, {"", "127.0.0.1", "fe80::1"}}, nil, []string{"", ""}, nil},
	} {
		var nodes []planning.FleetNode
		b := &api.Blueprint{}
		for i, n := range c.nodes {
			id := fmt.Sprintf("n%d", i+1)
			nodes = append(nodes, planning.FleetNode{Node: api.Node{ID: id, State: api.NodeInService}, ReservedAddress: n.reserved, SourceAddress: n.source,
				ReportedState: planning.ReportedState{Profile: &api.Profile{Facts: map[string]string{"address": n.says}}}})
			b.Nodes = append(b.Nodes, api.BlueprintNode{ID: id, Address: c.had[id]})
		}
		got := make([]string, len(nodes))
		for i, a := range resolveAddresses(nodes, b) {
			got[i] = a.addr
			want := ""
			if c.disputed != nil {
				want = c.disputed[i]
			}
			if (a.disputed == "") != (want == "") || !strings.Contains(a.disputed, want) {
				t.Errorf("%s: node n%d is disputed by %q, want %q", c.what, i+1, a.disputed, want)
			}
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: %q, want %q", c.what, got, c.want)
		}
	}
}
