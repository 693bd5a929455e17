package netboot

import (
	"cmp"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var machineSessionQuery = db.Define("booters/machine-session", `
SELECT server_uuid, state, boot_mac, session_booter, session FROM registrations WHERE server_uuid IN ($1, $2)`)

// A reach tells what belongs to other networks than a booter's, within one transaction. What belongs
// to no network yet, such as a NIC that nobody has seen, is within every booter's reach.
type reach struct {
	from      db.Querier
	booter    *store.Booter
	since     int64              // the change feed position at which the booter got these networks
	policy    api.BootPolicy     // with only the booter's networks
	foreign   []api.AdminNetwork // the other networks
	strangers map[string]bool    // the booters that serve only other networks
}

func findReach(from db.Querier, by api.Caller) (r reach, err error) {
	r = reach{from: from, strangers: map[string]bool{}}
	if r.policy, err = store.FindBootPolicy(from); err != nil {
		return r, err
	}
	if r.booter, err = store.FindCallingBooter(from, by); err != nil {
		return r, err
	}
	if r.booter == nil {
		return r, nil
	}
	r.since = r.booter.NetworksSeq
	isOwn := func(n api.AdminNetwork) bool { return r.booter.Serves(n.Name) }
	r.foreign = slices.DeleteFunc(slices.Clone(r.policy.Networks), isOwn)
	r.policy.Networks = slices.DeleteFunc(r.policy.Networks, func(n api.AdminNetwork) bool { return !isOwn(n) })
	all, err := store.FindJoinedBooters(from)
	for _, other := range all {
		r.strangers[other.Name] = len(other.Networks) > 0 && !slices.ContainsFunc(other.Networks, r.booter.Serves)
	}
	return r, err
}

// isForeign reports whether a value matches another network and none of the booter's.
func (r reach) isForeign(matches func(api.AdminNetwork, string) bool, value string) bool {
	match := func(n api.AdminNetwork) bool { return matches(n, value) }
	return value != "" && slices.ContainsFunc(r.foreign, match) && !slices.ContainsFunc(r.policy.Networks, match)
}

// isForeignRecord goes by a record's network. Until it has one, the booter that first saw the NIC decides.
func (r reach) isForeignRecord(b *store.BootRecord) bool {
	if b.Network != "" {
		return !r.booter.Serves(b.Network)
	}
	if b.Address != "" {
		return r.isForeign(hasAddress, b.Address)
	}
	return r.strangers[b.Origin]
}

// isForeignNIC is false for an invalid MAC address, which the message's handler refuses.
func (r reach) isForeignNIC(text string) (bool, error) {
	mac, invalid := api.ParseMAC(text)
	if invalid != nil {
		return false, nil
	}
	b, err := store.FindBootRecord(r.from, mac)
	if err != nil {
		return false, err
	}
	if b.Network != "" || b.ServerUUID == "" {
		return r.isForeignRecord(b), nil
	}
	m, err := r.findMachine(b.ServerUUID)
	return m.isForeign, err
}

// A reachedMachine is what admission needs to know of a machine. It is zero for an unknown one.
type reachedMachine struct {
	uuid            string
	state           api.RegistrationState
	booter, session string // of its last announcement
	isForeign       bool
}

// findMachine counts a machine as foreign if it is known on other networks, and on none of the booter's.
func (r reach) findMachine(text string) (m reachedMachine, err error) {
	uuid, invalid := api.ParseUUID(text)
	if invalid != nil {
		return m, nil
	}
	var mac string
	found, err := r.from.Get(machineSessionQuery, []any{uuid, api.SwapUUID(uuid)}, &m.uuid, &m.state, &mac, &m.booter, &m.session)
	if err != nil {
		return m, err
	}
	if !found {
		return m, nil
	}
	records, err := store.FindBootRecords(r.from, store.RecordsOfMachineQuery, m.uuid)
	if err != nil {
		return m, err
	}
	if mac != "" {
		announced, err := store.FindBootRecord(r.from, mac)
		if err != nil {
			return m, err
		}
		records = append(records, announced)
	}
	if slices.ContainsFunc(records, func(b *store.BootRecord) bool { return r.booter.Serves(b.Network) }) {
		return m, nil
	}
	m.isForeign = r.strangers[m.booter] || slices.ContainsFunc(records, r.isForeignRecord)
	return m, nil
}

// hideForeign replaces the records of other networks in a feed with ones that only say why the booter
// must not serve the NIC. They cannot be left out, because the booter may have an earlier version.
func (r reach) hideForeign(stored []*store.BootRecord, feed []api.BootRecord) {
	for i, b := range stored {
		if r.isForeignRecord(b) {
			feed[i] = api.BootRecord{
				MAC: b.MAC, State: api.Discovered, Mode: api.NormalMode, Provenance: b.Provenance, Seq: feed[i].Seq,
				Note: "it belongs to network " + cmp.Or(b.Network, "of booter "+b.Origin) + ", which this booter was not given",
			}
		}
	}
}
