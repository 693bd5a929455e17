package network

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// These drop-ins keep systemd-networkd from deleting what other programs have added when it restarts. They are in
// /run, because the agent writes them for each change.
const (
	keepRoutesFile = "/run/systemd/networkd.conf.d/05-muster.conf"
	keepLinkPrefix = "/run/systemd/network/05-muster-"
	keepLinkSuffix = ".network.d/keep.conf"
)

// undisturbedLinks returns the IDs of the interfaces that n declares as the record old does, and that are
// as declared. They keep the addresses and routes of other programs. On any other interface, those could make
// a broken configuration seem to work.
func (k kernel) undisturbedLinks(old *record, n *resource.Network) map[string]bool {
	if !old.Active {
		return nil // an interrupted change may have left addresses of the configuration before it
	}
	all := map[string]bool{}
	for _, l := range n.Links() {
		all[l.ID] = slices.ContainsFunc(old.Network.Links(), func(p resource.Link) bool { return reflect.DeepEqual(p, l) })
	}
	for _, d := range k.differences(n) {
		id, _ := splitField(d.Field)
		all[id] = false
	}
	return all
}

// keepForeign tells systemd-networkd to leave other programs' routes and rules alone, and their addresses on
// the undisturbed interfaces. It is not told anything if no interface is undisturbed.
func (h *Host) keepForeign(undisturbed map[string]bool) (err error) {
	stale, _ := filepath.Glob(h.Root + keepLinkPrefix + "*" + keepLinkSuffix)
	for _, file := range append(stale, h.Root+keepRoutesFile) {
		err = errors.Join(err, os.RemoveAll(file))
	}
	for id, keeps := range undisturbed {
		if keeps {
			err = errors.Join(err,
				h.write(keepLinkPrefix+id+keepLinkSuffix, "[Network]\nKeepConfiguration=static\n", 0o644),
				h.write(keepRoutesFile, "[Network]\nManageForeignRoutes=no\nManageForeignRoutingPolicyRules=no\n", 0o644))
		}
	}
	return err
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

// dropUndeclared removes the routes and addresses of d that l does not declare. The network manager would do
// so later, if at all. Until then the agent could reach the control plane through an old route or address,
// and wrongly confirm that the new configuration works.
func (h *Host) dropUndeclared(d *device, l resource.Link) {
	for _, r := range d.routes {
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
		if !a.isAllowedOn(l) {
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
