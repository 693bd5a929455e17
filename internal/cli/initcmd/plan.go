package initcmd

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/crypto/ssh"

	"muster.internal/api"
	"muster.internal/internal/cli/bootcmd"
	"muster.internal/internal/cli/cmdutil"
)

// The layout of the package muster.
const (
	configDir  = "/etc/muster"
	controlEnv = configDir + "/musterd.env"
	controlDir = "/var/lib/musterd"
	loadersDir = "/var/lib/muster-loaders"
	// nodeCredential exists once the package muster-host has enrolled this server.
	nodeCredential = "/var/lib/muster-host/credential"

	controlFlags = "MUSTERD_FLAGS"
	booterFlags  = "MUSTER_BOOTER_FLAGS"
	controlStore = "MUSTER_STORE"

	// localPostgreSQL is the database that the bundle postgresql creates.
	localPostgreSQL = "postgres:///muster?host=/run/postgresql"
)

// facts holds what was observed on this server.
type facts struct {
	addresses []netip.Prefix // of the interface or, without one, of the default route, in the kernel's order
	leased    []netip.Prefix // those that are from DHCP
	own       []netip.Addr   // of every interface
	device    string         // the interface's name
	noCarrier bool
	gateway   netip.Addr // of a default route through the interface
	resolvers []netip.Addr
	offers    []netip.Addr // the DHCP servers that answered on the interface
	sshDirs   []string
	sshKeys   []string // from the public key files in sshDirs

	otherNetworks []netip.Prefix // that this server reaches without a router, and not through the interface
	forwards      bool           // it routes IPv4 packets
	withoutDNS    []string       // its own addresses that are named as resolvers, and at which no program listens
	hostsFile     []string       // the names in /etc/hosts
	mirrors       []string       // URLs from which the nodes of a new image would download packages
	usesProxy     bool           // for its own downloads

	files    map[string]string // the environment files in configDir, by path
	isNode   bool              // of this site or another
	hasState bool              // controlDir is not empty
	running  bool              // musterd is active and enabled
	policy   *api.BootPolicy   // nil unless it is running
}

// policyUnknown reports whether this server may have a boot policy that cannot be read now.
func (f facts) policyUnknown() bool {
	return !f.running && variable(f.files[controlEnv], controlFlags) != ""
}

// A plan says what init does. Its fields describe the site as it will be, and the booleans which
// parts are still missing.
type plan struct {
	address netip.Prefix // this server's, on the boot network

	controlEnv   string // new content of that file, or "" to keep it
	bundle       string // that starts musterd, or "" if systemctl does
	startControl bool
	// partial is set if the plan ends once musterd runs. The rest depends on its boot policy.
	partial bool

	network    api.AdminNetwork
	sshKeys    []string
	addNetwork bool
	addImage   bool

	booter     booterUnit
	proxy      bool
	addLoaders bool
	addBooter  bool

	warnings []string
}

// A booterUnit is a systemd unit of muster-booter, and its files.
type booterUnit struct{ name, env, key, enrollKey string }

// decide returns the plan for a server. It refuses options that contradict what is already set up.
func decide(o options, f facts) (p plan, err error) {
	if p.address = chooseAddress(o, f); o.iface != "" && !p.address.IsValid() {
		return p, cmdutil.WithHint(fmt.Errorf("cannot set up %s: it has no IPv4 address", o.iface), addressHint)
	}
	if o.token == nil {
		if err := p.decideControl(o, f); err != nil {
			return p, err
		}
	}
	if o.iface == "" {
		return p, nil
	}
	if p.network, err = proposeNetwork(o, f, p.address); err != nil {
		return p, err
	}
	if o.token == nil {
		if p.partial = f.policyUnknown(); p.partial {
			return p, nil
		}
		if err := p.decidePolicy(o, f); err != nil {
			return p, err
		}
	}
	return p, p.decideBooter(o, f)
}

const addressHint = "give it a static address, such as 10.77.0.1/24, in /etc/network/interfaces or /etc/systemd/network"

func fitsBootNetwork(p netip.Prefix) bool { return p.Bits() >= 8 && p.Bits() <= 29 }

