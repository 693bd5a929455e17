package network

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
)

// These drop-ins keep systemd-networkd from deleting what other programs have added when it restarts. They are in
// /run, because the agent writes them for each change.
const (
	keepRoutesFile = "/run/systemd/networkd.conf.d/05-muster.conf"
	keepLinkPrefix = "/run/systemd/network/" // the name of a .network file follows
	keepLinkSuffix = ".d/muster-keep.conf"
)

// A foreignItem is an address or a static route that another program, such as keepalived, has added to an interface.
type foreignItem struct {
	name    string     // see describeAddress and describeRoute
	localIP netip.Addr // the address itself, or the route's gateway if it has one
}

func (d *device) describeAddress(a address) string {
	return fmt.Sprintf("the address %s on %s", a.Prefix, d.name)
}

func (d *device) describeRoute(r route) string { return fmt.Sprintf("the route %s on %s", r, d.name) }

// foreignOn returns what other programs have added to d. old is the previous configuration, and the argument
// before is its declaration of d. Either may be nil. inFiles is the result of Host.prefixesInFiles.
func foreignOn(d *device, old *record, before *resource.Link, inFiles map[string]bool) (all []foreignItem) {
	// The first address with a subnet is the machine's own, also if ifupdown or an initrd has set it.
	first := slices.IndexFunc(d.addresses, func(a address) bool { return a.Addr().IsGlobalUnicast() && !a.IsSingleIP() })
	for i, a := range d.addresses {
		isOwn := a.dynamic || inFiles[a.Prefix.String()] || i == first
		if before != nil {
			isOwn = a.isAllowedOn(*before)
		}
		if !isOwn && a.Addr().IsGlobalUnicast() {
			all = append(all, foreignItem{d.describeAddress(a), a.Addr()})
		}
	}
	for _, r := range d.routes {
		isOwn := inFiles[r.To] || r.To == anywhere(r.IsIPv6())
		if before != nil {
			isOwn = slices.ContainsFunc(before.AllRoutes(), r.matches)
		}
		if !isOwn && r.origin == fromStatic {
			gateway, _ := netip.ParseAddr(r.Via) // it may have none
			all = append(all, foreignItem{d.describeRoute(r), gateway})
		}
	}
	if old != nil && !old.Active {
		// An interrupted change may have left addresses and routes of the configuration before it.
		return slices.DeleteFunc(all, func(item foreignItem) bool { return !slices.Contains(old.Kept, item.name) })
	}
	return all
}

// prefixesInFiles returns the addresses and destinations that the files of network manager m mention, whoever wrote them.
func (h *Host) prefixesInFiles(m *manager) map[string]bool {
	all := map[string]bool{}
	for _, pattern := range m.allFiles {
		names, _ := filepath.Glob(h.Root + pattern)
		for _, name := range names {
			text, _ := os.ReadFile(name) // an unreadable file configures nothing
			for _, word := range strings.FieldsFunc(string(text), func(c rune) bool { return strings.ContainsRune("=,; \t\n", c) }) {
				if prefix, err := netip.ParsePrefix(word); err == nil {
					all[prefix.String()] = true
				}
			}
		}
	}
	return all
}

// declaredAs returns the declaration of d in n, or nil.
func (k kernel) declaredAs(n *resource.Network, d *device) *resource.Link {
	for _, l := range n.Links() {
		if slices.Contains(k.devices(n, l.ID), d) {
			return &l
		}
	}
	return nil
}

// sortForeign decides which addresses and routes of other programs survive the change from old, which may be nil,
// to r. It records those in r, and returns the names of the others.
func (h *Host) sortForeign(k kernel, old, r *record) (lost []string) {
	previous := networkOf(old)
	inFiles := h.prefixesInFiles(r.manager())
	r.undisturbed = h.undisturbedLinks(k, old, r)
	for _, d := range k.interfaces {
		before, after := k.declaredAs(previous, d), k.declaredAs(r.Network, d)
		if before == nil && after == nil && !k.isDisplaced(d, r.Network) {
			continue
		}
		foreign := foreignOn(d, old, before, inFiles)
		for _, item := range foreign {
			switch {
			case after != nil && d.declares(*after, item):
			case after == nil, !r.undisturbed[after.ID], d.leavesSubnetOf(item, *after, foreign):
				lost = append(lost, item.name)
			default:
				r.Kept = append(r.Kept, item.name)
			}
		}
	}
	return lost
}

