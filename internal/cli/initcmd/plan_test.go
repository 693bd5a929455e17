package initcmd

import (
	"fmt"
	"io/fs"
	"net/netip"
	"strings"
	"testing"

	"muster.internal/internal/testbed/expect"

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
	f.files[p.booter.env] = withEnvVariable("", booterFlags, p.booterArguments(o, f, "https://10.77.0.1:8443", []byte{1}))
	f.hasState, f.running = true, true
	f.policy = &api.BootPolicy{Networks: []api.AdminNetwork{p.network}, SSHKeys: p.sshKeys, EnrollmentImage: &api.ImageRef{Name: "linux"}}
	return f
}

// planSteps holds the fields of a plan that say what init will do.
type planSteps struct{ startControl, addNetwork, addImage, addLoaders, addBooter bool }

func stepsOf(p plan) planSteps {
	return planSteps{p.startControl, p.addNetwork, p.addImage, p.addLoaders, p.addBooter}
}

// On a freshly installed server, init plans every step, and derives the admin network and the SSH keys from the server's own
// configuration.
func TestNewServer(t *testing.T) {
	p := mustDecide(t, options{iface: "eno2"}, newServer())
	expect.Equal(t, "the steps", stepsOf(p), planSteps{startControl: true, addNetwork: true, addImage: true, addLoaders: true, addBooter: true})
	expect.Equal(t, "proxy", p.proxy, false)
	expect.Empty(t, "the warnings", p.warnings)
	expect.Equal(t, "musterd.env", p.controlEnv, "# MUSTERD_FLAGS=--listen x\nMUSTERD_FLAGS=--listen :8443 --name 10.77.0.1\nhttps_proxy=p\n")
	expect.Equal(t, "the network's prefix", p.network.Prefix, "10.77.0.0/24")
	expect.Equal(t, "the network's gateway", p.network.Gateway, "10.77.0.254")
	expect.Equal(t, "the network's resolvers", p.network.Resolvers, []string{"10.77.0.254"})
	expect.Equal(t, "the SSH keys, without restricted or repeated ones", p.sshKeys, []string{adaKey})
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
			t.Errorf("for a server at %s, the proposed range is %s-%s, want %s", address, n.Start, n.End, want)
		}
	}
}

// If another DHCP server answers on the network, init warns, and chooses proxy mode unless --dhcp says otherwise.
func TestAnotherDHCPServer(t *testing.T) {
	f := newServer()
	f.offers = addresses("10.77.0.254")
	for role, wantProxy := range map[string]bool{"": true, dhcpProxy: true, dhcpServer: false} {
		p := mustDecide(t, options{iface: "eno2", dhcp: role}, f)
		expect.Equal(t, fmt.Sprintf("proxy with --dhcp %q", role), p.proxy, wantProxy)
		if len(p.warnings) == 0 {
			t.Errorf("got no warning with --dhcp %q, want one about the other DHCP server", role)
		}
	}
}

// firstRuns has the options of a first run of init, for the tests that run it again.
var firstRuns = map[string]options{
	"defaults": {iface: "eno2"},
	"many flags": {
		iface: "eno2", address: "192.0.2.1", addresses: "10.77.0.10-10.77.0.20", gateway: none, resolvers: []string{none},
		dhcp: dhcpProxy, database: postgreSQL, keyFiles: []string{"bob.pub"}, sshKeys: []string{bobKey}, loaders: "/srv/loaders",
	},
}

func TestRepeatingChangesNothing(t *testing.T) {
	for name, o := range firstRuns {
		t.Run(name, func(t *testing.T) {
			p := mustDecide(t, o, finished(t, o))
			expect.Equal(t, "the steps", stepsOf(p), planSteps{})
			expect.Equal(t, "the new musterd.env", p.controlEnv, "")
		})
	}
}

