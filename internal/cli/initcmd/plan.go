package initcmd

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/crypto/ssh"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// The layout of the package muster.
const (
	configDir  = "/etc/muster"
	controlEnv = configDir + "/musterd.env"
	controlDir = "/var/lib/musterd"
	loadersDir = "/var/lib/muster-loaders"

	controlFlags = "MUSTERD_FLAGS"
	booterFlags  = "MUSTER_BOOTER_FLAGS"
	controlStore = "MUSTER_STORE"

	// localPostgreSQL is the database that the bundle postgresql creates.
	localPostgreSQL = "postgres:///muster?host=/run/postgresql"
)

// facts holds what was observed on this server.
type facts struct {
	address   netip.Prefix // of the interface or, without one, of the default route; invalid if there is none
	leased    bool         // the address is from DHCP
	gateway   netip.Addr   // of a default route through the interface
	resolvers []netip.Addr
	offers    []netip.Addr // the DHCP servers that answered on the interface
	sshKeys   []string     // lines of the user's public key files

	files    map[string]string // the environment files in configDir, by path
	hasState bool              // controlDir is not empty
	running  bool              // musterd is active and enabled
	policy   *api.BootPolicy   // nil unless it is running
}

// A plan says what init does. Its fields describe the site as it will be, and the booleans which
// parts are still missing.
type plan struct {
	controlEnv   string // new content of that file, or "" to keep it
	bundle       string
	startControl bool

	network    api.AdminNetwork
	sshKeys    []string
	addNetwork bool
	addImage   bool

	booter    booterUnit
	proxy     bool
	addBooter bool

	warnings []string
}

// A booterUnit is a systemd unit of muster-booter, and its files.
type booterUnit struct{ name, env, key, enrollKey string }

// decide returns the plan for a server. It refuses options that contradict what is already set up.
func decide(o options, f facts) (p plan, err error) {
	if o.iface != "" && !f.address.IsValid() {
		return p, cmdutil.WithHint(fmt.Errorf("cannot set up %s: it has no IPv4 address", o.iface),
			"give it a static one, such as 10.77.0.1/24, in /etc/network/interfaces or /etc/systemd/network")
	}
	if o.token == nil {
		if err := p.decideControl(o, f); err != nil {
			return p, err
		}
	}
	if o.iface == "" {
		return p, nil
	}
	if err := p.decideNetwork(o, f); err != nil {
		return p, err
	}
	return p, p.decideBooter(o, f)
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

func (p *plan) decideControl(o options, f facts) error {
	env := f.files[controlEnv]
	flags, store := variable(env, controlFlags), variable(env, controlStore)
	switch {
	case flags != "" && o.address != "" && !slices.Contains(strings.Fields(flags), o.address):
		return conflict("--address", "edit "+controlEnv)
	case (flags != "" || store != "") && o.database != "" && (o.database == postgreSQL) != (store != ""):
		return conflict("--database", "move the data with musterd backup and musterd restore")
	case flags == "" && f.hasState:
		return cmdutil.WithHint(
			api.Problemf(api.CodeConflict, "%s holds a control plane, but %s does not say at which address", controlDir, controlEnv),
			"set "+controlFlags+" in that file as it was before, and repeat this command")
	case flags == "" && hasBooter(f.files):
		return cmdutil.WithHint(api.Problemf(api.CodeConflict, "this server is a booter of a control plane elsewhere"),
			"to add another booter here, use --join")
	case flags == "":
		address := o.address
		if address == "" && f.address.IsValid() {
			address = f.address.Addr().String()
		} else if address == "" {
			address = "127.0.0.1"
			p.warn("this server has no default route, so no other machine will find the control plane; see --address")
		}
		if f.leased && o.address == "" {
			p.warn("%s is leased by DHCP; nodes lose the control plane if it changes", address)
		}
		p.controlEnv = withVariable(env, controlFlags, "--listen :8443 --name "+address)
		if store == "" && o.database == postgreSQL {
			store = localPostgreSQL
			p.controlEnv = withVariable(p.controlEnv, controlStore, store)
		}
	}
	p.bundle, p.startControl = "embedded", !f.running
	if store == localPostgreSQL {
		p.bundle = postgreSQL
	}
	return nil
}

func (p *plan) decideNetwork(o options, f facts) (err error) {
	var policy api.BootPolicy
	if f.policy != nil {
		policy = *f.policy
	}
	p.addImage = o.token == nil && policy.EnrollmentImage == nil
	if p.network, err = proposeNetwork(o, f); err != nil {
		return err
	}
	if p.sshKeys = usableKeys(o.sshKeys); len(o.keyFiles) == 0 && o.token == nil {
		p.sshKeys = usableKeys(f.sshKeys)
	}
	next, err := withNetwork(policy, p.network, p.sshKeys)
	if err != nil {
		return err
	}
	if len(o.keyFiles) > 0 && !sameKeys(next.SSHKeys, p.sshKeys) {
		return conflict("--ssh-key", "use muster boot policy set --ssh-key")
	}
	if len(policy.Networks) == 0 && len(next.SSHKeys) == 0 && len(o.keyFiles) == 0 && o.token == nil {
		return cmdutil.WithHint(errors.New("found no SSH public key in ~/.ssh, so nobody could log in to a node"),
			"create one with ssh-keygen, or pass --ssh-key FILE or --ssh-key none")
	}
	proposed := p.network
	p.network, p.sshKeys = next.Networks[networkIndex(next, proposed.Prefix)], next.SSHKeys
	p.addNetwork = o.token == nil && len(next.Networks) > len(policy.Networks)
	const remedy = "use muster boot policy set --network"
	switch n := p.network; {
	case o.addresses != "" && (n.Start != proposed.Start || n.End != proposed.End):
		return conflict("--range", remedy)
	case o.gateway != "" && n.Gateway != proposed.Gateway:
		return conflict("--gateway", remedy)
	case len(o.resolvers) > 0 && !slices.Equal(n.Resolvers, proposed.Resolvers):
		return conflict("--resolver", remedy)
	}
	if p.addNetwork && p.network.Gateway == "" && o.gateway == "" {
		p.warn("this server has no router on %s, so nodes cannot download packages; name one with --gateway", o.iface)
	}
	if p.addNetwork && len(p.network.Resolvers) == 0 && len(o.resolvers) == 0 {
		p.warn("this server has no DNS resolver that nodes could use; name one with --resolver")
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
				api.Problemf(api.CodeConflict, "%s is in %s, which overlaps the boot policy's %s", n.Interface, n.Prefix, other.Prefix),
				"correct the interface's address, or use muster boot policy set --network")
		}
	}
	if len(policy.Networks) == 0 && policy.EnrollmentImage == nil && len(policy.SSHKeys) == 0 {
		policy.SSHKeys = sshKeys
	}
	policy.Networks = append(slices.Clone(policy.Networks), n)
	return policy, nil
}

