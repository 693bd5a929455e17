package initcmd

import (
	"io/fs"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/proto/enrolltoken"
)

const (
	adaKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f ada"
	bobKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4e bob"
)

func addresses(text string) (all []netip.Addr) {
	for word := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParseAddr(word))
	}
	return all
}

func prefixes(text string) (all []netip.Prefix) {
	for word := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParsePrefix(word))
	}
	return all
}

func edit(f facts, change func(*facts)) facts { change(&f); return f }

// newServer returns the facts of a server on which the packages were just installed.
func newServer() facts {
	return facts{
		addresses: prefixes("10.77.0.1/24"), own: addresses("127.0.0.1 ::1 10.77.0.1"), gateway: netip.MustParseAddr("10.77.0.254"),
		resolvers: addresses("127.0.0.53 10.77.0.254 2001:db8::1 10.77.0.254"),
		sshKeys:   []string{adaKey, `command="backup" ` + bobKey, adaKey + "@laptop"},
		files:     map[string]string{controlEnv: "# MUSTERD_FLAGS=--listen x\nMUSTERD_FLAGS=\nhttps_proxy=p\n"},
	}
}

func mustDecide(t *testing.T, o options, f facts) plan {
	t.Helper()
	p, err := decide(o, f)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// finished returns the facts after init has run on a new server.
func finished(t *testing.T, o options) facts {
	f := newServer()
	p := mustDecide(t, o, f)
	f.files[controlEnv] = p.controlEnv
	f.files[p.booter.env] = withEnvVariable("", booterFlags, p.booterArguments(o, "https://10.77.0.1:8443", []byte{1}))
	f.hasState, f.running = true, true
	f.policy = &api.BootPolicy{Networks: []api.AdminNetwork{p.network}, SSHKeys: p.sshKeys, EnrollmentImage: &api.ImageRef{Name: "linux"}}
	return f
}

func TestNewServer(t *testing.T) {
	p := mustDecide(t, options{iface: "eno2"}, newServer())
	if !p.startControl || !p.addNetwork || !p.addImage || !p.addLoaders || !p.addBooter || p.proxy || len(p.warnings) > 0 {
		t.Errorf("%+v", p)
	}
	if want := "# MUSTERD_FLAGS=--listen x\nMUSTERD_FLAGS=--listen :8443 --name 10.77.0.1\nhttps_proxy=p\n"; p.controlEnv != want {
		t.Errorf("musterd.env is %q, want %q", p.controlEnv, want)
	}
	if n := p.network; n.Prefix != "10.77.0.0/24" || n.Gateway != "10.77.0.254" || !slices.Equal(n.Resolvers, []string{"10.77.0.254"}) {
		t.Errorf("%+v", n)
	}
	if !slices.Equal(p.sshKeys, []string{adaKey}) {
		t.Errorf("a restricted or repeated key was proposed: %q", p.sshKeys)
	}
}

func TestProposedRangeAvoidsKnownHosts(t *testing.T) {
	for address, want := range map[string]string{
		"10.77.0.1/24":   "10.77.0.100-10.77.0.199",
		"10.77.0.110/24": "10.77.0.111-10.77.0.199",
		"10.77.0.199/24": "10.77.0.100-10.77.0.198",
		"10.77.0.1/16":   "10.77.100.0-10.77.199.255",
		"10.77.0.9/29":   "10.77.0.11-10.77.0.13",
	} {
		f := newServer()
		f.addresses = prefixes(address)
		if n := mustDecide(t, options{iface: "eno2"}, f).network; n.Start+"-"+n.End != want {
			t.Errorf("%s: got %s-%s, want %s", address, n.Start, n.End, want)
		}
	}
}

func TestAnotherDHCPServer(t *testing.T) {
	f := newServer()
	f.offers = addresses("10.77.0.254")
	for role, proxy := range map[string]bool{"": true, dhcpProxy: true, dhcpServer: false} {
		if p := mustDecide(t, options{iface: "eno2", dhcp: role}, f); p.proxy != proxy || len(p.warnings) == 0 {
			t.Errorf("--dhcp %q: %+v", role, p)
		}
	}
}

func TestRepeatingChangesNothing(t *testing.T) {
	for _, o := range []options{
		{iface: "eno2"},
		{iface: "eno2", address: "192.0.2.1", addresses: "10.77.0.10-10.77.0.20", gateway: none, resolvers: []string{none},
			dhcp: dhcpProxy, database: postgreSQL, keyFiles: []string{"bob.pub"}, sshKeys: []string{bobKey}, loaders: "/srv/loaders"},
	} {
		f := finished(t, o)
		if p := mustDecide(t, o, f); p.controlEnv != "" || p.startControl || p.addNetwork || p.addImage || p.addLoaders || p.addBooter {
			t.Errorf("%+v", p)
		}
		// After an interruption, the settings choose the bundle even without the flag.
		f.hasState, f.running, f.policy = false, false, nil
		if p := mustDecide(t, options{}, f); !p.startControl || p.controlEnv != "" || (p.bundle == postgreSQL) != (o.database == postgreSQL) {
			t.Errorf("%+v", p)
		}
	}
}

func TestSecondInterface(t *testing.T) {
	f := finished(t, options{iface: "eno2"})
	f.addresses, f.policy.SSHKeys = prefixes("10.78.0.1/24"), nil
	p := mustDecide(t, options{iface: "eno3"}, f)
	if !p.addNetwork || p.addImage || p.addLoaders || !p.addBooter || p.booter.name != "muster-booter@eno3" || p.network.Gateway != "" {
		t.Errorf("%+v", p)
	}
	if len(p.sshKeys) > 0 {
		t.Error("a key that was removed from the policy would return")
	}
}

func TestJoinLeavesTheControlPlaneAlone(t *testing.T) {
	f := newServer()
	f.sshKeys, f.isNode = nil, true
	o := options{iface: "eno2", token: &enrolltoken.Token{}}
	p := mustDecide(t, o, f)
	if p.controlEnv != "" || p.startControl || p.addNetwork || p.addImage || !p.addBooter {
		t.Errorf("%+v", p)
	}
	policy := api.BootPolicy{Networks: []api.AdminNetwork{{Prefix: "10.76.0.0/24"}}}
	const remedy = "name=net-10-77-0-0,prefix=10.77.0.0/24,range=10.77.0.100-10.77.0.199,gateway=10.77.0.254,resolver=10.77.0.254"
	if err := p.checkJoinedNetwork(o, f, policy, "b1"); err == nil || !strings.Contains(err.Error(), remedy) {
		t.Errorf("without its network: %v", err)
	}
	policy.Networks = append(policy.Networks, api.AdminNetwork{Prefix: "10.77.0.0/16"})
	if err := p.checkJoinedNetwork(o, f, policy, "b1"); err != nil {
		t.Error(err)
	}
}

func TestStoppedControlPlaneIsStartedFirst(t *testing.T) {
	for _, isNode := range []bool{false, true} {
		f := finished(t, options{iface: "eno2"})
		f.running, f.policy, f.sshKeys, f.isNode, f.hasState = false, nil, nil, isNode, !isNode
		p := mustDecide(t, options{iface: "eno2"}, f)
		if !p.startControl || !p.partial || p.bundle != "" || p.addNetwork || p.addImage || p.addBooter || len(p.sshKeys) > 0 {
			t.Errorf("%+v", p)
		}
	}
}

func TestSeveralAddresses(t *testing.T) {
	f := newServer()
	f.addresses, f.leased = prefixes("192.0.2.9/32 10.76.0.7/24 10.77.0.1/24 10.77.0.110/24 10.78.0.1/24"), prefixes("10.76.0.7/24")
	f.own = append(f.own, addresses("10.77.0.110")...)
	site := edit(f, func(f *facts) {
		f.running, f.files = true, map[string]string{controlEnv: controlFlags + "=" + listenFlags + "10.78.0.1"}
		f.policy = &api.BootPolicy{Networks: []api.AdminNetwork{{Prefix: "10.78.0.0/24", Start: "10.78.0.50"}}}
	})
	for _, c := range []struct {
		f                facts
		addresses, start string
	}{{f, "", "10.77.0.111"}, {f, "10.78.0.10-10.78.0.20", "10.78.0.10"}, {site, "", "10.78.0.50"}} {
		if p := mustDecide(t, options{iface: "eno2", addresses: c.addresses}, c.f); p.network.Start != c.start {
			t.Errorf("the range starts at %s, want %s", p.network.Start, c.start)
		}
	}
}

func TestWarnings(t *testing.T) {
	twoNetworks := edit(newServer(), func(f *facts) {
		f.own, f.otherNetworks, f.hostsFile = addresses("10.77.0.1 192.168.122.1"), prefixes("192.168.122.0/24"), []string{"mirror.lan"}
	})
	withMirror := func(urls ...string) facts { return edit(twoNetworks, func(f *facts) { f.mirrors = urls }) }
	site := finished(t, options{iface: "eno2"})
	for _, c := range []struct {
		o    options
		f    facts
		want string
	}{
		{options{address: "10.77.0.11"}, newServer(), "not an address of this server"},
		{options{}, edit(newServer(), func(f *facts) { f.leased = f.addresses }), "leased by DHCP"},
		{options{}, edit(newServer(), func(f *facts) { f.noCarrier = true }), "no carrier"},
		{options{}, edit(newServer(), func(f *facts) { f.addresses = prefixes("10.77.0.1/24 10.78.0.1/24") }), "also in 10.78.0.0/24"},
		{options{}, edit(site, func(f *facts) { f.addresses = prefixes("10.78.0.1/24") }), "cannot reach the control plane at 10.77.0.1"},
		{options{gateway: none, resolvers: []string{"9.9.9.9"}}, newServer(), "reach the resolver 9.9.9.9"},
		{options{gateway: "10.77.0.1"}, newServer(), "forwards no packets"},
		{options{resolvers: []string{"169.254.169.253"}}, newServer(), "resolver 169.254.169.253: only this server"},
		{options{resolvers: []string{"192.168.122.1"}}, twoNetworks, "resolver 192.168.122.1: it is on another network"},
		{options{address: "192.168.122.1"}, twoNetworks, "control plane 192.168.122.1: it is on another network"},
		{options{}, withMirror("http://localhost:3142/debian", "http://localhost:3142/debian-security"), "mirror localhost: only this server"},
		{options{}, withMirror("http://user:secret@127.0.0.1/debian"), "mirror 127.0.0.1: only this server"},
		{options{}, withMirror("file:/srv/debian/"), "mirror file:/srv/debian/: only this server"},
		{options{}, withMirror("http://mirror.lan/debian", "http://deb.debian.org/debian-security"), "mirror.lan: this server has that name in /etc/hosts"},
		{options{}, withMirror("http://192.168.122.9/debian"), "mirror 192.168.122.9: it is on another network"},
		{options{}, edit(twoNetworks, func(f *facts) {
			f.files = map[string]string{controlEnv: controlFlags + "=--name mirror.lan"}
			f.running = true
		}),
			"control plane mirror.lan: this server has that name"},
		{options{}, edit(newServer(), func(f *facts) { f.usesProxy = true }), "nodes do not inherit"},
		{options{token: &enrolltoken.Token{}}, edit(newServer(), func(f *facts) { f.usesProxy = true }), "the booter does not inherit"},
		{options{loaders: "/srv"}, site, "--loaders is not used"},
		{options{image: "/srv"}, site, "--image is not used"},
	} {
		c.o.iface = "eno2"
		if got := mustDecide(t, c.o, c.f).warnings; len(got) != 1 || !strings.Contains(got[0], c.want) {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}

func TestRefusals(t *testing.T) {
	site := finished(t, options{iface: "eno2"})
	for _, c := range []struct {
		o    options
		f    facts
		want string
	}{
		{options{}, edit(newServer(), func(f *facts) { f.addresses = nil }), "no IPv4 address"},
		{options{}, edit(newServer(), func(f *facts) { f.addresses = prefixes("10.77.0.1/32") }), "from /8 to /29"},
		{options{}, edit(newServer(), func(f *facts) { f.addresses = prefixes("10.77.0.1/31") }), "from /8 to /29"},
		{options{}, edit(newServer(), func(f *facts) { f.isNode = true }), "is a node of a control plane elsewhere"},
		{options{address: "127.0.0.1"}, newServer(), "cannot reach a control plane at 127.0.0.1"},
		{options{addresses: "10.77.0.0-10.77.0.9"}, newServer(), "not a host address"},
		{options{}, edit(newServer(), func(f *facts) { f.sshKeys = nil }), "no SSH public key"},
		{options{}, edit(newServer(), func(f *facts) { f.hasState = true }), "holds a control plane"},
		{options{addresses: "10.77.0.1-10.77.0.9"}, newServer(), "includes 10.77.0.1"},
		{options{addresses: "10.77.0.9-10.77.0.5"}, newServer(), "is empty"},
		{options{addresses: "10.77.0.9-10.77.0.255"}, newServer(), "not a host address"},
		{options{gateway: "10.78.0.1"}, newServer(), "not a host address"},
		{options{resolvers: []string{"127.0.0.53"}}, newServer(), "--resolver"},
		{options{}, edit(site, func(f *facts) { f.addresses = prefixes("10.77.0.1/16") }), "overlaps"},
		{options{}, edit(newServer(), func(f *facts) { f.files["b.env"] = booterFlags + "=--proxy" }), "a control plane elsewhere"},
		{options{address: "10.77.0.2"}, site, "--address differs"},
		{options{database: postgreSQL}, site, "--database differs"},
		{options{addresses: "10.77.0.5-10.77.0.9"}, site, "--range differs"},
		{options{gateway: none}, site, "--gateway differs"},
		{options{resolvers: []string{"9.9.9.9"}}, site, "--resolver differs"},
		{options{dhcp: dhcpProxy}, site, "--dhcp differs"},
		{options{keyFiles: []string{"bob.pub"}, sshKeys: []string{bobKey}}, site, "--ssh-key differs"},
		{options{token: &enrolltoken.Token{URL: "https://other:8443"}}, site, "--join differs"},
	} {
		c.o.iface = "eno2"
		if _, err := decide(c.o, c.f); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: got %v, want %q", c.o, err, c.want)
		}
	}
}

func TestRemedyForAPortFitsTheRequest(t *testing.T) {
	for _, c := range []struct{ dhcp, port, want, unwanted string }{
		{dhcpProxy, "67", "another host", "other interfaces"},
		{"", "67", "--dhcp server", "other interfaces"},
		{dhcpServer, "67", "other interfaces", "--dhcp"},
		{dhcpProxy, "80", "other interfaces", "--dhcp"},
		{"", "8443", "another port", "other interfaces"},
	} {
		if got := portRemedy(options{iface: "eno2", dhcp: c.dhcp}, c.port); !strings.Contains(got, c.want) || strings.Contains(got, c.unwanted) {
			t.Errorf("%+v: %s", c, got)
		}
	}
}

func TestOnlyRefusedKeysAreReplaced(t *testing.T) {
	for err, want := range map[error]bool{
		nil: false, api.Problemf(api.CodeUnavailable, "x"): false,
		fs.ErrNotExist: true, api.Problemf(api.CodeUnauthenticated, "x"): true, api.Problemf(api.CodeTooMany, "x"): true,
	} {
		if needsNewKeys(err) != want {
			t.Errorf("%#v: want %v", err, want)
		}
	}
}

func TestNewKeysWarnOfRelayedNetworks(t *testing.T) {
	var p plan
	p.warnOfLostNetworks(options{iface: "eno2", token: new(enrolltoken.Token)})
	p.warnOfLostNetworks(options{iface: "eno3"})
	if len(p.warnings) != 1 || !strings.Contains(p.warnings[0], "only the networks of eno3") {
		t.Errorf("%q", p.warnings)
	}
}

func TestNewKeysKeepEditedFlags(t *testing.T) {
	for flags, want := range map[string]string{
		"--control x --ca ab --metrics-listen :9480": "--control x --metrics-listen :9480 --ca 01",
		"--ca=/etc/ca.pem --cache y":                 "--cache y --ca 01",
	} {
		if got := withCA(flags, []byte{1}); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestThisServerAsResolver(t *testing.T) {
	f, o := newServer(), options{iface: "eno2", resolvers: []string{"10.77.0.1"}}
	if p := mustDecide(t, o, f); len(p.warnings) > 0 {
		t.Errorf("with a DNS server: %q", p.warnings)
	}
	f.withoutDNS = o.resolvers
	if p := mustDecide(t, o, f); !strings.Contains(strings.Join(p.warnings, "\n"), "runs no DNS server") {
		t.Errorf("without a DNS server: %q", p.warnings)
	}
}