// After an interruption, the saved settings choose the bundle even without the flag.
func TestInterruptedRunKeepsItsDatabase(t *testing.T) {
	for name, o := range firstRuns {
		t.Run(name, func(t *testing.T) {
			f := finished(t, o)
			f.hasState, f.running, f.policy = false, false, nil
			p := mustDecide(t, options{}, f)
			expect.Equal(t, "startControl", p.startControl, true)
			expect.Equal(t, "the new musterd.env", p.controlEnv, "")
			expect.Equal(t, "whether the bundle is PostgreSQL", p.bundle == postgreSQL, o.database == postgreSQL)
		})
	}
}

// Running init for a second interface adds only a network and a booter for it.
func TestSecondInterface(t *testing.T) {
	f := finished(t, options{iface: "eno2"})
	f.addresses, f.policy.SSHKeys = prefixes("10.78.0.1/24"), nil
	p := mustDecide(t, options{iface: "eno3"}, f)
	expect.Equal(t, "the steps", stepsOf(p), planSteps{addNetwork: true, addBooter: true})
	expect.Equal(t, "the booter's unit", p.booter.name, "muster-booter@eno3")
	expect.Equal(t, "the new network's gateway", p.network.Gateway, "")
	expect.Empty(t, "the SSH keys, which were removed from the policy", p.sshKeys)
}

// joiningNode returns the options and facts of "init --join" on a node.
func joiningNode() (options, facts) {
	f := newServer()
	f.sshKeys, f.isNode = nil, true
	return options{iface: "eno2", token: &enrolltoken.Token{}}, f
}

func TestJoinLeavesTheControlPlaneAlone(t *testing.T) {
	o, f := joiningNode()
	p := mustDecide(t, o, f)
	expect.Equal(t, "the steps", stepsOf(p), planSteps{addLoaders: true, addBooter: true})
	expect.Equal(t, "the new musterd.env", p.controlEnv, "")
}

func TestJoinNeedsItsNetworkInThePolicy(t *testing.T) {
	o, f := joiningNode()
	p := mustDecide(t, o, f)

	policy := api.BootPolicy{Networks: []api.AdminNetwork{{Prefix: "10.76.0.0/24"}}}
	const remedy = "name=net-10-77-0-0,prefix=10.77.0.0/24,range=10.77.0.100-10.77.0.199,gateway=10.77.0.254,resolver=10.77.0.254"
	expect.Error(t, "checkJoinedNetwork without the network", p.checkJoinedNetwork(o, f, policy, "b1"), remedy)

	policy.Networks = append(policy.Networks, api.AdminNetwork{Prefix: "10.77.0.0/16"})
	expect.NoError(t, "checkJoinedNetwork with the network", p.checkJoinedNetwork(o, f, policy, "b1"))
}

// The control plane is configured, but stopped. init cannot read the boot policy, so it plans only to start musterd, without installing
// it anew.
func TestStoppedControlPlaneIsStartedFirst(t *testing.T) {
	for name, c := range map[string]struct{ isNode, hasState bool }{
		"the server has state": {hasState: true},
		"the server is a node": {isNode: true},
	} {
		t.Run(name, func(t *testing.T) {
			f := finished(t, options{iface: "eno2"})
			f.running, f.policy, f.sshKeys = false, nil, nil
			f.isNode, f.hasState = c.isNode, c.hasState

			p := mustDecide(t, options{iface: "eno2"}, f)
			expect.Equal(t, "the steps", stepsOf(p), planSteps{startControl: true})
			expect.Equal(t, "partial", p.partial, true)
			expect.Equal(t, "the bundle", p.bundle, "")
			expect.Empty(t, "the SSH keys", p.sshKeys)
		})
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
	for name, c := range map[string]struct {
		facts                facts
		rangeFlag, wantStart string
	}{
		"the first static subnet is the default": {facts: f, wantStart: "10.77.0.111"},
		"--range chooses the subnet":             {facts: f, rangeFlag: "10.78.0.10-10.78.0.20", wantStart: "10.78.0.10"},
		"the boot policy chooses the subnet":     {facts: site, wantStart: "10.78.0.50"},
	} {
		p := mustDecide(t, options{iface: "eno2", addresses: c.rangeFlag}, c.facts)
		expect.Equal(t, name+": the start of the range", p.network.Start, c.wantStart)
	}
}

func TestBooterServesFromTheNamedAddress(t *testing.T) {
	f := newServer()
	f.addresses, f.own = prefixes("10.77.0.1/24 10.77.0.2/24 10.78.0.1/24"), addresses("10.77.0.1 10.77.0.2 10.78.0.1")
	for name, c := range map[string]struct{ named, want string }{
		"no address":                   {named: "", want: ""},
		"the first address":            {named: "10.77.0.1", want: ""},
		"the second address":           {named: "10.77.0.2", want: "10.77.0.2"},
		"an address in another subnet": {named: "10.78.0.1", want: ""},
	} {
		o := options{iface: "eno2", address: c.named}
		p := mustDecide(t, o, f)
		flags := strings.Fields(p.booterArguments(o, f, "https://10.77.0.1:8443", []byte{1}))
		expect.Equal(t, name+": the booter's --address", flagValue(flags, "--address"), c.want)
	}
}

// Each case has options or facts of the server that init accepts, but with exactly one warning. site is a server on which init has
// already run.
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
		t.Run(c.want, func(t *testing.T) {
			warnings := mustDecide(t, c.o, c.f).warnings
			expect.Len(t, "the warnings", warnings, 1)
			expect.Contains(t, "the warning", warnings[0], c.want)
		})
	}
}

