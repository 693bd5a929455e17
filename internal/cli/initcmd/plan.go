package initcmd

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/crypto/ssh"

	"muster.internal/api"
	"muster.internal/internal/cli/bootcmd"
	"muster.internal/internal/cli/cmdutil"
)

// The paths and environment variables that the Debian package muster uses.
const (
	configDir  = "/etc/muster"
	controlEnv = configDir + "/musterd.env"
	controlDir = "/var/lib/musterd"
	loadersDir = "/var/lib/muster-loaders"
	// nodeCredential is a file that exists once the package muster-host has enrolled this server.
	nodeCredential = "/var/lib/muster-host/credential"

	controlFlags = "MUSTERD_FLAGS"
	booterFlags  = "MUSTER_BOOTER_FLAGS"
	controlStore = "MUSTER_STORE"

	// localPostgreSQL is the URL of the database that "muster-host reconcile --bundle postgresql" creates.
	localPostgreSQL = "postgres:///muster?host=/run/postgresql"
)

// facts holds what was observed on this server.
type facts struct {
	// addresses are the IPv4 addresses of the boot interface, in the kernel's order. If the user named no
	// interface, the interface of the default route takes its place.
	addresses []netip.Prefix
	leased    []netip.Prefix // the subset of addresses that was leased by DHCP
	own       []netip.Addr   // the addresses of all of this server's interfaces
	device    string         // the interface's name
	noCarrier bool
	gateway   netip.Addr // the router of a default route through the interface, if there is one
	resolvers []netip.Addr
	offers    []netip.Addr // the DHCP servers that answered on the interface
	sshDirs   []string     // the .ssh directories that were searched
	sshKeys   []string     // from the public key files in sshDirs

	otherNetworks []netip.Prefix // the networks that are directly attached to this server's other interfaces
	forwards      bool           // this server forwards IPv4 packets
	withoutDNS    []string       // the proposed resolvers that are this server's addresses, but where no DNS server listens
	hostsFile     []string       // the names in /etc/hosts
	mirrors       []string       // URLs from which nodes would download packages if they ran a newly built image
	usesProxy     bool           // this server downloads through an HTTP proxy

	files    map[string]string // the environment files in configDir, by path
	isNode   bool              // this server is enrolled as a node, of this site or another
	hasState bool              // controlDir is not empty
	running  bool              // musterd is active and enabled
	policy   *api.BootPolicy   // nil unless musterd is running

	caFingerprint string            // of the control plane on this server, if that has ever run
	logins        map[string]string // the URL of each CLI context that trusts that CA, by name
	silent        []string          // those of foreignURLs at which the running musterd does not answer

	// These fields are set if musterd is running, and the interface has a booter already.
	booterName string
	booters    []api.BooterStatus
	records    []api.BootRecord
}

// policyUnknown reports whether musterd is configured but not running, so that it may have a boot policy
// that cannot be read yet.
func (f facts) policyUnknown() bool {
	return !f.running && envVariable(f.files[controlEnv], controlFlags) != ""
}

// A plan says what "muster init" will do. Most fields describe the installation as it will be afterwards.
// startControl and the fields named add... say which parts are missing and must be set up.
type plan struct {
	address netip.Prefix // this server's address on the boot network

	controlEnv   string // the new content of musterd.env, or "" to keep the file
	bundle       string // the muster-host bundle that starts musterd, or "" to start it with systemctl
	startControl bool
	// partial is set if the plan only starts or moves musterd, because the remaining steps depend on a boot
	// policy that cannot be read until then. init makes another plan afterwards.
	partial bool
	move    move
	renumbering
	nicAdvice advice // what the operator must do for the NICs of a network that this server has left

	network    api.AdminNetwork
	sshKeys    []string
	addNetwork bool
	addImage   bool

	booter     booterUnit
	proxy      bool // the booter is a proxyDHCP server, and assigns no addresses
	addLoaders bool
	addBooter  bool

	warnings []string
}