// declares reports whether l, the declaration of d, takes the item over.
func (d *device) declares(l resource.Link, item foreignItem) bool {
	isAddress := func(a address) bool { return d.describeAddress(a) == item.name && a.isAllowedOn(l) }
	isRoute := func(r route) bool {
		return d.describeRoute(r) == item.name && slices.ContainsFunc(l.AllRoutes(), r.matches)
	}
	return slices.ContainsFunc(d.addresses, isAddress) || slices.ContainsFunc(d.routes, isRoute)
}

// leavesSubnetOf reports whether d, once it is declared as l, loses an address of its own in the subnet of the
// item. The kernel may then remove the item. If it does not, the agent could reach the control plane through
// the item, and confirm a configuration that does not work without it.
func (d *device) leavesSubnetOf(item foreignItem, l resource.Link, foreign []foreignItem) bool {
	return slices.ContainsFunc(d.addresses, func(a address) bool {
		isForeign := slices.Contains(foreign, foreignItem{d.describeAddress(a), a.Addr()})
		return !isForeign && !a.isAllowedOn(l) && a.Contains(item.localIP)
	})
}

// undisturbedLinks returns, by ID, whether an interface of r can keep what other programs have added to it.
// It cannot if it, or an interface below it, is set up anew.
func (h *Host) undisturbedLinks(k kernel, old, r *record) map[string]bool {
	m, n := r.manager(), r.Network
	previous := networkOf(old)
	disturbed := map[string]bool{}
	for _, l := range n.Links() {
		for _, d := range k.devices(n, l.ID) {
			isRecreated := l.Type != resource.LinkEthernet && k.mustRecreate(d, l, previous, n)
			getsNewMAC := l.Master == "" && cmp.Or(r.MACs[l.ID], d.mac) != d.mac
			before := cmp.Or(k.declaredAs(previous, d), &l)
			losesIdentity := before.MACAddress != l.MACAddress || before.DHCPIdentifier != l.DHCPIdentifier
			if isRecreated || getsNewMAC || losesIdentity {
				disturbed[l.ID] = true
			}
			disturbed[l.ID] = disturbed[l.ID] || d.master != l.Master
		}
	}
	if m == &networkManager { // it clears an interface whenever it activates a profile
		have, want := h.files(m), m.render(r)
		for _, l := range n.Links() {
			name := l.ID + profileSuffix
			isInUse := old != nil && old.Active && have[name] == want[name]
			disturbed[l.ID] = disturbed[l.ID] || !isInUse
		}
		for _, d := range k.differences(n) {
			id, _ := splitField(d.Field)
			disturbed[id] = true
		}
	}
	all := map[string]bool{}
	for _, l := range n.Links() {
		all[l.ID] = !disturbed[l.ID]
	}
	for id, vlan := range n.VLANs {
		for lower := vlan.Link; lower != ""; lower = n.VLANs[lower].Link {
			all[id] = all[id] && !disturbed[lower]
		}
	}
	return all
}

// keepForeign tells systemd-networkd to leave other programs' routes and rules alone, and their addresses on
// every interface that the change from the previous network to r does not disturb.
func (h *Host) keepForeign(k kernel, previous *resource.Network, r *record) error {
	err := h.write(keepRoutesFile, "[Network]\nManageForeignRoutes=no\nManageForeignRoutingPolicyRules=no\n", 0o644)
	stale, _ := filepath.Glob(h.Root + keepLinkPrefix + "*" + keepLinkSuffix)
	for _, file := range stale {
		err = errors.Join(err, os.Remove(file))
	}
	for id, isUndisturbed := range r.undisturbed {
		// On a newly declared interface, the drop-in would also keep what the machine's own files have set. So
		// it is written there only if there is something to keep.
		wasDeclared := slices.ContainsFunc(previous.Links(), func(l resource.Link) bool { return l.ID == id })
		if isUndisturbed && (wasDeclared || len(r.Kept) > 0) {
			err = errors.Join(err, h.keepAddresses(networkdPrefix+id+".network"))
		}
	}
	// A restart also resets the interfaces that only the machine's own files configure.
	inFiles := h.prefixesInFiles(&networkd)
	isForeign := func(a address) bool { return a.Addr().IsGlobalUnicast() && !a.dynamic && !inFiles[a.Prefix.String()] }
	for _, d := range k.interfaces {
		isDeclared := k.declaredAs(previous, d) != nil || k.declaredAs(r.Network, d) != nil
		if isDeclared || !slices.ContainsFunc(d.addresses, isForeign) {
			continue
		}
		if file := h.networkFileOf(d); file != "" {
			err = errors.Join(err, h.keepAddresses(file))
		}
	}
	return err
}

