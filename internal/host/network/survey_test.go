package network

import (
	"net/netip"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
)

func wantSurvey(t *testing.T, h *Host, want []api.NetworkInterface) {
	t.Helper()
	got, err := h.Survey()
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the survey has other interfaces (-want +got):\n%s", diff)
	}
}

func TestSurveyListsPortsWithACarrier(t *testing.T) {
	k := bondedKernel(newTestHost(t, "").edit)
	for _, d := range k.interfaces {
		d.broadcast = true
	}
	k.named("ens4").carrier = false
	k.named("br0").addresses = []address{{Prefix: netip.MustParsePrefix("10.30.0.2/24")}}
	wantSurvey(t, &Host{fakeKernel: func() kernel { return k }}, []api.NetworkInterface{
		{Name: "bond0", Addresses: []string{"10.77.0.101/24"}},
		{Name: "br0", Addresses: []string{"10.30.0.2/24"}},
		{Name: "enx525400770001", PortOf: "bond0"},
		{Name: "guests", PortOf: "br0"},
		{Name: "storage", Addresses: []string{"10.20.0.11/24", "fd00:20::11/64"}},
	})
}

func TestSurveyOfARealKernelLeavesOutWorkloads(t *testing.T) {
	hosttest.RequirePrograms(t, "ip")
	if !hosttest.InNamespaces(t, syscall.CLONE_NEWNET, func() {}, func() {}) {
		return
	}
	hosttest.Sh(t, `
		ip link add name docker0 type bridge
		ip link add name veth1 master docker0 type veth peer name container
		ip link add name nic type veth peer name switch
		for name in lo docker0 veth1 container nic switch; do ip link set dev $name up; done
		ip address add 172.17.0.1/16 dev docker0
		ip address add 10.1.0.2/24 dev nic
		ip address add 10.9.0.2/24 dev nic
		ip address add 10.2.0.2/24 dev nic valid_lft 9000 preferred_lft 9000
		ip address add 10.2.0.3/24 dev nic valid_lft 9000 preferred_lft 9000`)
	wantSurvey(t, new(Host), []api.NetworkInterface{
		{Name: "nic", Addresses: []string{"10.1.0.2/24", "10.9.0.2/24"}, Leases: []string{"10.2.0.0/24"}},
	})
}
