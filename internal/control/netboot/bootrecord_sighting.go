package netboot

import (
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
// returns the resulting boot records. One invalid sighting rejects the whole batch.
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
		found = found[:0]
		policy, err := store.FindBootPolicy(t)
		if err != nil {
			return err
		}
		sh, err := t.SharedEvidence()
		if err != nil {
			return err
		}
		a := &admission{Tx: t, Policy: policy, Booter: booter, Shared: sh}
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
	return found, op.markPasswords(ctx, found)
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
		for field, text := range map[string]string{"interface": v.Interface, "giaddr": v.Giaddr, "circuit_id": v.CircuitID, "class": v.Class} {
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
	reserved    map[netip.Addr]bool // all reserved addresses, loaded on first use
	Shared      *inventory.Shared
	unannounced *unannouncedCounts // loaded on first use
	booterAddrs []string           // the booters' own addresses, loaded on first use
}

// recordSighting applies one network boot request seen by a booter, advancing the NIC's
// boot record as far as the lifecycle rules allow.
func (a *admission) recordSighting(v api.Sighting) (*store.BootRecord, error) {
	r, err := store.FindBootRecord(a.Tx, v.MAC)
	if err != nil {
		return nil, err
	}
	owner, err := FindAdmittedOwner(a.Tx, a.Shared, r, v.UUID)
	if err != nil {
		return nil, err
	}
	isNew := r.StoredState == lifecycle.Unseen
	if isNew && owner == nil {
		if allowed, err := a.takeNICQuota(); err != nil || !allowed {
			return nil, err // over quota; muster boot limits shows this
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
		r.FirstSeen, r.Provenance, r.Origin = &at, describeProvenance(a.Booter, v), a.Booter
	}
	r.State = next.State
	if owner != nil {
		v.At, r.Origin = at, "" // the booter that names its NIC first must not keep the others from serving it
		return r, a.recordClaim(owner, r, v)
	}
	tagged := v.ServiceTag != "" && v.ServiceTag != r.ServiceTag
	r.LastSeen, r.Arch = &at, v.Arch
	if v.UUID != "" {
		r.SeenUUID = v.UUID
	}
	if tagged {
		r.ServiceTag = v.ServiceTag
	}
	identified, err := a.assignUniqueUUID(r, v)
	if err != nil {
		return nil, err
	}
	e, network := api.Event(""), r.Network
	if r.State == api.Discovered {
		net := a.selectNetwork(v)
		a.rememberNetwork(r, net, v)
		if e, err = a.applyPolicy(r, net); err != nil {
			return nil, err
		}
	}
	changed := tagged || identified || r.Network != network
	if e == "" && !isNew && !changed {
		// Only the last-seen data changed, so write no audit entry.
		_, err := a.Tx.Exec(touchRecordQuery, r.MAC, at, r.Arch, r.SeenUUID)
		return r, err
	}
	if e == "" {
		e = lifecycle.Sight
	}
	return r, a.saveRecord(r, e)
}

// rememberNetwork notes where a NIC without an address is, so that an operator can enable it without
// naming one of several networks. net may be nil.
func (a *admission) rememberNetwork(r *store.BootRecord, net *api.AdminNetwork, v api.Sighting) {
	if net == nil || r.Address != "" || len(a.Policy.Networks) == 1 {
		return
	}
	if r.Network == "" && r.Origin != "" { // from now on, this booter vouches for the NIC
		r.Provenance, r.Origin = describeProvenance(a.Booter, v), a.Booter
	}
	r.Network = net.Name
}

// saveRecord writes the boot record and its audit entry.
func (a *admission) saveRecord(r *store.BootRecord, e api.Event) error {
	seq, err := a.Tx.Audit(string(e), store.BootRecordSubject(r.MAC), db.Detail{
		"state": r.State, "address": r.Address, "network": r.Network, "service_tag": r.ServiceTag, "uuid": r.SeenUUID,
		"booter": a.Booter, "note": r.Note})
	if err != nil {
		return err
	}
	return a.Tx.PutBootRecord(r, seq)
}

// applyPolicy tries the boot policy's transitions on a discovered boot record, in
// order. It returns the event that was applied, or "". If only the reason for not
// serving the NIC changed, it returns the event for a plain sighting.
func (a *admission) applyPolicy(r *store.BootRecord, net *api.AdminNetwork) (api.Event, error) {
	f := lifecycle.Facts{AutoEnroll: a.Policy.AutoEnroll, NetworkKnown: net != nil, AddressFree: true}
	f.OnAllowlist, f.TagWanted = a.checkAllowlist(r)
	var free netip.Addr
	quotaReason := ""
	if net != nil && r.Address == "" {
		var err error
		if free, quotaReason, err = a.addressForDiscovered(net); err != nil {
			return "", err
		}
		f.AddressFree = free.IsValid()
	}
	var cause api.NoteCause
	note := ""
	second := lifecycle.StartProbe
	if r.ProbeSince != nil {
		if f.TagWanted {
			return "", nil // still waiting for its service tag
		}
		second = lifecycle.Dismiss
	}
	for _, e := range []api.Event{lifecycle.Admit, second} {
		old := r.LifecycleState("")
		next, err := r.Transition(e, f)
		var rejection *lifecycle.Refusal
		if errors.As(err, &rejection) {
			if e == lifecycle.Admit {
				cause, note = rejection.NoteCause(), rejection.Reason()
				if quotaReason != "" && f.AutoEnroll && (f.OnAllowlist || f.TagWanted) {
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

func (a *admission) applyTransition(r *store.BootRecord, e api.Event, next lifecycle.Boot, net *api.AdminNetwork, free netip.Addr) {
	hadAddress := r.Address
	r.ApplyState(next, "", nil)
	if next.Address == lifecycle.AddressReserved && hadAddress == "" {
		r.ReserveAddress(net, free)
		a.reserved[free] = true
		if a.unannounced != nil {
			a.unannounced.ByNetwork[net.Name]++
			a.unannounced.ByBooter[r.Origin]--
		}
	}
	if next.Address == lifecycle.NoAddress && hadAddress != "" {
		if old, err := netip.ParseAddr(hadAddress); err == nil && a.reserved != nil {
			delete(a.reserved, old)
		}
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
	tags, serial := false, a.Shared.Serial(r.ServiceTag)
	for _, e := range a.Policy.Allow {
		tags = tags || e.ServiceTag != ""
		byMAC := e.MACPrefix != "" && strings.HasPrefix(r.MAC, e.MACPrefix)
		byTag := serial != "" && strings.EqualFold(a.Shared.Serial(e.ServiceTag), serial)
		if byMAC || byTag {
			return true, false
		}
	}
	return false, tags && r.ServiceTag == ""
}

const awaitsUUIDNote = "its UUID is shared by many boards; waiting for its first boot to report its serial number, from which a unique UUID is derived"

// assignUniqueUUID assigns a unique UUID to a machine whose firmware reports a vendor default.
// The UUID is derived once and stored.
func (a *admission) assignUniqueUUID(r *store.BootRecord, v api.Sighting) (changed bool, err error) {
	row, isShared := a.Shared.UUID(v.UUID)
	if v.UUID == "" || r.AssignedUUID != "" || r.ServerUUID != "" || !isShared && !r.AwaitsUUID {
		return false, nil
	}
	prev, note := r.AwaitsUUID, r.Note
	r.AwaitsUUID = isShared
	if !isShared {
		return true, nil
	}
	assigned, err := a.machineForNIC(r.MAC)
	if err != nil {
		return false, err
	}
	if assigned == "" && (v.Script || v.ServiceTag != "") {
		assigned, _ = a.Shared.DeriveUUID(v.ServiceTag, r.MAC)
		if assigned == "" {
			r.SetNote("", fmt.Sprintf("its UUID is shared by many boards (%s), and neither its serial number nor its MAC address is unique; run muster boot set %s --uuid UUID", row.Vendor, r.MAC))
		}
	}
	if assigned != "" {
		r.AssignedUUID, r.AwaitsUUID = assigned, false
		r.ClearNote()
	} else if r.State == api.Enrolling && r.Note == "" {
		r.SetNote("", awaitsUUIDNote)
	}
	return prev != r.AwaitsUUID || note != r.Note || assigned != "", nil
}

// machineForNIC returns the UUID of the machine that reported a NIC, or "" if the NIC is shared
// or has no single owner.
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
	if len(holders) != 1 {
		return "", err
	}
	return holders[0], err
}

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