// chooseAddress returns the best of the interface's addresses, or the zero Prefix if it has none.
func chooseAddress(o options, f facts) netip.Prefix {
	from, _, _ := strings.Cut(o.addresses, "-")
	start, _ := netip.ParseAddr(from) // no prefix contains an invalid address
	policy := cmdutil.OrZero(f.policy)
	for _, fits := range []func(netip.Prefix) bool{
		func(a netip.Prefix) bool { return networkIndex(policy, a.Masked().String()) >= 0 },
		func(a netip.Prefix) bool { return a.Contains(start) },
		func(a netip.Prefix) bool { return fitsBootNetwork(a) && !slices.Contains(f.leased, a) },
		fitsBootNetwork,
		netip.Prefix.IsValid,
	} {
		if i := slices.IndexFunc(f.addresses, fits); i >= 0 {
			return f.addresses[i]
		}
	}
	return netip.Prefix{}
}

func (p *plan) warn(format string, args ...any) {
	p.warnings = append(p.warnings, fmt.Sprintf(format, args...))
}

// conflict returns the error for a flag that would change an existing site.
func conflict(flag, remedy string) error {
	return cmdutil.WithHint(
		api.Problemf(api.CodeConflict, "%s differs from what is already set up, which init never changes", flag),
		"leave out the flag, or "+remedy)
}

// joinHint gives the whole command, because --join needs an interface and excludes most other flags.
func joinHint(o options) string {
	return "pass the output of muster boot booter token to: muster init " + cmp.Or(o.iface, "INTERFACE") + " --join -"
}

// startOver names the section of the documentation that removes a site.
const startOver = `see "Start over" in the production guide`

func (p *plan) decideControl(o options, f facts) error {
	env := f.files[controlEnv]
	flags, store := variable(env, controlFlags), variable(env, controlStore)
	switch {
	case flags != "" && o.address != "" && !slices.Contains(strings.Fields(flags), o.address):
		return conflict("--address", "edit "+controlEnv)
	case (flags != "" || store != "") && o.database != "" && (o.database == postgreSQL) != (store != ""):
		return conflict("--database", "move the data with musterd backup and musterd restore; if there is none, "+startOver)
	case flags == "" && f.hasState: // as after apt purge
		return cmdutil.WithHint(
			api.Problemf(api.CodeConflict, "%s holds a control plane, but %s has lost its settings", controlDir, controlEnv),
			"restore them, such as "+controlFlags+"="+listenFlags+"ADDRESS and any "+controlStore+", and repeat this command\n"+
				"to discard that site instead, "+startOver)
	case flags == "" && f.isNode:
		return cmdutil.WithHint(api.Problemf(api.CodeConflict, "this server is a node of a control plane elsewhere"),
			"to add a booter to that site, "+joinHint(o)+"; a new site needs a server that is not a node")
	case flags == "" && hasBooter(f.files):
		return cmdutil.WithHint(api.Problemf(api.CodeConflict, "this server is a booter of a control plane elsewhere"),
			"to add another booter here, or to replace revoked keys, "+joinHint(o))
	case flags == "":
		p.controlEnv = withVariable(env, controlFlags, listenFlags+p.newControlAddress(o, f))
		if store == "" && o.database == postgreSQL {
			store = localPostgreSQL
			p.controlEnv = withVariable(p.controlEnv, controlStore, store)
		}
	}
	p.startControl = !f.running
	switch {
	case f.running || f.hasState || f.isNode: // the agent applies a bundle only to a new server
	case store == localPostgreSQL:
		p.bundle = postgreSQL
	default:
		p.bundle = "embedded"
	}
	return nil
}

// listenFlags, followed by an address, are the flags of a new control plane.
const listenFlags = "--listen :8443 --name "

func (p *plan) newControlAddress(o options, f facts) string {
	switch a, _ := netip.ParseAddr(o.address); {
	case a.IsValid():
		if !slices.Contains(f.own, a) {
			p.warn("%s is not an address of this server, so it must be forwarded here, also from this server itself", a)
		}
		return o.address
	case !p.address.IsValid():
		p.warn("this server has no default route, so no other machine will find the control plane; see --address")
		return "127.0.0.1"
	case slices.Contains(f.leased, p.address):
		p.warn("%s is leased by DHCP; nodes lose the control plane if it changes", p.address.Addr())
	}
	return p.address.Addr().String()
}

// controlHost returns the name or address that machines are given for the control plane, if its environment file shows one.
func controlHost(env string) string {
	flags := strings.Fields(variable(env, controlFlags))
	return cmp.Or(hostOf(flagValue(flags, "--advertise")), flagValue(flags, "--name"))
}

