package network

import (
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/testbed/expect"
)

const (
	virtualAddress = "the address 10.20.0.50/32 on storage"
	manualRoute    = "the route 10.78.0.0/16 via 10.20.0.1 on storage"
)

// addForeign gives the interface storage an address and a route that no configuration declares.
func (h *testHost) addForeign() {
	h.commands = nil
	h.fakeKernel = func() kernel {
		k := bondedKernel(h.edit)
		d := k.named("storage")
		d.addresses = append(d.addresses, address{Prefix: netip.MustParsePrefix("10.20.0.50/32")})
		d.routes = append(d.routes, route{resource.Route{To: "10.78.0.0/16", Via: "10.20.0.1"}, fromStatic},
			route{resource.Route{To: "::/0", Via: "fe80::1"}, fromRA})
		return k
	}
}

// The change drops a declared route and turns off router advertisements. Only that route and the advertised
// one are deleted. The address and the route that another program has added stay.
func TestChangedInterfaceKeepsWhatOthersAdded(t *testing.T) {
	h := configured(t)
	h.addForeign()
	changed := parse(t,
		"id: 20", "id: 20\n    accept-ra: false", // turns off router advertisements
		"{to: 10.21.0.0/16, via: 10.20.0.1}, ", "") // drops the route
	expect.NoError(t, "PutOrAsk", h.PutOrAsk(changed))
	want := []string{
		"ip route delete 10.21.0.0/16 via 10.20.0.1 dev storage",
		"ip route delete ::/0 via fe80::1 dev storage",
		"systemctl restart systemd-networkd.service",
	}
	expect.Equal(t, "the commands of the change", h.commands, want)
	if _, err := os.Stat(h.Root + keepLinkPrefix + "05-muster-storage.network" + keepLinkSuffix); err != nil {
		t.Errorf("systemd-networkd was not told to keep the address: %v", err)
	}
}

// Another program has added an address and a route to the interface storage, and each case replaces from with to in the declared network.
// If the change would lose them, PutOrAsk refuses and names them, while Put proceeds and records what it removed.
func TestChangeNamesWhatItCannotKeep(t *testing.T) {
	const question = "other programs have added: "
	both := []string{virtualAddress, manualRoute}
	for _, c := range []struct {
		name     string
		manager  *manager
		from, to string
		want     []string
	}{
		{"another interface", &networkManager, "[guests]", "[guests], parameters: {stp: true}", nil},
		{"a new profile", &networkManager, "metric: 50", "metric: 51", both},
		{"a new profile below", &networkManager, "fast", "slow", both},
		{"a recreated bond below", &networkd, "fast", "slow", both},
		{"a recreated VLAN", &networkd, "id: 20", "id: 21", both},
		{"a deleted VLAN", &networkd, "storage:", "backup:", both},
		{"another address in the subnet", &networkd, "10.20.0.11/24", "10.20.0.12/24", both},
		{"another address in another subnet", &networkd, "fd00:20::11", "fd00:20::12", nil},
		{"the address becomes declared", &networkd, "10.20.0.11/24", "10.20.0.12/24, 10.20.0.50/32", []string{manualRoute}},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := newTestHost(t, c.manager.unit)
			if err := h.Put(parse(t)); err != nil {
				t.Fatal(err)
			}
			h.addForeign()
			err := h.PutOrAsk(parse(t, c.from, c.to)) // it may also fail because the recorded state does not change
			if c.want == nil {
				expect.NotContains(t, "the error of PutOrAsk", fmt.Sprint(err), question)
				expect.NotContains(t, "the commands, which must not activate the unchanged profile", strings.Join(h.commands, "\n"), profileUUID("storage"))
				return
			}
			expect.Error(t, "PutOrAsk", err, question+strings.Join(c.want, ", "))
			expect.Empty(t, "the commands of the refused change", h.commands)

			h.Put(parse(t, c.from, c.to)) // as a revert does, which cannot ask
			expect.Equal(t, "what Put removed", h.Removed, c.want)
		})
	}
}

// Before the first declared network, a netplan file configures the interface storage. Its addresses and routes do not
// count as another program's, but an address that the file only names as a DNS server does.
func TestFirstNetworkTellsTheMachinesFilesFromOtherPrograms(t *testing.T) {
	h := newTestHost(t, networkd.unit)
	h.addForeign()
	const netplan = "[Network]\nAddress=fd00:20::11/64\nDNS=10.20.0.50\n[Route]\nDestination=10.21.0.0/16\n[Route]\nDestination=fd00:21::/48\n"
	if err := h.write("/run/systemd/network/10-netplan-storage.network", netplan, 0o644); err != nil {
		t.Fatal(err)
	}
	// The new network replaces the addresses and routes of storage with DHCP.
	h.Put(parse(t,
		"storage:\n", "storage:\n    dhcp4: true\n",
		"    addresses: [10.20", "    #", // turns the line into a comment
		"    routes:", "    #"))
	expect.Equal(t, "what Put removed of other programs", h.Removed, []string{virtualAddress, manualRoute})
}
