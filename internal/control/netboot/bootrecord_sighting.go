package netboot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// ReportSightings records the boot requests that a booter saw, applies the boot policy, and
// returns the resulting boot records. Each sighting describes one request. If any sighting is invalid,
// the whole batch is rejected.
func (op Operations) ReportSightings(ctx context.Context, booter string, seen []api.Sighting) ([]api.BootRecord, error) {
	canonical, err := parseSightings(seen)
	if err != nil {
		return nil, err
	}
	if err := store.ValidateLines("booter", booter); err != nil {
		return nil, err
	}
	var found []api.BootRecord
	err = op.Write(ctx, "recording sightings", op.Now(), op.by, func(t *store.Tx) error {
		found = found[:0] // the transaction may be retried
		policy, err := store.FindBootPolicy(t)
		if err != nil {
			return err
		}
		sharedIdentifiers, err := t.SharedEvidence()
		if err != nil {
			return err
		}
		a := &admission{Tx: t, Policy: policy, Booter: booter, Shared: sharedIdentifiers}
		for _, v := range canonical {
			r, err := a.recordSighting(v)
			if err != nil {
				return err
			}
			if r == nil {
				continue
			}
			found = append(found, r.BootRecord)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return found, op.markForBooter(ctx, found)
}

// parseSightings validates sightings and returns them in canonical form. Its error names the invalid field.
func parseSightings(seen []api.Sighting) ([]api.Sighting, error) {
	canonical := make([]api.Sighting, len(seen))
	for i, v := range seen {
		at := fmt.Sprintf("sightings[%d]", i)
		mac, err := api.ParseMAC(v.MAC)
		if err != nil {
			return nil, api.Invalid(at+".mac", "%v", err)
		}
		texts := map[string]string{"interface": v.Interface, "giaddr": v.Giaddr, "circuit_id": v.CircuitID, "class": v.Class}
		for field, text := range texts {
			if err := core.CheckText(at+"."+field, text); err != nil {
				return nil, err
			}
		}
		if v.Arch < 0 || v.Arch > 0xffff {
			return nil, api.Invalid(at+".arch", "%d is not a valid value of DHCP option 93", v.Arch)
		}
		v.MAC = mac
		v.ServiceTag = strings.TrimSpace(v.ServiceTag)
		if len(v.ServiceTag) > 64 || !api.Printable(v.ServiceTag) {
			v.ServiceTag = "" // firmware data is untrusted; ignore an invalid tag
		}
		if id, err := api.ParseUUID(v.UUID); err == nil {
			v.UUID = id
		} else {
			v.UUID = ""
		}
		canonical[i] = v
	}
	return canonical, nil
}

// admission applies the boot policy to newly seen NICs within one transaction.
type admission struct {
	Tx          *store.Tx
	Policy      api.BootPolicy
	Booter      string
	held        *heldAddresses     // loaded on first use; nil again after a change that it does not reflect
	Shared      *inventory.Shared  // the UUIDs, serial numbers and MAC addresses that many machines share
	unannounced *unannouncedCounts // counts of the NICs of unidentified machines, loaded on first use
}

// recordSighting applies one network boot request that a booter saw, and advances the NIC's boot record
// as far as the lifecycle rules allow. It returns the record, or nil if the NIC is new and a quota
// prevents recording it.
func (a *admission) recordSighting(v api.Sighting) (*store.BootRecord, error) {
	r, err := store.FindBootRecord(a.Tx, v.MAC)
	if err != nil {
		return nil, err
	}
	if v.Declined != "" && v.Declined == r.Address {
		return r, a.recordDecline(r)
	}
	owner, err := FindAdmittedOwner(a.Tx, a.Shared, r, v.UUID)
	if err != nil {
		return nil, err
	}
	isNew := r.StoredState == lifecycle.Unseen
	if isNew && owner == nil {
		allowed, err := a.takeNICQuota()
		if err != nil {
			return nil, err
		}
		if !allowed {
			return nil, nil // muster boot limits shows that the quota is used up
		}
	}
	next, err := r.Transition(lifecycle.Sight, lifecycle.Facts{})
	if err != nil {
		return nil, err
	}
	at := a.Tx.Now
	if !v.At.IsZero() && v.At.Before(at) {
		at = v.At.UTC().Truncate(time.Microsecond)
	}
	if isNew {
		r.FirstSeen = &at
		r.Provenance, r.Origin = describeProvenance(a.Booter, v), a.Booter
	}
	r.State = next.State
	if owner != nil {
		v.At = at
		// The NIC belongs to a machine that is a node, or is being set up or erased. A record without a
		// network is served only by the booter named in Origin. Clear Origin, so that one booter cannot
		// keep the others from serving this NIC by being the first to report it.
		r.Origin = ""
		return r, a.recordClaim(owner, r, v)
	}

	// The NIC belongs to no admitted machine, so the request's values are taken as they are.
	hasNewTag := v.ServiceTag != "" && v.ServiceTag != r.ServiceTag
	r.LastSeen, r.Arch = &at, v.Arch
	if v.UUID != "" {
		r.SeenUUID = v.UUID
	}
	if hasNewTag {
		r.ServiceTag = v.ServiceTag
	}
	uuidChanged, err := a.assignUniqueUUID(r, v)
	if err != nil {
		return nil, err
	}
	var event api.Event
	oldNetwork := r.Network
	if r.State == api.Discovered {
		net := a.selectNetwork(v)
		a.rememberNetwork(r, net, v)
		if event, err = a.applyPolicy(r, net); err != nil {
			return nil, err
		}
	}

	changed := hasNewTag || uuidChanged || r.Network != oldNetwork
	if event == "" && !isNew && !changed {
		// Only the last-seen data changed, so write no audit entry.
		_, err := a.Tx.Exec(touchRecordQuery, r.MAC, at, r.Arch, r.SeenUUID)
		return r, err
	}
	return r, a.saveRecord(r, cmp.Or(event, lifecycle.Sight))
}

// rememberNetwork stores in r the network in which its NIC was seen, so that an operator can enable the
// NIC without naming the network. It does nothing if net is nil, the NIC already has an address, or the
// boot policy has only one network.
func (a *admission) rememberNetwork(r *store.BootRecord, net *api.AdminNetwork, v api.Sighting) {
	if net == nil || r.Address != "" || len(a.Policy.Networks) == 1 {
		return
	}
	// The booter that first finds the NIC's network becomes the record's origin. The record then counts
	// against that booter's quota, and is deleted when that booter is removed.
	if r.Network == "" && r.Origin != "" {
		r.Provenance, r.Origin = describeProvenance(a.Booter, v), a.Booter
	}
	r.Network = net.Name
}

// saveRecord writes the boot record and its audit entry.
func (a *admission) saveRecord(r *store.BootRecord, e api.Event) error {
	seq, err := a.Tx.Audit(string(e), store.BootRecordSubject(r.MAC), db.Detail{
		"state": r.State, "address": r.Address, "network": r.Network, "service_tag": r.ServiceTag, "uuid": r.SeenUUID,
		"booter": a.Booter, "note": r.Note,
	})
	if err != nil {
		return err
	}
	return a.Tx.PutBootRecord(r, seq)
}

// applyPolicy lets the boot policy decide whether to serve the NIC of a record in the state discovered,
// and updates r in memory. net is the NIC's network, or nil if that is unknown. It returns the lifecycle
// event that was applied, or "" if r is unchanged. If only the note that says why the NIC is not served
// has changed, it returns lifecycle.Sight.
func (a *admission) applyPolicy(r *store.BootRecord, net *api.AdminNetwork) (api.Event, error) {
	f := lifecycle.Facts{AutoEnroll: a.Policy.AutoEnroll, NetworkKnown: net != nil, AddressFree: true}
	f.OnAllowlist, f.TagWanted = a.checkAllowlist(r)
	var free netip.Addr
	quotaReason := ""
	if net != nil && r.Address == "" {
		var err error
		if free, quotaReason, err = a.addressForDiscovered(net, r.MAC); err != nil {
			return "", err
		}
		f.AddressFree = free.IsValid()
	}

	// Try to admit the NIC. If that is refused, try to start a probe: a first boot whose only purpose is
	// to report the machine's service tag (serial number) for the allowlist. If the NIC has already been
	// probed, dismiss it instead.
	var cause api.NoteCause
	note := "" // why the NIC was not admitted
	fallback := lifecycle.StartProbe
	if r.ProbeSince != nil {
		if f.TagWanted {
			return "", nil // still waiting for its service tag
		}
		fallback = lifecycle.Dismiss
	}
	for _, e := range []api.Event{lifecycle.Admit, fallback} {
		old := r.LifecycleState("")
		next, err := r.Transition(e, f)
		var rejection *lifecycle.Refusal
		if errors.As(err, &rejection) {
			if e == lifecycle.Admit {
				cause, note = rejection.NoteCause(), rejection.Reason()
				policyWouldServe := f.AutoEnroll && (f.OnAllowlist || f.TagWanted)
				if quotaReason != "" && policyWouldServe {
					cause, note = "", quotaReason
				}
			}
			continue
		}
		if err != nil {
			return "", err
		}
		if next == old {
			return "", nil
		}
		a.applyTransition(r, e, next, net, free)
		if e == lifecycle.Dismiss {
			r.SetNote(cause, note)
		}
		return e, nil
	}
	if r.Note == note {
		return "", nil
	}
	r.SetNote(cause, note)
	return lifecycle.Sight, nil
}

// applyTransition puts a boot record into the given state, which results from the event e. If that state
// needs an address and the record has none, it reserves freeAddress, an unused address in net. It keeps
// the caches a.held and a.unannounced up to date.
func (a *admission) applyTransition(r *store.BootRecord, e api.Event, next lifecycle.Boot, net *api.AdminNetwork, freeAddress netip.Addr) {
	oldAddress := r.Address
	r.ApplyState(next, "", nil)
	if next.Address == lifecycle.AddressReserved && oldAddress == "" {
		r.ReserveAddress(net, freeAddress)
		a.held.add(store.AddressHold{Address: freeAddress, Reason: store.AddressReserved, Holder: r.MAC})
		if a.unannounced != nil {
			a.unannounced.ByNetwork[net.Name]++
			a.unannounced.ByBooter[r.Origin]--
		}
	}
	if next.Address == lifecycle.NoAddress && oldAddress != "" {
		a.held = nil
	}
	r.ClearNote()
	if r.AwaitsUUID {
		r.SetNote("", awaitsUUIDNote)
	}
	if e == lifecycle.StartProbe {
		r.ProbeSince = &a.Tx.Now
		r.SetNote("", "waiting for its first boot to report its service tag")
	}
	r.Probe = r.ProbeSince != nil
}

// checkAllowlist reports whether the allowlist admits the boot record, and whether the
// answer depends on a service tag that is not known yet.
func (a *admission) checkAllowlist(r *store.BootRecord) (on, tagWanted bool) {
	if len(a.Policy.Allow) == 0 {
		return true, false
	}
	serial := a.Shared.Serial(r.ServiceTag) // "" if the tag is a placeholder that many machines share
	listHasTags := false
	for _, e := range a.Policy.Allow {
		listHasTags = listHasTags || e.ServiceTag != ""
		byMAC := e.MACPrefix != "" && strings.HasPrefix(r.MAC, e.MACPrefix)
		byTag := serial != "" && strings.EqualFold(a.Shared.Serial(e.ServiceTag), serial)
		if byMAC || byTag {
			return true, false
		}
	}
	return false, listHasTags && r.ServiceTag == ""
}

const awaitsUUIDNote = "its UUID is shared by many boards; " +
	"waiting for its first boot to report its serial number, from which a unique UUID is derived"

// assignUniqueUUID gives a boot record a unique UUID if the firmware reports a vendor's default that many
// boards share. It takes the UUID of the machine that has reported the NIC, or else derives one from the
// serial number or MAC address. The serial number arrives only with the first-stage iPXE script, and
// until then the record is marked AwaitsUUID.
func (a *admission) assignUniqueUUID(r *store.BootRecord, v api.Sighting) (changed bool, err error) {
	if v.UUID == "" || r.AssignedUUID != "" || r.ServerUUID != "" {
		return false, nil
	}
	wasAwaiting, oldNote := r.AwaitsUUID, r.Note
	row, isShared := a.Shared.UUID(v.UUID)
	r.AwaitsUUID = isShared
	if !isShared {
		return wasAwaiting, nil
	}
	assigned, err := a.machineForNIC(r.MAC)
	if err != nil {
		return false, err
	}
	if assigned == "" && (v.Script || v.ServiceTag != "") {
		assigned, _ = a.Shared.DeriveUUID(v.ServiceTag, r.MAC)
		if assigned == "" {
			r.SetNote("", fmt.Sprintf("its UUID is shared by many boards (%s), "+
				"and neither its serial number nor its MAC address is unique; run muster boot set %s --uuid UUID", row.Vendor, r.MAC))
		}
	}
	if assigned != "" {
		r.AssignedUUID, r.AwaitsUUID = assigned, false
		r.ClearNote()
	} else if r.State == api.Enrolling && r.Note == "" {
		r.SetNote("", awaitsUUIDNote)
	}
	return wasAwaiting != r.AwaitsUUID || oldNote != r.Note || assigned != "", nil
}

// machineForNIC returns the UUID of the registered machine that has reported a MAC address. It returns ""
// if the address is known to be shared by many machines, or if not exactly one machine has reported it.
func (a *admission) machineForNIC(mac string) (uuid string, err error) {
	if _, ok := a.Shared.MAC(mac); ok {
		return "", nil
	}
	return macOwner(a.Tx, mac)
}

// macOwner returns the UUID of the only registered machine that has a NIC, or "" if
// none or several do.
func macOwner(from db.Querier, mac string) (uuid string, err error) {
	holders, err := db.Select[string](from, store.EvidenceHoldersQuery, "mac", mac)
	if err != nil {
		return "", err
	}
	if len(holders) != 1 {
		return "", nil
	}
	return holders[0], nil
}

// describeProvenance says where a NIC was seen. It leaves out an interface or relay that is not printable.
func describeProvenance(booter string, v api.Sighting) string {
	s := "seen by booter " + booter
	if v.Interface != "" && store.ValidateLines("", v.Interface) == nil {
		s += " on " + v.Interface
	}
	if v.Giaddr != "" && store.ValidateLines("", v.Giaddr) == nil {
		s += " through relay " + v.Giaddr
	}
	return s
}