// decidePolicy compares the proposed network with the boot policy, and chooses the SSH keys and the image.
func (p *plan) decidePolicy(o options, f facts) error {
	policy := cmdutil.OrZero(f.policy)
	if p.addImage = policy.EnrollmentImage == nil; !p.addImage && o.image != "" {
		p.warn("--image is not used, because the boot policy has the image %s", policy.EnrollmentImage.Name)
	}
	if p.sshKeys = usableKeys(o.sshKeys); len(o.keyFiles) == 0 {
		p.sshKeys = usableKeys(f.sshKeys)
	}
	next, err := withNetwork(policy, p.network, p.sshKeys)
	if err != nil {
		return err
	}
	if len(o.keyFiles) > 0 && !sameKeys(next.SSHKeys, p.sshKeys) {
		return conflict("--ssh-key", "use muster boot policy set --ssh-key")
	}
	if len(policy.Networks) == 0 && len(next.SSHKeys) == 0 && len(o.keyFiles) == 0 {
		return cmdutil.WithHint(
			fmt.Errorf("found no SSH public key in %s, so nobody could log in to a node", strings.Join(f.sshDirs, " or ")),
			"create one with ssh-keygen, or pass --ssh-key FILE or --ssh-key none")
	}
	proposed := p.network
	p.network, p.sshKeys = next.Networks[networkIndex(next, proposed.Prefix)], next.SSHKeys
	const remedy = "use muster boot policy set --network"
	switch n := p.network; {
	case o.addresses != "" && (n.Start != proposed.Start || n.End != proposed.End):
		return conflict("--range", remedy)
	case o.gateway != "" && n.Gateway != proposed.Gateway:
		return conflict("--gateway", remedy)
	case len(o.resolvers) > 0 && !slices.Equal(n.Resolvers, proposed.Resolvers):
		return conflict("--resolver", remedy)
	}
	if p.addImage {
		p.checkMirrors(f)
	}
	if p.addNetwork = len(next.Networks) > len(policy.Networks); !p.addNetwork {
		return nil
	}
	return p.checkNewNetwork(o, f)
}

// checkNewNetwork looks for what nodes on the network could not reach.
func (p *plan) checkNewNetwork(o options, f facts) error {
	remote := slices.IndexFunc(p.network.Resolvers, func(r string) bool { return !p.address.Contains(netip.MustParseAddr(r)) })
	host, remedy := controlHost(p.controlEnv), "give it another address with --address"
	if p.controlEnv == "" {
		host, remedy = controlHost(f.files[controlEnv]), "give it another address in "+controlEnv+", and restart musterd"
	}
	switch control, _ := netip.ParseAddr(host); {
	case isLoopback(host):
		return cmdutil.WithHint(fmt.Errorf("cannot set up %s: machines cannot reach a control plane at %s", o.iface, host), remedy)
	case control.IsValid() && p.network.Gateway == "" && !p.address.Contains(control):
		p.warn("without a gateway, machines on %s cannot reach the control plane at %s; name one with --gateway", o.iface, control)
	case p.network.Gateway == "" && remote >= 0:
		p.warn("without a gateway, nodes cannot download packages or reach the resolver %s; name one with --gateway",
			p.network.Resolvers[remote])
	case p.network.Gateway == "" && o.gateway == "":
		p.warn("this server has no router on %s, so nodes cannot download packages; name one with --gateway", o.iface)
	}
	if len(p.network.Resolvers) == 0 && len(o.resolvers) == 0 {
		p.warn("this server has no DNS resolver that nodes could use; name one with --resolver")
	}
	p.checkReach(f, "control plane", host, remedy)
	for _, resolver := range p.network.Resolvers {
		p.checkReach(f, "resolver", resolver, "name another with --resolver")
		if slices.Contains(f.withoutDNS, resolver) {
			p.warn("the resolver %s is this server, which runs no DNS server at that address; name another with --resolver", resolver)
		}
	}
	if f.isOwn(p.network.Gateway) && !f.forwards {
		p.warn("the gateway %s is this server, which forwards no packets; set net.ipv4.ip_forward=1, or name a router with --gateway",
			p.network.Gateway)
	}
	if f.usesProxy {
		p.warn("this server downloads through a proxy, which nodes do not inherit; if they need it, see %s", proxyGuide)
	}
	elsewhere := func(a netip.Prefix) bool { return fitsBootNetwork(a) && !p.address.Contains(a.Addr()) }
	if i := slices.IndexFunc(f.addresses, elsewhere); i >= 0 && o.addresses == "" {
		p.warn("%s is also in %s; to boot machines there instead, give a --range in it", o.iface, f.addresses[i].Masked())
	}
	return nil
}

