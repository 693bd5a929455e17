package workloads_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
)

// A reported address never overrides the control plane's evidence that another node has
// it.
func TestResolveAddresses(t *testing.T) {
	type node struct{ reserved, source, reported string }
	for _, c := range []struct {
		what     string
		nodes    []node
		had      map[string]string
		want     []string
		disputed []string // expected substring for each node
	}{
		{"no conflicts", []node{{"10.0.0.1", "10.0.0.1", ""}, {"", "10.0.0.2", ""}, {"", "192.0.2.1", "10.0.0.3"}}, nil, []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}, nil},
		{"reports a reserved address", []node{{"10.0.0.1", "", ""}, {"", "10.0.0.2", "10.0.0.1"}}, nil, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "10.0.0.1, which was rejected: the address is reserved for node n1"}},
		{"reports another node's source address", []node{{"", "10.0.0.1", ""}, {"", "10.0.0.2", "10.0.0.1"}}, nil, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "node n1 connected from that address"}},
		{"reports an address that its owner also reports", []node{{"", "10.0.0.1:53120", "10.0.0.1"}, {"", "10.0.0.2", "10.0.0.1"}}, nil, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "node n1 connected from that address"}},
		{"owner in the target keeps the address", []node{{"", "192.0.2.1", "10.0.0.1"}, {"", "10.0.0.2", "10.0.0.1"}}, map[string]string{"n1": "10.0.0.1"}, []string{"10.0.0.1", "10.0.0.2"}, []string{"", "the agent of node n1 reports the same"}},
		{"no evidence for either node", []node{{"", "192.0.2.1", "10.0.0.1"}, {"", "192.0.2.1", "10.0.0.1"}}, nil, []string{"", ""}, []string{"node n2 reports the same", "node n1 reports the same"}},
		{"behind NAT", []node{{"", "192.0.2.1", ""}, {"", "192.0.2.1", "10.0.0.2"}, {"", "192.0.2.1", "192.0.2.1"}}, nil, []string{"", "10.0.0.2", ""}, []string{"", "", "several nodes have connected from that address"}},
		{"nonsense", []node{{"", "", "here"}, {"", "127.0.0.1", "fe80::1"}}, nil, []string{"", ""}, nil},
	} {
		var nodes []planning.FleetNode
		b := &api.Blueprint{}
		for i, n := range c.nodes {
			id := fmt.Sprintf("n%d", i+1)
			nodes = append(nodes, planning.FleetNode{Node: api.Node{ID: id, State: api.NodeInService}, ReservedAddress: n.reserved, SourceAddress: n.source,
				ReportedState: planning.ReportedState{Profile: &api.Profile{Facts: map[string]string{"address": n.reported}}}})
			b.Nodes = append(b.Nodes, api.BlueprintNode{ID: id, Address: c.had[id]})
		}
		got := make([]string, len(nodes))
		for i, a := range planning.ResolveAddresses(nodes, b, nil) {
			got[i] = a.Addr
			want := ""
			if c.disputed != nil {
				want = c.disputed[i]
			}
			if (a.Disputed == "") != (want == "") || !strings.Contains(a.Disputed, want) {
				t.Errorf("%s: node n%d: disputed = %q, want %q", c.what, i+1, a.Disputed, want)
			}
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: %q, want %q", c.what, got, c.want)
		}
	}
}

func TestNodeHasTheAddressThatItReports(t *testing.T) {
	// The first of has is the address of the default route.
	type node struct {
		reserved, source string
		has              []string
	}
	for name, c := range map[string]struct {
		nodes []node
		want  []string
	}{
		"a lease from another DHCP server": {
			nodes: []node{{"10.0.0.100", "10.0.0.55", []string{"10.0.0.55"}}},
			want:  []string{"10.0.0.55"},
		},
		"that lease, and a default route in another network": {
			nodes: []node{{"10.0.0.100", "10.0.0.55", []string{"192.0.2.5", "10.0.0.55"}}},
			want:  []string{"10.0.0.55"},
		},
		"the reserved address, and a default route in another network": {
			nodes: []node{{"10.0.0.100", "10.0.0.100", []string{"192.0.2.5", "10.0.0.100"}}},
			want:  []string{"10.0.0.100"},
		},
		"no address in the boot network": {
			nodes: []node{{"10.0.0.100", "10.0.0.100", []string{"192.0.2.5"}}},
			want:  []string{"192.0.2.5"},
		},
		"a lease for the unused reservation of another node": {
			nodes: []node{{"10.0.0.100", "10.0.0.101", []string{"10.0.0.101"}}, {"10.0.0.101", "10.0.0.55", []string{"10.0.0.55"}}},
			want:  []string{"10.0.0.101", "10.0.0.55"},
		},
		"two nodes have swapped their leases": {
			nodes: []node{{"", "10.0.0.55", []string{"10.0.0.56"}}, {"", "10.0.0.56", []string{"10.0.0.55"}}},
			want:  []string{"10.0.0.56", "10.0.0.55"},
		},
		"a node claims the address that another one has": {
			nodes: []node{{"10.0.0.100", "10.0.0.100", []string{"10.0.0.101"}}, {"10.0.0.101", "10.0.0.101", []string{"10.0.0.101"}}},
			want:  []string{"10.0.0.100", "10.0.0.101"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			var nodes []planning.FleetNode
			for i, n := range c.nodes {
				profile := &api.Profile{Facts: map[string]string{"address": n.has[0]}}
				for _, address := range n.has {
					profile.Addresses = append(profile.Addresses, address+"/24")
				}
				nodes = append(nodes, planning.FleetNode{
					Node:            api.Node{ID: fmt.Sprint("n", i), State: api.NodeInService},
					ReservedAddress: n.reserved,
					SourceAddress:   n.source,
					ReportedState:   planning.ReportedState{Profile: profile},
				})
			}
			var got []string
			for _, a := range planning.ResolveAddresses(nodes, nil, nil) {
				got = append(got, a.Addr)
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("ResolveAddresses returned %q, want %q", got, c.want)
			}
		})
	}
}