func proposeNetwork(o options, f facts) (n api.AdminNetwork, err error) {
	prefix := f.address.Masked()
	if prefix.Bits() < 8 || prefix.Bits() > 29 {
		return n, fmt.Errorf("cannot set up %s: its address is %s, and a boot network must be from /8 to /29", o.iface, f.address)
	}
	n = api.AdminNetwork{Name: "net-" + strings.ReplaceAll(prefix.Addr().String(), ".", "-"), Interface: o.iface, Prefix: prefix.String()}
	size := uint64(1) << (32 - prefix.Bits())
	host := func(flag, text string) (netip.Addr, error) {
		a, err := netip.ParseAddr(text)
		if err != nil || !prefix.Contains(a) || a == prefix.Addr() || a == nth(prefix, size-1) {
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

	// Sites tend to number their own hosts from either end of a network.
	first, last := nth(prefix, size*100/256), nth(prefix, size*200/256-1)
	if o.addresses != "" {
		from, to, _ := strings.Cut(o.addresses, "-")
		if first, err = host("--range", from); err != nil {
			return n, err
		}
		if last, err = host("--range", to); err != nil {
			return n, err
		}
	}
	for _, used := range slices.Concat([]netip.Addr{f.address.Addr(), gateway}, f.resolvers, f.offers) {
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
	if last.Less(first) {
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

// nth returns the address at an offset in an IPv4 network.
func nth(p netip.Prefix, offset uint64) netip.Addr {
	return netip.AddrFrom4([4]byte(binary.BigEndian.AppendUint32(nil, number(p.Addr())+uint32(offset))))
}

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

func hasBooter(files map[string]string) bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(files)), func(text string) bool { return variable(text, booterFlags) != "" })
}

func (p *plan) decideBooter(o options, f facts) error {
	var flags []string
	if p.booter, flags = booterFor(o.iface, f.files); len(flags) > 0 {
		p.proxy = slices.Contains(flags, "--proxy")
		remedy := "edit " + p.booter.env
		switch {
		case o.dhcp != "" && (o.dhcp == dhcpProxy) != p.proxy:
			return conflict("--dhcp", remedy)
		case o.loaders != "" && o.loaders != flagValue(flags, "--ipxe"):
			return conflict("--loaders", remedy)
		case o.token != nil && !slices.Contains(strings.Split(flagValue(flags, "--control"), ","), o.token.URL):
			return conflict("the control plane of --join", "empty "+booterFlags+" in "+p.booter.env)
		}
		return nil
	}
	p.addBooter, p.proxy = true, o.dhcp == dhcpProxy || o.dhcp == "" && len(f.offers) > 0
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

// booterArguments returns the flags of a new booter that trusts the CA with the given fingerprint.
func (p *plan) booterArguments(o options, control string, fingerprint []byte) string {
	flags := fmt.Sprintf("--control %s --ca %x --key-file %s --enroll-key-file %s --ipxe %s",
		control, fingerprint, p.booter.key, p.booter.enrollKey, cmp.Or(o.loaders, loadersDir))
	if !strings.Contains(p.booter.name, "@") { // an instance is named after its interface
		flags = "--interface " + o.iface + " " + flags
	}
	if p.proxy {
		flags += " --proxy"
	}
	return flags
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