func networkIndex(policy api.BootPolicy, prefix string) int {
	return slices.IndexFunc(policy.Networks, func(n api.AdminNetwork) bool { return n.Prefix == prefix })
}

// withNetwork adds a network to the policy unless it has that prefix. Only the first network brings
// SSH keys along, so that repeating init cannot restore a key that was removed.
func withNetwork(policy api.BootPolicy, n api.AdminNetwork, sshKeys []string) (api.BootPolicy, error) {
	if networkIndex(policy, n.Prefix) >= 0 {
		return policy, nil
	}
	for _, other := range policy.Networks {
		if prefix, _ := netip.ParsePrefix(other.Prefix); prefix.Overlaps(netip.MustParsePrefix(n.Prefix)) {
			return policy, cmdutil.WithHint(
				api.Problemf(api.CodeConflict, "the interface's network %s overlaps the boot policy's %s", n.Prefix, other.Prefix),
				"correct the interface's address, or use muster boot policy set --network")
		}
	}
	if len(policy.Networks) == 0 && policy.EnrollmentImage == nil && len(policy.SSHKeys) == 0 {
		policy.SSHKeys = sshKeys
	}
	policy.Networks = append(slices.Clone(policy.Networks), n)
	return policy, nil
}

// proposeNetwork names no interface, so that a further booter on the network may have another name for it.
func proposeNetwork(o options, f facts, address netip.Prefix) (n api.AdminNetwork, err error) {
	if !fitsBootNetwork(address) {
		return n, cmdutil.WithHint(
			fmt.Errorf("cannot set up %s: its address is %s, and a boot network must be from /8 to /29", o.iface, address), addressHint)
	}
	prefix := address.Masked()
	n = bootcmd.DefaultNetwork(prefix)
	host := func(flag, text string) (netip.Addr, error) {
		a, err := netip.ParseAddr(text)
		if err != nil || !prefix.Contains(a.Prev()) || !prefix.Contains(a.Next()) {
			return a, cmdutil.Usagef("%s: %q is not a host address in %s, the network of %s", flag, text, prefix, o.iface)
		}
		return a, nil
	}

	gateway := f.gateway
	if o.gateway == none || !prefix.Contains(gateway) {
		gateway = netip.Addr{}
	}
	if o.gateway != "" && o.gateway != none {
		if gateway, err = host("--gateway", o.gateway); err != nil {
			return n, err
		}
	}
	if gateway.IsValid() {
		n.Gateway = gateway.String()
	}
	if n.Resolvers, err = proposeResolvers(o, f); err != nil {
		return n, err
	}

	first, last := netip.MustParseAddr(n.Start), netip.MustParseAddr(n.End)
	if o.addresses != "" {
		from, to, _ := strings.Cut(o.addresses, "-")
		if first, err = host("--range", from); err != nil {
			return n, err
		}
		if last, err = host("--range", to); err != nil {
			return n, err
		}
	}
	for _, used := range slices.Concat([]netip.Addr{address.Addr(), gateway}, f.own, f.resolvers, f.offers) {
		switch {
		case used.Less(first) || last.Less(used):
		case o.addresses != "":
			return n, cmdutil.Usagef("--range: %s includes %s, which is in use", o.addresses, used)
		case number(used)-number(first) > number(last)-number(used):
			last = used.Prev()
		default:
			first = used.Next()
		}
	}
	if last.Less(first) && o.token == nil { // a booter that joins gets its range from the boot policy
		return n, cmdutil.Usagef("the range from %s to %s is empty; choose one in %s with --range FIRST-LAST", first, last, prefix)
	}
	n.Start, n.End = first.String(), last.String()
	return n, nil
}

func proposeResolvers(o options, f facts) (all []string, err error) {
	usable := func(a netip.Addr) bool { return a.Is4() && !a.IsLoopback() && !a.IsUnspecified() }
	for _, text := range o.resolvers {
		if text == none {
			continue
		}
		if a, _ := netip.ParseAddr(text); !usable(a) {
			return nil, cmdutil.Usagef("--resolver: %q is not an IPv4 address that a node could reach", text)
		}
		all = append(all, text)
	}
	for _, a := range f.resolvers {
		if len(o.resolvers) == 0 && usable(a) && !slices.Contains(all, a.String()) {
			all = append(all, a.String())
		}
	}
	return all, nil
}

