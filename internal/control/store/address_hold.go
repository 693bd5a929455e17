package store

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

// An AddressReason says why an address is held.
type AddressReason string

// The holder is a NIC's MAC address, unless the comment names another.
const (
	// AddressReserved is the address in a boot record.
	AddressReserved AddressReason = "reserved"
	// AddressLeased is an address that booters no longer give the NIC, until its last lease has ended.
	AddressLeased AddressReason = "leased"
	// AddressReplaced is an address that an operator has replaced. A machine that has booted from the network keeps
	// its address for as long as it runs, without a lease. A boot request does not end the hold, because anyone
	// can forge one.
	AddressReplaced AddressReason = "replaced"
	// AddressDeclined is an address that the NIC has found in use by another device (RFC 2131 §4.3.3).
	AddressDeclined AddressReason = "declined"
	// AddressInstalled is a static address of a cloud image. The holder is the machine's server UUID.
	AddressInstalled AddressReason = "installed"
	// AddressDeclared is a static address in a network resource. The holder is the node's ID.
	AddressDeclared AddressReason = "declared"
)

// An AddressHold keeps an address from being given to anyone but its holder. An address can have several.
type AddressHold struct {
	Address   netip.Addr
	Reason    AddressReason
	Holder    string
	ExpiresAt *time.Time // nil if an event ends the hold
}

const selectAddressHolds = `SELECT address, reason, holder, expires_at FROM address_holds WHERE (expires_at IS NULL OR expires_at > $1)`

var (
	allAddressHoldsQuery = db.Define("address-holds/all", selectAddressHolds)
	holdsOnAddressQuery  = db.Define("address-holds/on", selectAddressHolds+` AND address = $2 ORDER BY reason DESC, holder`)
	// A hold is never shortened, because an earlier lease may have been longer.
	putAddressHoldQuery = db.Define("address-holds/put", `
INSERT INTO address_holds (address, reason, holder, expires_at) VALUES ($1, $2, $3, $4)
ON CONFLICT (address, reason, holder) DO UPDATE SET expires_at = excluded.expires_at
WHERE excluded.expires_at IS NULL OR excluded.expires_at > address_holds.expires_at`)
	releaseAddressesQuery = db.Define("address-holds/release", `DELETE FROM address_holds WHERE holder = $1 AND reason = $2`)
	releaseHoldQuery      = db.Define("address-holds/release-one", `DELETE FROM address_holds WHERE address = $1 AND reason = $2 AND holder = $3`)
	replacedOfNodeQuery   = db.Define("address-holds/replaced", `
SELECT h.address, h.holder, b.address FROM nodes n JOIN boot_records b ON b.server_uuid = n.server_uuid AND b.server_uuid <> ''
JOIN address_holds h ON h.holder = b.mac AND h.reason = 'replaced' WHERE n.node_id = $1`)
	passAddressesQuery = db.Define("address-holds/pass", `UPDATE address_holds SET holder = $3 WHERE holder = $1 AND reason = $2`)
	dropRecordQuery    = db.Define("boot-records/drop", `DELETE FROM boot_records WHERE mac = $1 AND state = $2 AND seq = $3`)
)

func scanAddressHold(scan db.Scan) (AddressHold, error) {
	var h AddressHold
	var address string
	err := scan(&address, &h.Reason, &h.Holder, &h.ExpiresAt)
	if err != nil {
		return h, err
	}
	h.Address, err = netip.ParseAddr(address)
	return h, err
}

// FindAddressHolds returns all holds that are in force at the given time.
func FindAddressHolds(from db.Querier, now time.Time) ([]AddressHold, error) {
	return db.Collect(from, allAddressHoldsQuery, []any{now}, scanAddressHold)
}

// FindHoldsOnAddress returns the holds on one address that are in force at the given time. A reservation comes first.
func FindHoldsOnAddress(from db.Querier, now time.Time, address netip.Addr) ([]AddressHold, error) {
	return db.Collect(from, holdsOnAddressQuery, []any{now, address.String()}, scanAddressHold)
}

// HoldAddress adds a hold, or extends it. expiresAt is nil for a hold that lasts until it is released.
func (t *Tx) HoldAddress(address string, reason AddressReason, holder string, expiresAt *time.Time) error {
	_, err := t.Exec(putAddressHoldQuery, address, string(reason), holder, expiresAt)
	return err
}

// ReleaseAddresses ends all holds that a holder has for one reason.
func (t *Tx) ReleaseAddresses(reason AddressReason, holder string) error {
	_, err := t.Exec(releaseAddressesQuery, holder, string(reason))
	return err
}

// ReplaceAddresses makes the given addresses the only ones that a holder has for one reason.
func (t *Tx) ReplaceAddresses(reason AddressReason, holder string, addresses []netip.Addr) error {
	if err := t.ReleaseAddresses(reason, holder); err != nil {
		return err
	}
	for _, address := range addresses {
		if err := t.HoldAddress(address.String(), reason, holder, nil); err != nil {
			return err
		}
	}
	return nil
}