// Each case has options or facts of the server that init must refuse. site is a server on which init has already run, whose settings a
// flag cannot change.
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
		_, err := decide(c.o, c.f)
		expect.Error(t, fmt.Sprintf("decide with %+v", c.o), err, c.want)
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
		remedy := portRemedy(options{iface: "eno2", dhcp: c.dhcp}, c.port)
		what := fmt.Sprintf("the remedy for port %s with --dhcp %q", c.port, c.dhcp)
		expect.Contains(t, what, remedy, c.want)
		expect.NotContains(t, what, remedy, c.unwanted)
	}
}

// A booter gets new keys if its keys are missing or refused, which can also show as a rate limit. An unavailable control plane is no
// reason.
func TestOnlyRefusedKeysAreReplaced(t *testing.T) {
	for err, want := range map[error]bool{
		nil:                                    false,
		api.Problemf(api.CodeUnavailable, "x"): false,
		fs.ErrNotExist:                         true,
		api.Problemf(api.CodeUnauthenticated, "x"): true,
		api.Problemf(api.CodeTooMany, "x"):         true,
	} {
		if got := needsNewKeys(err); got != want {
			t.Errorf("needsNewKeys(%#v) = %v, want %v", err, got, want)
		}
	}
}

// A booter with new keys serves only its interface's networks, so init warns that it may lose others. Of the two calls, only the second
// must warn.
func TestNewKeysWarnOfRelayedNetworks(t *testing.T) {
	var p plan
	p.warnOfLostNetworks(options{iface: "eno2", token: new(enrolltoken.Token)}) // a joining booter gets its networks from the token
	p.warnOfLostNetworks(options{iface: "eno3"})
	expect.Len(t, "the warnings", p.warnings, 1)
	expect.Contains(t, "the warning", p.warnings[0], "only the networks of eno3")
}

// withCA replaces the --ca flag of a booter with the new fingerprint, and keeps the flags that the operator has added.
func TestNewKeysKeepEditedFlags(t *testing.T) {
	for flags, want := range map[string]string{
		"--control x --ca ab --metrics-listen :9480": "--control x --metrics-listen :9480 --ca 01",
		"--ca=/etc/ca.pem --cache y":                 "--cache y --ca 01",
	} {
		newFingerprint := []byte{0x01}
		expect.Equal(t, "withCA of "+flags, withCA(flags, newFingerprint), want)
	}
}

func TestThisServerAsResolver(t *testing.T) {
	f, o := newServer(), options{iface: "eno2", resolvers: []string{"10.77.0.1"}}
	expect.Empty(t, "the warnings with a DNS server", mustDecide(t, o, f).warnings)

	f.withoutDNS = o.resolvers
	warnings := mustDecide(t, o, f).warnings
	expect.Contains(t, "the warnings without a DNS server", strings.Join(warnings, "\n"), "runs no DNS server")
}