// keepAddresses tells systemd-networkd to keep the static addresses on the interfaces that a .network file configures.
func (h *Host) keepAddresses(networkFile string) error {
	keep := "static"
	text, _ := os.ReadFile(h.Root + networkFile) // an unreadable file configures nothing
	if strings.Contains(string(text), "KeepConfiguration=") {
		keep = "yes" // the file may keep a DHCP lease, as on the boot NIC, which "static" would undo
	}
	return h.write(keepLinkPrefix+filepath.Base(networkFile)+keepLinkSuffix, "[Network]\nKeepConfiguration="+keep+"\n", 0o644)
}

// networkFileOf returns the path of the file with which systemd-networkd has configured d, or "" if it does not
// manage d. It reads the service's state file, because networkctl prints JSON only from systemd 249.
func (h *Host) networkFileOf(d *device) string {
	state, _ := os.ReadFile(h.Root + "/run/systemd/netif/links/" + strconv.Itoa(d.index)) // an unmanaged interface may have none
	for line := range strings.Lines(string(state)) {
		if file, found := strings.CutPrefix(line, "NETWORK_FILE="); found {
			return strings.TrimSpace(file)
		}
	}
	return ""
}

// dropRules removes the routing policy rules that the previous configuration declares and n does not.
// The network manager would remove them only a moment later, and until then an old rule could make a
// broken configuration seem to work.
func (h *Host) dropRules(k kernel, previous, n *resource.Network) {
	kept := map[string]bool{}
	for _, r := range allRules(n) {
		kept[r.String()] = true
	}
	for _, declared := range allRules(previous) {
		if r, exists := k.findRule(declared); exists && !kept[declared.String()] {
			version := "-4"
			if r.IsIPv6() {
				version = "-6"
			}
			h.ip(append([]string{version, "rule", "delete"}, strings.Fields(r.String())...)...)
		}
	}
}

func allRules(n *resource.Network) (all []resource.RoutingRule) {
	for _, l := range n.Links() {
		all = append(all, l.RoutingPolicy...)
	}
	return all
}

// dropUndeclared removes the routes and addresses of d that l does not declare, except those named in kept. The
// network manager would do so later, if at all. Until then the agent could reach the control plane through an
// old route or address, and wrongly confirm that the new configuration works.
func (h *Host) dropUndeclared(d *device, l resource.Link, kept []string) {
	for _, r := range d.routes {
		if slices.Contains(kept, d.describeRoute(r)) {
			continue
		}
		isUndeclared := r.origin == fromStatic && !slices.ContainsFunc(l.AllRoutes(), r.matches)
		// A route from a DHCP lease must go too if it contradicts l's DHCP options. systemd-networkd would keep
		// it across a restart, and add the new routes beside it.
		hasOldDHCPOptions := bool(l.DHCP4) && r.violates(l.DHCP())
		isRefusedRA := r.origin == fromRA && !acceptsRA(l)
		if isUndeclared || hasOldDHCPOptions || isRefusedRA {
			h.ip(slices.Concat([]string{"route", "delete"}, strings.Fields(r.String()), []string{"dev", d.name})...)
		}
	}
	for _, a := range d.addresses {
		if !a.isAllowedOn(l) && !slices.Contains(kept, d.describeAddress(a)) {
			h.ip("address", "delete", a.Prefix.String(), "dev", d.name)
		}
	}
}

// isAllowedOn reports whether an interface that is declared as l may have the address a, because l declares
// the address or lets the interface get it automatically.
func (a address) isAllowedOn(l resource.Link) bool {
	ip := a.Addr()
	isDeclared := slices.ContainsFunc(l.Addresses, func(text string) bool { return netip.MustParsePrefix(text) == a.Prefix })
	isLinkLocal := ip.IsLinkLocalUnicast() && (ip.Is4() || l.HasIPv6LinkLocal())
	if isDeclared || isLinkLocal || ip.IsLoopback() {
		return true
	}
	if !a.dynamic {
		return false
	}
	if !ip.Is6() {
		return bool(l.DHCP4)
	}
	hasIPv6 := l.Master == "" && l.HasIPv6LinkLocal()
	return hasIPv6 && (bool(l.DHCP6) || acceptsRA(l))
}

func acceptsRA(l resource.Link) bool { return l.AcceptRA == nil || bool(*l.AcceptRA) }