// PassAddresses gives one holder's holds for a reason to another holder, in place of that holder's own.
func (t *Tx) PassAddresses(reason AddressReason, from, to string) error {
	if err := t.ReleaseAddresses(reason, to); err != nil {
		return err
	}
	_, err := t.Exec(passAddressesQuery, from, string(reason), to)
	return err
}

// HoldLease holds an address for as long as a lease can last that a booter gives the NIC now, or before it
// has learned of this transaction. networks are those of the boot policy that determines the lease time.
func (t *Tx) HoldLease(mac, address string, networks []api.AdminNetwork) error {
	seconds := api.DefaultDHCPLease
	for _, n := range networks {
		if n.Contains(address) {
			seconds = cmp.Or(n.Lease, seconds)
		}
	}
	end := t.Now.Add(api.BooterReload + time.Duration(seconds)*time.Second)
	return t.HoldAddress(address, AddressLeased, mac, &end)
}

// HoldReplacedAddress holds the address of a boot record that an operator is replacing, if a machine may be running
// with it. For a node, the hold lasts until its agent reports that it has left the address. Any other machine has
// no agent that could be believed, so its hold also ends after as long as a machine may wait for approval.
func (t *Tx) HoldReplacedAddress(old api.BootRecord) error {
	if old.LastSeen == nil || old.State == api.BootDecommissioned {
		return nil
	}
	if old.State == api.Enrolled {
		return t.HoldAddress(old.Address, AddressReplaced, old.MAC, nil)
	}
	return t.HoldAddress(old.Address, AddressReplaced, old.MAC, new(t.Now.Add(lifecycle.UnapprovedDeadline)))
}

// A ReplacedAddress is an address with a hold for the reason AddressReplaced.
type ReplacedAddress struct {
	Address string
	mac     string
	next    string // the address that is now reserved for the NIC
}

// FindVacatedAddresses returns the replaced addresses of a node that it no longer has, according to its agent's profile.
func FindVacatedAddresses(from db.Querier, nodeID string, p *api.Profile) ([]ReplacedAddress, error) {
	all, err := db.Collect(from, replacedOfNodeQuery, []any{nodeID}, func(scan db.Scan) (r ReplacedAddress, err error) {
		err = scan(&r.Address, &r.mac, &r.next)
		return r, err
	})
	isKept := func(r ReplacedAddress) bool {
		if len(p.Addresses) == 0 { // an agent of version 0.1.0 reports only one address
			return p.Lists(r.Address) || !p.Lists(r.next)
		}
		return p.Lists(r.Address)
	}
	return slices.DeleteFunc(all, isKept), err
}

// ReleaseVacatedAddresses ends the holds on the addresses that FindVacatedAddresses returns.
func (t *Tx) ReleaseVacatedAddresses(nodeID string, p *api.Profile) error {
	vacated, err := FindVacatedAddresses(t, nodeID, p)
	if err != nil {
		return err
	}
	for _, r := range vacated {
		if _, err := t.Exec(releaseHoldQuery, r.Address, string(AddressReplaced), r.mac); err != nil {
			return err
		}
	}
	return nil
}

// A reservation is what a boot record says about its address.
type reservation struct {
	address  string // "" if the record has none
	isServed bool   // booters answer the NIC with the address
}

func (r *BootRecord) reservation() reservation {
	isServed := r.State != api.BootDecommissioned || r.Erase
	return reservation{address: r.Address, isServed: isServed && r.Address != ""}
}

// holdReservation updates the holds of a boot record whose stored reservation changes to next.
func (t *Tx) holdReservation(r *BootRecord, next reservation) error {
	previous := r.storedReservation
	if previous == next {
		return nil
	}
	r.storedReservation = next
	if previous.isServed {
		if err := t.holdLastLease(r, previous.address); err != nil {
			return err
		}
	}
	// A NIC that is no longer served will not boot again, so no agent would end these holds.
	if !next.isServed {
		if err := t.ReleaseAddresses(AddressReplaced, r.MAC); err != nil {
			return err
		}
	}
	if err := t.ReleaseAddresses(AddressReserved, r.MAC); err != nil {
		return err
	}
	if next.address == "" {
		return nil
	}
	return t.HoldAddress(next.address, AddressReserved, r.MAC, nil)
}

// holdLastLease holds an address that booters no longer give the NIC of r, if the NIC can have a lease for it.
func (t *Tx) holdLastLease(r *BootRecord, address string) error {
	policy, err := FindBootPolicy(t)
	if err != nil {
		return err
	}
	if r.LastSeen == nil && policy.AnswerOnlyPXE {
		return nil // only a boot request gets a first lease, and the NIC has sent none
	}
	return t.HoldLease(r.MAC, address, policy.Networks)
}

// DeleteBootRecord deletes a boot record. Its address stays held until its last lease has ended.
func (t *Tx) DeleteBootRecord(r *BootRecord) error {
	if err := t.UpdateOne(dropRecordQuery, r.MAC, string(r.StoredState), r.StoredSeq); err != nil {
		return err
	}
	return t.holdReservation(r, reservation{})
}