func number(a netip.Addr) uint32 { return binary.BigEndian.Uint32(a.AsSlice()) }

// booterFor returns the unit that serves an interface, or will, and its flags if it has any. The first
// booter of a server is muster-booter.service, and any other an instance of its template.
func booterFor(iface string, files map[string]string) (booterUnit, []string) {
	u := booterUnit{"muster-booter@" + iface, configDir + "/muster-booter-" + iface + ".env",
		configDir + "/booter-" + iface + ".key", configDir + "/enroll-" + iface + ".key"}
	if flags := strings.Fields(variable(files[u.env], booterFlags)); len(flags) > 0 {
		return u, flags
	}
	first := booterUnit{"muster-booter", configDir + "/muster-booter.env", configDir + "/booter.key", configDir + "/enroll.key"}
	flags := strings.Fields(variable(files[first.env], booterFlags))
	if cmp.Or(flagValue(flags, "--interface"), iface) == iface {
		return first, flags
	}
	return u, nil
}

// anyBooter reports whether a booter on this server has flags that match.
func anyBooter(files map[string]string, match func(flags []string) bool) bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(files)), func(text string) bool {
		return match(strings.Fields(variable(text, booterFlags)))
	})
}

func hasBooter(files map[string]string) bool {
	return anyBooter(files, func(flags []string) bool { return len(flags) > 0 })
}

func (p *plan) decideBooter(o options, f facts) error {
	var flags []string
	p.booter, flags = booterFor(o.iface, f.files)
	p.addBooter = len(flags) == 0
	p.addLoaders = p.addBooter && !anyBooter(f.files, func(flags []string) bool { return flagValue(flags, "--ipxe") == loadersDir })
	if o.loaders != "" && !p.addLoaders {
		p.warn("--loaders is not used, because this server has its boot loaders already")
	}
	if f.noCarrier {
		p.warn("%s has no carrier, so no machine can boot there yet, and another DHCP server would go unnoticed", o.iface)
	}
	if !p.addBooter {
		p.proxy = slices.Contains(flags, "--proxy")
		switch {
		case o.dhcp != "" && (o.dhcp == dhcpProxy) != p.proxy:
			return conflict("--dhcp", "edit "+p.booter.env)
		case o.token != nil && !slices.Contains(strings.Split(flagValue(flags, "--control"), ","), o.token.URL):
			return cmdutil.WithHint(api.Problemf(api.CodeConflict, "the control plane of --join differs from the one that this booter has"),
				"to move the booter, stop "+p.booter.name+", empty "+booterFlags+" in "+p.booter.env+", and repeat this command")
		}
		return nil
	}
	if o.token != nil && f.usesProxy {
		p.warn("this server uses a proxy, which the booter does not inherit; if the booter needs it to reach %s, set https_proxy in %s",
			o.token.URL, p.booter.env)
	}
	p.proxy = o.dhcp == dhcpProxy || o.dhcp == "" && len(f.offers) > 0
	switch {
	case len(f.offers) > 0 && !p.proxy:
		p.warn("the DHCP server %s answers on %s too; machines that accept its offer will not boot", f.offers[0], o.iface)
	case len(f.offers) > 0 && o.dhcp == "":
		p.warn("the DHCP server %s answers on %s, so the booter will only add boot files (proxyDHCP); "+
			"if you turn that server off, use --dhcp server", f.offers[0], o.iface)
	}
	if p.proxy {
		p.warn("for each machine, your DHCP server must reserve the address that muster boot ls shows")
	}
	return nil
}

// networksAt returns the names of the policy's networks that contain one of an interface's addresses.
func networksAt(policy api.BootPolicy, addresses []netip.Prefix) (names []string) {
	for _, n := range policy.Networks {
		prefix, _ := netip.ParsePrefix(n.Prefix) // an invalid prefix contains nothing
		if slices.ContainsFunc(addresses, func(a netip.Prefix) bool { return prefix.Contains(a.Addr()) }) {
			names = append(names, n.Name)
		}
	}
	return names
}