// decide returns the plan for a server. It refuses options that contradict what is already set up.
func decide(o options, f facts) (p plan, err error) {
	p.address = chooseAddress(o, f)
	if o.iface != "" && !p.address.IsValid() {
		return p, cmdutil.WithHint(fmt.Errorf("cannot set up %s: it has no IPv4 address", o.iface), addressHint)
	}
	if o.token == nil { // with --join, the control plane and its boot policy are on another server
		if p.move, err = planMove(o, f); err != nil {
			return p, err
		}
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
		p.partial = p.partial || f.policyUnknown()
		if p.partial {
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

// chooseAddress returns this server's address on the boot network, chosen among the addresses of the
// boot interface. It returns the zero Prefix if the interface has none.
func chooseAddress(o options, f facts) netip.Prefix {
	from, _, _ := strings.Cut(o.addresses, "-") // o.addresses is the value of --range, FIRST-LAST
	start, _ := netip.ParseAddr(from)           // after an error, start is invalid and containsRange matches nothing
	policy := cmdutil.OrZero(f.policy)
	isInPolicy := func(a netip.Prefix) bool { return networkIndex(policy, a.Masked().String()) >= 0 }
	containsRange := func(a netip.Prefix) bool { return a.Contains(start) }
	isStatic := func(a netip.Prefix) bool { return fitsBootNetwork(a) && !slices.Contains(f.leased, a) }
	// The criteria are in order of preference.
	for _, fits := range []func(netip.Prefix) bool{isInPolicy, containsRange, isStatic, fitsBootNetwork, netip.Prefix.IsValid} {
		if i := slices.IndexFunc(f.addresses, fits); i >= 0 {
			return preferNamed(f.addresses[i], o, f)
		}
	}
	return netip.Prefix{}
}

// preferNamed returns the address that --address names, if the boot interface has it in the subnet of chosen.
// Otherwise it returns chosen.
func preferNamed(chosen netip.Prefix, o options, f facts) netip.Prefix {
	for _, a := range f.addresses {
		if a.Addr().String() == o.address && a.Masked() == chosen.Masked() {
			return a
		}
	}
	return chosen
}

func (p *plan) warn(format string, args ...any) {
	p.warnings = append(p.warnings, fmt.Sprintf(format, args...))
}

// conflict returns the error for a flag whose value contradicts what is already set up. remedy tells the
// user how to change that setting without init.
func conflict(flag, remedy string) error {
	return cmdutil.WithHint(
		api.Problemf(api.CodeConflict, "%s differs from what is already set up, which init never changes", flag),
		"leave out the flag, or "+remedy)
}

// joinHint tells the user how to add a booter to a control plane elsewhere. It spells out the whole
// command, because --join needs an interface and excludes most other flags.
func joinHint(o options) string {
	return "pass the output of muster boot booter token to: muster init " + cmp.Or(o.iface, "INTERFACE") + " --join -"
}

// startOver refers the user to the instructions for removing a site.
const startOver = `see "Start over" in the production guide`

// decideControl plans the configuration and the start of musterd. It returns an error if the options
// contradict an existing configuration, if this server has a control plane's data without its settings, or
// if it is a node or booter of a control plane elsewhere.
func (p *plan) decideControl(o options, f facts) error {
	env := f.files[controlEnv]
	flags, store := envVariable(env, controlFlags), envVariable(env, controlStore)
	isConfigured := flags != "" || store != ""
	usesPostgreSQL := store != ""
	wantsOtherDatabase := o.database != "" && (o.database == postgreSQL) != usesPostgreSQL
	wantsOtherAddress := o.address != "" && o.address != controlHost(env) && !slices.Contains(strings.Fields(flags), o.address)
	// Only a running musterd can show whether an address that this server lacks is lost, or is forwarded here.
	isAddressInDoubt := flags != "" && !f.running && len(f.foreignURLs()) > 0
	p.partial = p.move.isNeeded() || isAddressInDoubt
	switch {
	case flags != "" && wantsOtherAddress && !p.partial:
		return conflict("--address", "edit "+controlEnv)
	case isConfigured && wantsOtherDatabase:
		return conflict("--database", "move the data with musterd backup and musterd restore; if there is none, "+startOver)
	case flags == "" && f.hasState: // "apt purge" deletes the settings but keeps the data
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
		p.controlEnv = withEnvVariable(env, controlFlags, listenFlags+p.newControlAddress(o, f))
		if store == "" && o.database == postgreSQL {
			store = localPostgreSQL
			p.controlEnv = withEnvVariable(p.controlEnv, controlStore, store)
		}
	}

	p.startControl = !f.running && p.move.newControlEnv == "" // a move starts musterd itself
	if p.move.newControlEnv != "" {
		p.warn("nodes, and booters on other servers, cannot connect until they have the new address; init says at the end how they get it")
	}
	switch {
	case f.running || f.hasState || f.isNode:
		// Use systemctl, because muster-host applies a bundle only to a new server.
	case store == localPostgreSQL:
		p.bundle = postgreSQL
	default:
		p.bundle = "embedded"
	}
	return nil
}

// listenFlags is musterd's command line for a new control plane, except for the value of --name. The
// caller appends that value, which is the address at which machines reach the control plane.
const listenFlags = "--listen :8443 --name "

// newControlAddress returns the address at which machines will reach a new control plane. It adds a
// warning to the plan if that address may not work.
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

// controlHost returns the name or address that machines are given for the control plane, or "" if none is
// set. env is the content of musterd's environment file.
func controlHost(env string) string {
	flags := strings.Fields(envVariable(env, controlFlags))
	advertised, listen, name := hostOf(flagValue(flags, "--advertise")), listenHost(flags), flagValue(flags, "--name")
	if isLoopback(listen) {
		return cmp.Or(advertised, name, listen)
	}
	return cmp.Or(advertised, listen, name)
}

// decidePolicy plans what to add to the boot policy: the network p.network, SSH keys and an enrollment
// image. It returns an error if a flag contradicts a setting that the policy already has.
func (p *plan) decidePolicy(o options, f facts) error {
	var policy api.BootPolicy
	policy, p.newRoles = policyWithNewRoles(cmdutil.OrZero(f.policy), o.lost, p.address)
	p.addImage = policy.EnrollmentImage == nil
	if !p.addImage && o.image != "" {
		p.warn("--image is not used, because the boot policy has the image %s", policy.EnrollmentImage.Name)
	}
	p.sshKeys = usableKeys(o.sshKeys)
	if len(o.keyFiles) == 0 {
		p.sshKeys = usableKeys(f.sshKeys)
	}

	// next is the boot policy as it will be. Existing settings take precedence over proposed settings, so
	// a flag whose value does not end up in next conflicts with the existing site.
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
	p.network = next.Networks[networkIndex(next, proposed.Prefix)]
	p.sshKeys = next.SSHKeys
	const remedy = "use muster boot policy set --network"
	switch n := p.network; {
	case o.addresses != "" && (n.Start != proposed.Start || n.End != proposed.End):
		return conflict("--range", remedy)
	case o.gateway != "" && n.Gateway != proposed.Gateway:
		return conflict("--gateway", remedy)
	case len(o.resolvers) > 0 && !slices.Equal(n.Resolvers, proposed.Resolvers):
		return conflict("--resolver", remedy)
	}

	p.addNetwork = len(next.Networks) > len(policy.Networks)
	p.decideRenumbering(o, f, next)
	if p.addImage {
		p.checkMirrors(f)
	}
	if !p.addNetwork {
		return nil
	}
	return p.checkNewNetwork(o, f)
}

// checkNewNetwork warns if nodes on the planned network may be unable to reach the control plane, a DNS
// resolver or a package mirror. It returns an error if the control plane has a loopback address.
func (p *plan) checkNewNetwork(o options, f facts) error {
	remoteResolver := slices.IndexFunc(p.network.Resolvers, func(r string) bool { return !p.address.Contains(netip.MustParseAddr(r)) })
	host, remedy := controlHost(p.controlEnv), "give it another address with --address"
	if p.controlEnv == "" {
		host, remedy = controlHost(f.files[controlEnv]), "give it another address in "+controlEnv+", and restart musterd"
	}
	switch control, _ := netip.ParseAddr(host); {
	case isLoopback(host):
		return cmdutil.WithHint(fmt.Errorf("cannot set up %s: machines cannot reach a control plane at %s", o.iface, host), remedy)
	case control.IsValid() && p.network.Gateway == "" && !p.address.Contains(control):
		p.warn("without a gateway, machines on %s cannot reach the control plane at %s; name one with --gateway", o.iface, control)
	case p.network.Gateway == "" && remoteResolver >= 0:
		p.warn("without a gateway, nodes cannot download packages or reach the resolver %s; name one with --gateway",
			p.network.Resolvers[remoteResolver])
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

	// The interface may have an address in a second network, which the user may have meant instead.
	elsewhere := func(a netip.Prefix) bool { return fitsBootNetwork(a) && !p.address.Contains(a.Addr()) }
	if i := slices.IndexFunc(f.addresses, elsewhere); i >= 0 && o.addresses == "" {
		p.warn("%s is also in %s; to boot machines there instead, give a --range in it", o.iface, f.addresses[i].Masked())
	}
	return nil
}

func networkIndex(policy api.BootPolicy, prefix string) int {
	return slices.IndexFunc(policy.Networks, func(n api.AdminNetwork) bool { return n.Prefix == prefix })
}

// withNetwork returns policy with the network n added, unless the policy already has n's prefix. It adds
// sshKeys only to an empty policy, so that repeating init cannot restore a key that an admin removed.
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

// proposeNetwork returns the boot network for this server's address: its gateway, resolvers and address
// range, from the flags or else from the facts. The network is not tied to an interface name, because a
// second booter may reach the same network through an interface with a different name.
func proposeNetwork(o options, f facts, address netip.Prefix) (n api.AdminNetwork, err error) {
	if !fitsBootNetwork(address) {
		return n, cmdutil.WithHint(
			fmt.Errorf("cannot set up %s: its address is %s, and a boot network must be from /8 to /29", o.iface, address), addressHint)
	}
	prefix := address.Masked()
	n = bootcmd.DefaultNetwork(prefix)
	parseHost := func(flag, text string) (netip.Addr, error) {
		notHost := cmdutil.Usagef("%s: %q is not a host address in %s, the network of %s", flag, text, prefix, o.iface)
		a, err := netip.ParseAddr(text)
		if err != nil {
			return a, notHost
		}
		// Require the addresses before and after a to be in the prefix. That rejects the network and
		// broadcast addresses, as well as any address outside the prefix.
		if !prefix.Contains(a.Prev()) || !prefix.Contains(a.Next()) {
			return a, notHost
		}
		return a, nil
	}

	gateway := f.gateway
	if o.gateway == none || !prefix.Contains(gateway) {
		gateway = netip.Addr{}
	}
	if o.gateway != "" && o.gateway != none {
		if gateway, err = parseHost("--gateway", o.gateway); err != nil {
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
		if first, err = parseHost("--range", from); err != nil {
			return n, err
		}
		if last, err = parseHost("--range", to); err != nil {
			return n, err
		}
	}
	// Keep addresses that are in use out of the range. If the default range contains one, it is split at
	// that address and the larger part is kept. If a range from --range contains one, it is refused.
	for _, used := range slices.Concat([]netip.Addr{address.Addr(), gateway}, f.own, f.resolvers, f.offers) {
		switch {
		case used.Less(first) || last.Less(used):
			continue
		case o.addresses != "":
			return n, cmdutil.Usagef("--range: %s includes %s, which is in use", o.addresses, used)
		case ipv4Number(used)-ipv4Number(first) > ipv4Number(last)-ipv4Number(used):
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

// proposeResolvers returns the resolvers from --resolver. Without that flag, it returns those of this
// server's resolvers that a node could use.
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
	if len(o.resolvers) > 0 {
		return all, nil
	}
	for _, a := range f.resolvers {
		if usable(a) && !slices.Contains(all, a.String()) {
			all = append(all, a.String())
		}
	}
	return all, nil
}

func ipv4Number(a netip.Addr) uint32 { return binary.BigEndian.Uint32(a.AsSlice()) }

// isRefused reports whether err means that the control plane does not accept the request's key or token.
// A rate-limit error counts too: a booter with a revoked key keeps retrying, until the control plane
// limits all requests from this server that have an invalid key.
func isRefused(err error) bool {
	return api.IsCode(err, api.CodeUnauthenticated) || api.IsCode(err, api.CodeTooMany)
}

// needsNewKeys reports whether the error of a request with a booter's key shows that the key is missing or revoked.
func needsNewKeys(err error) bool { return isRefused(err) || errors.Is(err, fs.ErrNotExist) }

// warnOfLostNetworks warns that a booter with new keys no longer serves the networks that it reached
// through DHCP relays, because revoking its old keys deleted the list of its networks.
func (p *plan) warnOfLostNetworks(o options) {
	if o.token == nil { // with --join, an admin chose the networks when issuing the token
		p.warn("with its new keys, the booter serves only the networks of %s; give it any relayed ones again with "+
			"muster boot booter set BOOTER --network NAME", o.iface)
	}
}

var caFlag = regexp.MustCompile(`(^|\s)--ca[=\s]+\S+`)

// withCA returns a booter's flags, changed to trust the CA with the given fingerprint.
func withCA(flags string, fingerprint []byte) string {
	return fmt.Sprintf("%s --ca %x", strings.TrimSpace(caFlag.ReplaceAllString(flags, "")), fingerprint)
}

// usableKeys returns the valid SSH public keys among lines of an authorized_keys file, each once. A key
// with options, such as from= or command=, is left out, because it would lose those restrictions.
func usableKeys(lines []string) (keys []string) {
	for _, line := range lines {
		_, _, restrictions, _, err := ssh.ParseAuthorizedKey([]byte(line))
		if err != nil {
			continue
		}
		fingerprint, _ := api.DescribeSSHKey(line)
		if len(restrictions) == 0 && !slices.Contains(fingerprints(keys), fingerprint) {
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

// assignment returns a pattern for the lines that set a variable in a systemd environment file. Its
// group captures the value, with any continued lines.
func assignment(name string) *regexp.Regexp {
	return regexp.MustCompile(`(?m)^[ \t]*` + name + `=((?:.*\\\n)*.*)$`)
}

// envVariable returns a variable's value, without quotes, from the text of a systemd environment file.
// It joins continued lines, and the last assignment wins.
func envVariable(file, name string) (value string) {
	for _, m := range assignment(name).FindAllStringSubmatch(strings.ReplaceAll(file, "\\\n", " "), -1) {
		value = strings.Trim(m[1], "\"' \t\r")
	}
	return value
}

// withEnvVariable returns the text of a systemd environment file with a variable set to value. It replaces
// existing assignments in place, and otherwise appends one.
func withEnvVariable(file, name, value string) string {
	if a := assignment(name); a.MatchString(file) {
		return a.ReplaceAllLiteralString(file, name+"="+value)
	}
	return strings.TrimLeft(strings.TrimRight(file, "\n")+"\n"+name+"="+value+"\n", "\n")
}

// flagValue returns the value of flag in args, written as "--flag value" or "--flag=value", or "" if there is none.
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
