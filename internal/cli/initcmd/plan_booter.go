package initcmd

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// A booterUnit is a systemd unit of muster-booter, and its files.
type booterUnit struct{ name, env, key, enrollKey string }

// booterFor returns the booter's systemd unit for an interface, and the unit's flags, which are empty if
// the booter is not set up yet. A server's first booter is muster-booter.service. Each further booter is
// an instance of the template, muster-booter@INTERFACE.service.
func booterFor(iface string, files map[string]string) (booterUnit, []string) {
	instance := booterUnit{
		name:      "muster-booter@" + iface,
		env:       configDir + "/muster-booter-" + iface + ".env",
		key:       configDir + "/booter-" + iface + ".key",
		enrollKey: configDir + "/enroll-" + iface + ".key",
	}
	if flags := strings.Fields(envVariable(files[instance.env], booterFlags)); len(flags) > 0 {
		return instance, flags
	}
	first := booterUnit{
		name:      "muster-booter",
		env:       configDir + "/muster-booter.env",
		key:       configDir + "/booter.key",
		enrollKey: configDir + "/enroll.key",
	}
	flags := strings.Fields(envVariable(files[first.env], booterFlags))
	if served := flagValue(flags, "--interface"); served == "" || served == iface {
		return first, flags
	}
	return instance, nil
}

// anyBooter reports whether the function match accepts the command-line flags of any booter on this
// server. files holds the contents of the server's environment files, by path.
func anyBooter(files map[string]string, match func(flags []string) bool) bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(files)), func(text string) bool {
		return match(strings.Fields(envVariable(text, booterFlags)))
	})
}

func hasBooter(files map[string]string) bool {
	return anyBooter(files, func(flags []string) bool { return len(flags) > 0 })
}

// decideBooter plans the booter for the interface. For an existing booter, it only checks that the options
// agree with its flags. For a new booter, it chooses between a full DHCP server and proxyDHCP.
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
	p.proxy = o.dhcp == dhcpProxy || (o.dhcp == "" && len(f.offers) > 0)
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

// checkJoinedNetwork checks a booter that was set up with --join. It returns an error unless the boot
// policy that the booter receives has a network that contains an address of the boot interface.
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
func (p *plan) booterArguments(o options, f facts, control string, fingerprint []byte) string {
	flags := fmt.Sprintf("--control %s --ca %x --key-file %s --enroll-key-file %s --ipxe %s",
		control, fingerprint, p.booter.key, p.booter.enrollKey, loadersDir)
	if !strings.Contains(p.booter.name, "@") { // muster-booter@INTERFACE gets the interface from its unit name
		flags = "--interface " + o.iface + " " + flags
	}
	// By itself, a booter serves from the interface's first address in the boot network.
	first := slices.IndexFunc(f.addresses, func(a netip.Prefix) bool { return a.Masked() == p.address.Masked() })
	if f.addresses[first] != p.address {
		flags += " --address " + p.address.Addr().String()
	}
	if p.proxy {
		flags += " --proxy"
	}
	return flags
}
