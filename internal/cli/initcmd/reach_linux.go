package initcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/image"
)

// readReach fills in the facts about this server from which reach.go warns of addresses and names that
// machines may be unable to reach: IP forwarding, DNS, /etc/hosts, HTTP proxies and package mirrors.
// It ignores errors. If apt or the image is unusable, a later step of "muster init" reports that.
func (f *facts) readReach(ctx context.Context, a *cmdutil.App, o options) {
	forwarding, _ := os.ReadFile("/proc/sys/net/ipv4/ip_forward")
	f.forwards = strings.HasPrefix(string(forwarding), "1")

	// If port 53 can be bound at one of this server's addresses, no DNS server listens there.
	resolvers, _ := proposeResolvers(o, *f)
	for _, resolver := range resolvers {
		if f.isOwn(resolver) && tryListening(ctx, "", "udp4", resolver+":53") == nil {
			f.withoutDNS = append(f.withoutDNS, resolver)
		}
	}

	// Collect the host names in /etc/hosts. Each line has an address, its names, and an optional comment.
	hosts, _ := os.ReadFile("/etc/hosts")
	for line := range strings.Lines(strings.ToLower(string(hosts))) {
		entry, _, _ := strings.Cut(line, "#")
		if words := strings.Fields(entry); len(words) > 1 {
			f.hostsFile = append(f.hostsFile, words[1:]...)
		}
	}

	f.usesProxy = cmp.Or(os.Getenv("https_proxy"), os.Getenv("HTTPS_PROXY")) != ""
	if o.token != nil || o.iface == "" {
		return // this run adds no image, so apt's proxy and the mirrors do not matter
	}
	aptProxy, _ := exec.CommandContext(ctx, "apt-config", "shell", "proxy", "Acquire::http::Proxy").Output()
	f.usesProxy = f.usesProxy || os.Getenv("http_proxy") != "" || strings.Contains(string(aptProxy), "://")

	if o.image == "" {
		f.mirrors, _ = image.DefaultMirrors(ctx)
	} else if i, _, err := image.ReadDir(a.Abs(o.image)); err == nil && i.Build != nil {
		f.mirrors = slices.DeleteFunc([]string{i.Build.Mirror, i.Build.SecurityMirror}, func(url string) bool { return hostOf(url) == "" })
	}
}

// readOtherNetworks returns the IPv4 networks that this server reaches without a router, through
// interfaces other than the given one. It reads all routing tables, because the main table lacks this
// server's own addresses and the routes of some VPNs.
func readOtherNetworks(link netlink.Link) (all []netip.Prefix, err error) {
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_V4, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
	if err != nil {
		return nil, fmt.Errorf("listing routes: %w", err)
	}
	for _, r := range routes {
		if r.Gw != nil || r.LinkIndex == link.Attrs().Index {
			continue
		}
		if prefix, err := netip.ParsePrefix(r.Dst.String()); err == nil && prefix.Bits() > 0 {
			all = append(all, prefix)
		}
	}
	return all, nil
}

// bypassProxy adds the control plane's host to no_proxy, and must be called before the first HTTP request.
// Package client already bypasses the proxy for this server's own addresses, but it does not recognize a
// DNS name of this server, or an address that is forwarded to this server.
func bypassProxy(host string) error {
	if host == "" {
		return nil
	}
	list := strings.TrimPrefix(cmp.Or(os.Getenv("no_proxy"), os.Getenv("NO_PROXY"))+","+host, ",")
	return errors.Join(os.Setenv("no_proxy", list), os.Setenv("NO_PROXY", list))
}

// readFirewall reads the kernel's rules, which is also where ufw and firewalld put theirs. It runs a
// tool such as nft only if the kernel has tables for that tool, so a server without a firewall needs no tools.
func readFirewall(ctx context.Context) firewall {
	w := firewall{chains: map[string]chain{}}
	output := func(program string, args ...string) ([]byte, error) {
		out, err := exec.CommandContext(ctx, program, args...).Output()
		if err != nil {
			return nil, fmt.Errorf("%s: %w", program, err)
		}
		return out, nil
	}
	if mayHaveNFTables() {
		if ruleset, err := output("nft", "--json", "list", "ruleset"); err != nil {
			w.unreadable = err
		} else {
			w.unreadable = w.addNFTables(ruleset)
		}
		// nft leaves out the details of rules that iptables has added. The chains from iptables-nft-save
		// have those details, and replace the chains of the same names.
		if saved, err := output("iptables-nft-save"); err == nil {
			w.addIPTables("ip", string(saved))
		}
	}
	if tables, _ := os.ReadFile("/proc/net/ip_tables_names"); len(tables) > 0 {
		saved, err := output("iptables-legacy-save")
		if errors.Is(err, exec.ErrNotFound) {
			saved, err = output("iptables-save")
		}
		w.unreadable = cmp.Or(w.unreadable, err)
		w.addIPTables("legacy", string(saved))
	}
	return w
}

// mayHaveNFTables reports whether the kernel has any nftables chains, or does not allow this process to ask.
func mayHaveNFTables() bool {
	request := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_GETCHAIN, unix.NLM_F_DUMP)
	request.AddData(&nl.Nfgenmsg{})
	chains, err := request.Execute(unix.NETLINK_NETFILTER, 0)
	return len(chains) > 0 || errors.Is(err, unix.EPERM) // other errors mean that the kernel lacks nftables
}