// checkJoinedNetwork returns an error unless a booter that has joined was given a network for the interface.
func (p *plan) checkJoinedNetwork(o options, f facts, policy api.BootPolicy, booter string) error {
	if len(networksAt(policy, f.addresses)) > 0 {
		return nil
	}
	n := p.network
	network := fmt.Sprintf("name=%s,prefix=%s,range=%s-%s", n.Name, n.Prefix, n.Start, n.End)
	if n.Gateway != "" {
		network += ",gateway=" + n.Gateway
	}
	for _, resolver := range n.Resolvers {
		network += ",resolver=" + resolver
	}
	return fmt.Errorf("the booter was given no network for %s\ngive it one as an admin: muster boot booter set %s --network %s\n"+
		"or, if the boot policy has that network, end that command with only its name\n"+
		"or, if this booter serves only DHCP relays, start it yourself: systemctl enable --now %s", o.iface, booter, network, p.booter.name)
}

// booterArguments returns the flags of a new booter that trusts the CA with the given fingerprint.
func (p *plan) booterArguments(o options, control string, fingerprint []byte) string {
	flags := fmt.Sprintf("--control %s --ca %x --key-file %s --enroll-key-file %s --ipxe %s",
		control, fingerprint, p.booter.key, p.booter.enrollKey, loadersDir)
	if !strings.Contains(p.booter.name, "@") { // an instance is named after its interface
		flags = "--interface " + o.iface + " " + flags
	}
	if p.proxy {
		flags += " --proxy"
	}
	return flags
}

// isRefused reports whether the control plane does not know a request's key or token. A revoked booter keeps
// trying, so the answer may instead be that this server has sent too many invalid ones.
func isRefused(err error) bool {
	return api.IsCode(err, api.CodeUnauthenticated) || api.IsCode(err, api.CodeTooMany)
}

// needsNewKeys reports whether the error of a request with a booter's key shows that the key is missing or revoked.
func needsNewKeys(err error) bool { return isRefused(err) || errors.Is(err, fs.ErrNotExist) }

// warnOfLostNetworks is for a booter that gets new keys. Its revocation deleted the list of its networks.
func (p *plan) warnOfLostNetworks(o options) {
	if o.token == nil { // otherwise an admin has chosen them for the token
		p.warn("with its new keys, the booter serves only the networks of %s; give it any relayed ones again with "+
			"muster boot booter set BOOTER --network NAME", o.iface)
	}
}

var caFlag = regexp.MustCompile(`(^|\s)--ca[=\s]+\S+`)

// withCA returns a booter's flags, changed to trust the CA with the given fingerprint.
func withCA(flags string, fingerprint []byte) string {
	return fmt.Sprintf("%s --ca %x", strings.TrimSpace(caFlag.ReplaceAllString(flags, "")), fingerprint)
}

// usableKeys returns the valid public keys among lines, each once. A key with options is left out,
// because it would lose its restrictions.
func usableKeys(lines []string) (keys []string) {
	for _, line := range lines {
		_, _, restrictions, _, err := ssh.ParseAuthorizedKey([]byte(line))
		if err == nil && len(restrictions) == 0 && !slices.Contains(fingerprints(keys), fingerprints([]string{line})[0]) {
			keys = append(keys, line)
		}
	}
	return keys
}

func fingerprints(keys []string) (all []string) {
	for _, key := range keys {
		fingerprint, _ := api.DescribeSSHKey(key)
		all = append(all, fingerprint)
	}
	slices.Sort(all)
	return all
}

func sameKeys(a, b []string) bool { return slices.Equal(fingerprints(a), fingerprints(b)) }

func assignment(name string) *regexp.Regexp {
	return regexp.MustCompile(`(?m)^[ \t]*` + name + `=(.*)$`)
}

// variable returns a value from the text of a systemd environment file.
func variable(file, name string) (value string) {
	for _, m := range assignment(name).FindAllStringSubmatch(strings.ReplaceAll(file, "\\\n", " "), -1) {
		value = strings.Trim(m[1], "\"' \t\r")
	}
	return value
}

// withVariable sets an empty or missing variable, and keeps the rest of the file.
func withVariable(file, name, value string) string {
	if a := assignment(name); a.MatchString(file) {
		return a.ReplaceAllLiteralString(file, name+"="+value)
	}
	return strings.TrimLeft(strings.TrimRight(file, "\n")+"\n"+name+"="+value+"\n", "\n")
}

func flagValue(args []string, flag string) string {
	for i, arg := range args {
		if value, ok := strings.CutPrefix(arg, flag+"="); ok {
			return value
		}
		if arg == flag && i+1 < len(args) {
			return args[i+1]
		}
	}
	return ""
}
