package netboot

import (
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/display"
)

// An AddressUser is the machine for which an address is checked. Its own holds on the address do not
// count as conflicts.
type AddressUser struct {
	ServerUUID string   // empty if the NIC has no known machine
	MACs       []string // the machine may use the addresses that are held for these NICs
}

// CheckAddressUnused checks an address that an operator has chosen for a machine. It returns a problem
// if a gateway, name server, relay or booter has the address, or if it is held for another machine.
// Errors refer to the address by the name in the argument field.
func CheckAddressUnused(from db.Querier, now time.Time, field string, at netip.Addr, user AddressUser) error {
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
	holds, err := store.FindHoldsOnAddress(from, now, at)
	if err != nil {
		return err
	}
	for _, h := range holds {
		if err := checkHold(from, now, h, user); err != nil {
			return err
		}
	}
	return nil
}

// CheckNotInstalled returns a conflict if another machine's cloud image was installed with the address.
// An address that is declared directly on a node is checked only with this function and not with
// CheckAddressUnused, because the node may itself be a gateway or a booter.
func CheckNotInstalled(t *store.Tx, at netip.Addr, serverUUID string) error {
	holds, err := store.FindHoldsOnAddress(t, t.Now, at)
	if err != nil {
		return err
	}
	for _, h := range holds {
		if h.Reason == store.AddressInstalled && h.Holder != serverUUID {
			return checkHold(t, t.Now, h, AddressUser{ServerUUID: serverUUID})
		}
	}
	return nil
}

// checkHold returns a conflict if the hold keeps the user from having its address.
func checkHold(from db.Querier, now time.Time, h store.AddressHold, user AddressUser) error {
	if h.Holder == user.ServerUUID || slices.Contains(user.MACs, h.Holder) {
		return nil
	}
	switch h.Reason {
	case store.AddressReserved:
		return api.Problemf(api.CodeConflict,
			"%s is reserved for NIC %s; choose another, or free it with muster boot set %[2]s --address OTHER", h.Address, h.Holder)
	case store.AddressReplaced:
		return api.Problemf(api.CodeConflict, "%s is the old address of NIC %s, whose machine may still have it; choose another, "+
			"or wait until that machine has booted as a node; if it is off, run muster boot disable %[2]s", h.Address, h.Holder)
	case store.AddressLeased:
		return api.Problemf(api.CodeConflict, "NIC %s may have a lease for %s for another %s; choose another, or wait until then",
			h.Holder, h.Address, display.Remaining(h.ExpiresAt.Sub(now)))
	case store.AddressInstalled:
		owner, err := store.FindRegistration(from, h.Holder)
		if err != nil {
			return err
		}
		return api.Problemf(api.CodeConflict, "%s is a static address of machine %s (%s); choose another",
			h.Address, owner.Hostname, h.Holder)
	case store.AddressDeclared:
		node, err := store.FindNodeByID(from, h.Holder)
		if err != nil {
			return err
		}
		if node.ServerUUID == user.ServerUUID {
			return nil
		}
		return api.Problemf(api.CodeConflict, "%s is in the network resource of machine %s (%s); choose another",
			h.Address, node.Hostname, node.ServerUUID)
	}
	return nil // anyone can forge a decline, so it does not overrule an operator
}

// SaveStaticAddresses records the static addresses with which a machine is set up, so that nothing else
// gets them while it has that installation. It fails as CheckAddressUnused does if an address is taken.
func SaveStaticAddresses(t *store.Tx, user AddressUser, addresses []netip.Addr) error {
	for _, at := range addresses {
		if err := CheckAddressUnused(t, t.Now, "network", at, user); err != nil {
			return err
		}
	}
	return t.ReplaceAddresses(store.AddressInstalled, user.ServerUUID, addresses)
}
