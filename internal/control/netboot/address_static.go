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

// selectDeclared has the columns of selectStatic, with a row for each address that a node's network
// resource declares.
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

// An AddressUser is the machine for which an address is checked. Its own uses of the address do not
// count as conflicts.
type AddressUser struct {
	ServerUUID string   // empty if the NIC has no known machine
	MACs       []string // the machine may use the addresses that are reserved for these NICs
}

// CheckAddressUnused checks an address that an operator has chosen for a machine. It returns a problem
// if muster knows of anything else that has the address: a gateway, name server, relay or booter, the
// reservation of another NIC, or the static address of another machine.
// Errors refer to the address by the name in the argument field.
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
	taken, err := from.Get(addressHolderQuery, []any{at.String()}, &mac)
	if err != nil {
		return err
	}
	if taken && !slices.Contains(user.MACs, mac) {
		return api.Problemf(api.CodeConflict,
			"%s is reserved for NIC %s; choose another, or free it with muster boot set %[2]s --address OTHER", at, mac)
	}
	taken, err = from.Get(declaredHolderQuery, []any{at.String(), user.ServerUUID}, &uuid, &hostname, new(string))
	if err != nil {
		return err
	}
	if taken {
		return api.Problemf(api.CodeConflict, "%s is in the network resource of machine %s (%s); choose another",
			at, hostname, uuid)
	}
	return CheckNotInstalled(from, at, user.ServerUUID)
}

// CheckNotInstalled returns a conflict if another machine's cloud image was installed with the address.
// An address that is declared directly on a node is checked only with this function and not with
// CheckAddressUnused, because the node may itself be a gateway or a booter.
func CheckNotInstalled(from db.Querier, at netip.Addr, serverUUID string) error {
	var uuid, hostname string
	pattern := "% " + at.String() + " %" // SaveStaticAddresses stores each address between spaces
	taken, err := from.Get(staticHolderQuery, []any{pattern, serverUUID}, &uuid, &hostname, new(string))
	if err != nil {
		return err
	}
	if taken {
		return api.Problemf(api.CodeConflict, "%s is a static address of machine %s (%s); choose another",
			at, hostname, uuid)
	}
	return nil
}

// SaveStaticAddresses records the static addresses with which a machine is set up, so that nothing else
// gets them while it stays in the fleet. It fails as CheckAddressUnused does if an address is taken.
func SaveStaticAddresses(t *store.Tx, user AddressUser, addresses []netip.Addr) error {
	list := "" // each address stands between spaces, so that LIKE can match a whole address
	for _, at := range addresses {
		if err := CheckAddressUnused(t, "network", at, user); err != nil {
			return err
		}
		list += " " + at.String() + " "
	}
	_, err := t.Exec(setStaticQuery, user.ServerUUID, list)
	return err
}

// addStaticAddresses adds to the given set the static addresses of all installed cloud images
// and of all nodes' network resources.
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
