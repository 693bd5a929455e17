package registration

import (
	"net/netip"
	"path"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/installcheck"
)

// checkImage compares the image with the machine's hardware and the planned network.
func checkImage(p api.SetupPlan, v api.ImageVariant, in SetupInputs, network *resource.Network,
	isChosen bool) (warnings []string, err error) {
	m := installcheck.Machine{
		Disk: p.Members()[0], NICs: in.Drivers.NICs, Modules: in.Drivers.Modules,
		Needed: neededNICs(network, in), Links: network.Links(),
	}
	if warnings, err = installcheck.CheckImage(p.Image.Name, v, m); err != nil {
		return nil, err
	}
	if names := unknownNICNames(network, in.Drivers.NICs); len(names) > 0 {
		warnings = append(warnings,
			api.UncheckedPrefix+"whether the image will have a NIC named "+strings.Join(names, " or ")+
				", which the machine does not have now; match each NIC by macaddress")
	}
	if v.System == nil || v.System.NetworkDisabledBy == "" {
		return warnings, nil
	}
	ignored := "the image's " + v.System.NetworkDisabledBy + " makes cloud-init ignore the planned network"
	if isChosen {
		return nil, api.Invalid("network", "%s; remove that setting and import the image again", ignored)
	}
	return append(warnings, ignored+", so the node connects only if the image configures one itself"), nil
}

// unknownNICNames returns the names by which a network selects NICs, and that none of nics has. They are no
// reason to refuse it, because the image may name the NICs in another way.
func unknownNICNames(network *resource.Network, nics []api.NIC) (names []string) {
	for id, e := range network.Ethernets {
		match := network.MatchOf(id)
		hasName := func(n api.NIC) bool { is, _ := path.Match(match.Name, n.Name); return is }
		if match.Name != "" && match.MACAddress == "" && !bool(e.Optional) && !network.IsLoopback(id) &&
			!slices.ContainsFunc(nics, hasName) {
			names = append(names, match.Name)
		}
	}
	slices.Sort(names)
	return names
}

// neededNICs returns the MAC addresses of the NICs that a network is known to use, or else that of the boot NIC.
func neededNICs(network *resource.Network, in SetupInputs) (macs []string) {
	for id, e := range network.Ethernets {
		match := network.MatchOf(id)
		for _, n := range in.Drivers.NICs {
			byName, _ := path.Match(match.Name, n.Name)
			byName = byName && match.MACAddress == "" && n.Name != ""
			if !bool(e.Optional) && (byName || strings.EqualFold(match.MACAddress, n.MAC)) {
				macs = append(macs, n.MAC)
			}
		}
	}
	if len(macs) == 0 {
		return []string{in.MAC}
	}
	return slices.Compact(slices.Sorted(slices.Values(macs)))
}

var registeredFromQuery = db.Define("registrations/by-source",
	`SELECT server_uuid, hostname FROM registrations
WHERE state = 'approved' AND source = $1 AND server_uuid <> $2 LIMIT 1`)

// checkAgainstFleet returns a problem if the installed system would have an address or the name of another machine.
func checkAgainstFleet(from db.Querier, in SetupInputs, userData installcheck.UserData, links []resource.Link,
	addresses []netip.Addr) error {
	self := in.Registration.ServerUUID
	var uuid, hostname string
	for _, l := range links {
		mac := strings.ToLower(l.MACAddress)
		if mac == "" {
			continue
		}
		if found, err := from.Get(machineByMACQuery, []any{self, mac}, &uuid); err != nil {
			return err
		} else if found {
			return api.Problemf(api.CodeConflict, "interface %s would take the MAC address %s of machine %s; "+
				"remove its macaddress", l.ID, mac, uuid)
		}
	}
	for _, name := range userData.Hostnames {
		if owner, err := store.FindHostnameOwner(from, name, self); err != nil {
			return err
		} else if owner != nil {
			return api.Invalid("user_data", "it sets the hostname %s, which %s; remove that key, and use --hostname",
				name, owner.Describe())
		}
	}
	for _, at := range addresses {
		if err := netboot.CheckAddressUnused(from, "network", at, addressUser(in.Registration, in.MAC)); err != nil {
			return err
		}
		if in.BootRecord != nil && in.BootRecord.Address == at.String() {
			continue // the machine has it now, whoever had it before
		}
		if found, err := from.Get(registeredFromQuery, []any{at.String(), self}, &uuid, &hostname); err != nil {
			return err
		} else if found {
			return api.Problemf(api.CodeConflict, "machine %s (%s) joined the fleet from %s; choose another address",
				hostname, uuid, at)
		}
	}
	return nil
}

func addressUser(r api.Registration, bootMAC string) netboot.AddressUser {
	return netboot.AddressUser{ServerUUID: r.ServerUUID, MACs: append([]string{bootMAC}, r.MACs...)}
}

// saveInstall replaces what an earlier setup left about its cloud image with that of an approval, if it has one.
// Of two approvals with the same address, the second fails here.
func saveInstall(t *store.Tx, m *store.Machine, a Approval) error {
	user := addressUser(m.Registration.Registration, m.Registration.AnnouncedMAC)
	if err := netboot.SaveStaticAddresses(t, user, a.Addresses); err != nil {
		return err
	}
	if err := t.ResetFirstBoot(m); err != nil {
		return err
	}
	return t.SaveUserData(m.UUID, a.UserData)
}