func TestAddressOfNodeWithTwoBootRecords(t *testing.T) {
	for reported, want := range map[string]string{"": "10.0.0.1", "10.0.0.1": "10.0.0.1", "10.0.0.2": "10.0.0.2", "10.20.0.1": "10.0.0.1"} {
		nodes := []planning.FleetNode{{Node: api.Node{ID: "n1", State: api.NodeInService}, ReservedAddress: "10.0.0.2", OtherReserved: []string{"10.0.0.1"},
			ReportedState: planning.ReportedState{Profile: &api.Profile{Facts: map[string]string{"address": reported}}}}}
		if got := planning.ResolveAddresses(nodes, &api.Blueprint{Nodes: []api.BlueprintNode{{ID: "n1", Address: "10.0.0.1"}}}, nil); got[0].Addr != want {
			t.Errorf("the agent reports %q: the node has %s, want %s", reported, got[0].Addr, want)
		}
	}
}

// A node reports its old address until its network resource has given it the new one.
func TestPlannerLearnsTheAddressThatAnOperatorHasSet(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		AddBooter(t, s, "b1", "admin")
		change := api.BootChange{Networking: &api.Networking{Address: "10.77.0.140/24"}}
		Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(t.Context(), MachineNo(1).MAC, change))
		for isProxy, want := range map[bool]string{false: "10.77.0.140", true: ""} {
			MustSucceed(t, s.At(StartTime, BooterCaller).ReportBooter(t.Context(), api.BooterStatus{Booter: "b1", Proxy: isProxy}))
			reader := s.Planning.NewFleetReader()
			state := Must[planning.FleetState](t)(reader.ReadAll(t.Context(), StartTime))
			state.Nodes[0].Profile = &api.Profile{Facts: map[string]string{"address": "10.77.0.100"}, Addresses: []string{"10.77.0.100/24"}}

			got := reader.BuildInput(state, nil, StartTime).Nodes[0]
			if got.AssignedAddress != want {
				t.Errorf("with Proxy %t, AssignedAddress is %q, want %q", isProxy, got.AssignedAddress, want)
			}
			if got.Address != "10.77.0.100" {
				t.Errorf("with Proxy %t, Address is %q, want the reported 10.77.0.100", isProxy, got.Address)
			}
		}
	})
}

// These profiles do not say that the node lacks its reserved address, which is 10.0.0.100.
func TestReservationNeedsEvidenceBesideAnotherDHCPServer(t *testing.T) {
	oldAgent := func(address string) *api.Profile { return &api.Profile{Facts: map[string]string{"address": address}} }
	for name, c := range map[string]struct {
		profile      *api.Profile
		source, want string
	}{
		"the agent has yet to report":                {nil, "10.0.0.55", "10.0.0.55"},
		"an agent of 0.1.0 has another lease":        {oldAgent("10.0.0.56"), "10.0.0.55", "10.0.0.56"},
		"the site's server has the same reservation": {oldAgent("192.0.2.5"), "10.0.0.100", "10.0.0.100"},
	} {
		t.Run(name, func(t *testing.T) {
			node := planning.FleetNode{ReservedAddress: "10.0.0.100", BootNetwork: "lab", SourceAddress: c.source}
			node.Profile = c.profile
			got := planning.ResolveAddresses([]planning.FleetNode{node}, nil, map[string]api.AddressSource{"lab": api.FromSiteDHCP})
			if got[0].Addr != c.want {
				t.Errorf("ResolveAddresses returned %q, want %q", got[0].Addr, c.want)
			}
		})
	}
}
