package netboot

import (
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// selectStatic selects the machines that have, or are getting, a cloud image with static addresses.
const selectStatic = `SELECT server_uuid, hostname, static_addresses FROM registrations
WHERE static_addresses <> '' AND disk_layout IS NOT NULL AND state IN ('setting_up', 'approved', 'disabled')`

// selectDeclared selects the same for each address in a node's network resource.
const selectDeclared = `SELECT n.server_uuid, n.hostname, d.address FROM declared_addresses d
JOIN nodes n ON n.node_id = d.node_id WHERE n.state <> 'decommissioned'`

var (
	staticAddressesQuery = db.Define("registrations/static-addresses", selectStatic+` UNION ALL `+selectDeclared)
	declaredHolderQuery  = db.Define("declared-addresses/holder",
		selectDeclared+` AND d.address = $1 AND n.server_uuid <> $2 LIMIT 1`)
	staticHolderQuery = db.Define("registrations/static-holder",
		selectStatic+` AND static_addresses LIKE $1 AND server_uuid <> $2 LIMIT 1`)
	setStaticQuery = db.Define("registrations/set-static",
		`UPDATE registrations SET static_addresses = $2 WHERE server_uuid = $1`)
	addressHolderQuery = db.Define("boot-records/holder",
		`SELECT mac FROM boot_records WHERE address = $1 AND address <> ''`)
)

// An AddressUser is a machine that wants an address.
type AddressUser struct {
	ServerUUID string   // empty if the NIC has no known machine
	MACs       []string // the NICs whose reservations it may use
}

// CheckAddressUnused is the rule for every address that an operator chooses for a machine. It returns
// a problem for field if muster knows of anything else that has the address.
func CheckAddressUnused(from db.Querier, field string, at netip.Addr, user AddressUser) error {
	policy, err := store.FindBootPolicy(from)
	if err != nil {
		return err
	}
	reserved, err := booterAddresses(from)
	if err != nil {
		return err
	}
	for _, n := range policy.Networks {
		reserved = slices.Concat(reserved, []string{n.Gateway}, n.Resolvers, n.Giaddrs)
	}
	if slices.Contains(reserved, at.String()) {
		return api.Invalid(field, "%s is used by a gateway, name server, relay or booter", at)
	}
	var mac, uuid, hostname string
	if taken, err := from.Get(addressHolderQuery, []any{at.String()}, &mac); err != nil {
		return err
	} else if taken && !slices.Contains(user.MACs, mac) {
		return api.Problemf(api.CodeConflict,
			"%s is reserved for NIC %s; choose another, or free it with muster boot set %[2]s --address OTHER", at, mac)
	}
	if taken, err := from.Get(declaredHolderQuery, []any{at.String(), user.ServerUUID}, &uuid, &hostname,
		new(string)); err != nil {
		return err
	} else if taken {
		return api.Problemf(api.CodeConflict, "%s is in the network resource of machine %s (%s); choose another",
			at, hostname, uuid)
	}
	return CheckNotInstalled(from, at, user.ServerUUID)
}

// CheckNotInstalled returns a conflict if a cloud image was installed with the address on another machine. It is
// the only part of CheckAddressUnused that binds a node's own declaration, since a node may be a gateway or booter.
func CheckNotInstalled(from db.Querier, at netip.Addr, serverUUID string) error {
	var uuid, hostname string
	taken, err := from.Get(staticHolderQuery, []any{"% " + at.String() + " %", serverUUID}, &uuid, &hostname,
		new(string))
	if err == nil && taken {
		err = api.Problemf(api.CodeConflict, "%s is a static address of machine %s (%s); choose another",
			at, hostname, uuid)
	}
	return err
}

// SaveStaticAddresses records the addresses of a setup, so that nothing else gets them while the machine
// is approved. It returns the problem of CheckAddressUnused if one is taken.
func SaveStaticAddresses(t *store.Tx, user AddressUser, addresses []netip.Addr) error {
	list := ""
	for _, at := range addresses {
		if err := CheckAddressUnused(t, "network", at, user); err != nil {
			return err
		}
		list += " " + at.String() + " "
	}
	_, err := t.Exec(setStaticQuery, user.ServerUUID, list)
	return err
}

// addStaticAddresses adds those of all cloud images and network resources to a set.
func addStaticAddresses(from db.Querier, set map[netip.Addr]bool) error {
	return from.Each(staticAddressesQuery, nil, func(scan db.Scan) error {
		var list string
		err := scan(new(string), new(string), &list)
		for text := range strings.FieldsSeq(list) {
			if at, err := netip.ParseAddr(text); err == nil {
				set[at] = true
			}
		}
		return err
	})
}
