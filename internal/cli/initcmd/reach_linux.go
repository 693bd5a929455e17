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

// readReach gathers the facts for the warnings in reach.go. It ignores errors, because the step that needs
// apt or the image reports them.
func (f *facts) readReach(ctx context.Context, a *cmdutil.App, o options) {
	forwarding, _ := os.ReadFile("/proc/sys/net/ipv4/ip_forward")
	f.forwards = strings.HasPrefix(string(forwarding), "1")

	resolvers, _ := proposeResolvers(o, *f)
	for _, resolver := range resolvers {
		if f.isOwn(resolver) && tryListening(ctx, "", "udp4", resolver+":53") == nil {
			f.withoutDNS = append(f.withoutDNS, resolver)
		}
	}

	hosts, _ := os.ReadFile("/etc/hosts")
	for line := range strings.Lines(strings.ToLower(string(hosts))) {
		entry, _, _ := strings.Cut(line, "#")
		if words := strings.Fields(entry); len(words) > 1 {
			f.hostsFile = append(f.hostsFile, words[1:]...)
		}
	}

	f.usesProxy = cmp.Or(os.Getenv("https_proxy"), os.Getenv("HTTPS_PROXY")) != ""
	if o.token != nil || o.iface == "" {
		return
	}
	aptProxy, _ := exec.CommandContext(ctx, "apt-config", "shell", "proxy", "Acquire::http::Proxy").Output()
	f.usesProxy = f.usesProxy || os.Getenv("http_proxy") != "" || strings.Contains(string(aptProxy), "://")

	if o.image == "" {
		f.mirrors, _ = image.DefaultMirrors(ctx)
	} else if i, _, err := image.ReadDir(a.Abs(o.image)); err == nil && i.Build != nil {
		f.mirrors = slices.DeleteFunc([]string{i.Build.Mirror, i.Build.SecurityMirror}, func(url string) bool { return hostOf(url) == "" })
	}
}

// readOtherNetworks reads all routing tables, because this server's own addresses and some VPNs are not in the main one.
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

// bypassProxy adds the control plane's host to no_proxy, and must precede the first request. Package client
// recognizes this server's own addresses, but neither one that is forwarded here nor a name in DNS.
func bypassProxy(host string) error {
	if host == "" {
		return nil
	}
	list := strings.TrimPrefix(cmp.Or(os.Getenv("no_proxy"), os.Getenv("NO_PROXY"))+","+host, ",")
	return errors.Join(os.Setenv("no_proxy", list), os.Setenv("NO_PROXY", list))
}

// readFirewall reads the kernel's rules, which is also where ufw and firewalld put theirs. It runs a
// program only if the kernel has tables for it, so a server without a firewall needs none.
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
		ruleset, err := output("nft", "--json", "list", "ruleset")
		if err == nil {
			err = w.addNFTables(ruleset)
		}
		w.unreadable = err
		// nft leaves out the details of rules that iptables has added, so these chains replace its own.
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

func mayHaveNFTables() bool {
	request := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_GETCHAIN, unix.NLM_F_DUMP)
	request.AddData(&nl.Nfgenmsg{})
	chains, err := request.Execute(unix.NETLINK_NETFILTER, 0)
	return len(chains) > 0 || errors.Is(err, unix.EPERM) // other errors mean that the kernel lacks nftables
}
