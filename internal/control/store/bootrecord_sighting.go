package store

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Admission applies the boot policy within one transaction.
type Admission struct {
	Tx     *Tx
	Policy api.BootPolicy
	Booter string
	taken  map[netip.Addr]bool // all reserved addresses, loaded on first use
	Shared *inventory.Shared
	noise  *UnannouncedCounts // loaded on first use
	hosts  []string           // the booters' own addresses, loaded on first use
}

// RecordSighting applies one sighting, advancing its record as far as the lifecycle rules allow.
func (a *Admission) RecordSighting(v api.Sighting) (*BootRecord, error) {
	r, err := FindBootRecord(a.Tx, v.MAC)
	if err != nil {
		return nil, err
	}
	fresh := r.StoredState == lifecycle.Unseen
	if fresh {
		if room, err := a.roomForCard(); err != nil || !room {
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
	tagged := v.ServiceTag != "" && v.ServiceTag != r.ServiceTag
	r.LastSeen, r.Arch = &at, v.Arch
	if v.UUID != "" {
		r.SeenUUID = v.UUID
	}
	if tagged {
		r.ServiceTag = v.ServiceTag
	}
	if fresh {
		r.FirstSeen, r.Provenance, r.origin = &at, provenance(a.Booter, v), a.Booter
	}
	r.State = next.State
	identified, err := a.identify(r, v)
	if err != nil {
		return nil, err
	}
	e := api.Event("")
	if r.State == api.Discovered {
		if e, err = a.admit(r, a.network(v)); err != nil {
			return nil, err
		}
	}
	if e == "" && !fresh && !tagged && !identified {
		// Only the last-seen data changed, so write no audit entry.
		_, err := a.Tx.Exec(recordSeen, r.MAC, db.Micros(at), r.Arch, r.SeenUUID)
		return r, err
	}
	if e == "" {
		e = lifecycle.Sight
	}
	return r, a.put(r, e)
}

// put writes the record and its audit entry.
func (a *Admission) put(r *BootRecord, e api.Event) error {
	seq, err := a.Tx.Audit(string(e), BootRecordSubject(r.MAC), db.Detail{
		"state": r.State, "address": r.Address, "network": r.Network, "service_tag": r.ServiceTag, "uuid": r.SeenUUID,
		"booter": a.Booter, "note": r.Note})
	if err != nil {
		return err
	}
	return a.Tx.PutBootRecord(r, seq)
}

// admit tries the policy's transitions on a discovered record, in order. It returns the
// event that was applied, or "". It returns the sight event if only the reason for not
// serving the NIC changed.
func (a *Admission) admit(r *BootRecord, net *api.AdminNetwork) (api.Event, error) {
	f := lifecycle.Facts{AutoEnroll: a.Policy.AutoEnroll, NetworkKnown: net != nil, AddressFree: true}
	f.OnAllowlist, f.TagWanted = a.allowed(r)
	var free netip.Addr
	crowded := ""
	if net != nil && r.Address == "" {
		var err error
		if free, crowded, err = a.forPolicy(net); err != nil {
			return "", err
		}
		f.AddressFree = free.IsValid()
	}
	note := ""
	second := lifecycle.StartProbe
	if r.ProbeSince != nil {
		if f.TagWanted {
			return "", nil // still waiting for its service tag
		}
		second = lifecycle.Dismiss
	}
	for _, e := range []api.Event{lifecycle.Admit, second} {
		old := r.look("")
		next, err := r.Transition(e, f)
		var no *lifecycle.Refusal
		if errors.As(err, &no) {
			if e == lifecycle.Admit {
				if note = no.Reason(); crowded != "" && f.AutoEnroll && (f.OnAllowlist || f.TagWanted) {
					note = crowded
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
		a.apply(r, e, next, net, free, note)
		return e, nil
	}
	if r.Note == note {
		return "", nil
	}
	r.Note = note
	return lifecycle.Sight, nil
}

func (a *Admission) apply(r *BootRecord, e api.Event, next lifecycle.Boot, net *api.AdminNetwork, free netip.Addr, note string) {
	hadAddress := r.Address
	r.ApplyState(next, "", nil)
	if next.Address == lifecycle.AddressReserved && hadAddress == "" {
		r.reserve(net, free)
		a.taken[free] = true
		if a.noise != nil {
			a.noise.ByNetwork[net.Name]++
			a.noise.ByBooter[r.origin]--
		}
	}
	if next.Address == lifecycle.NoAddress && hadAddress != "" {
		if old, err := netip.ParseAddr(hadAddress); err == nil && a.taken != nil {
			delete(a.taken, old)
		}
	}
	r.Note = ""
	if r.AwaitsUUID {
		r.Note = awaitsUUID
	}
	switch e {
	case lifecycle.StartProbe:
		r.ProbeSince, r.Note = &a.Tx.Now, "waiting for its first boot to report its service tag"
	case lifecycle.Dismiss:
		r.Note = note
	}
	r.Probe = r.ProbeSince != nil
}

// Transition returns the state that results from applying an event to the record alone,
// without its machine.
func (r *BootRecord) Transition(e api.Event, f lifecycle.Facts) (lifecycle.Boot, error) {
	next, err := lifecycle.Apply(lifecycle.State{Boots: []lifecycle.Boot{r.look(r.ServerUUID)}}, e, 0, f)
	var no *lifecycle.Refusal
	if errors.As(err, &no) {
		no.Subject = "boot record " + r.MAC
	}
	if err != nil {
		return lifecycle.Boot{}, err
	}
	return next.Boots[0], nil
}

// allowed reports whether the allowlist admits the record, and whether the answer
// depends on a service tag that is not known yet.
func (a *Admission) allowed(r *BootRecord) (on, tagWanted bool) {
	if len(a.Policy.Allow) == 0 {
		return true, false
	}
	tags := false
	for _, e := range a.Policy.Allow {
		tags = tags || e.ServiceTag != ""
		if e.MACPrefix != "" && strings.HasPrefix(r.MAC, e.MACPrefix) ||
			e.ServiceTag != "" && strings.EqualFold(e.ServiceTag, r.ServiceTag) {
			return true, false
		}
	}
	return false, tags && r.ServiceTag == ""
}

const awaitsUUID = "its UUID is shared by many boards; waiting for its first boot to report its serial number, from which a unique UUID is derived"

// identify assigns a unique UUID to a machine whose firmware reports a vendor default.
// The UUID is derived once and stored.
func (a *Admission) identify(r *BootRecord, v api.Sighting) (changed bool, err error) {
	row, is := a.Shared.UUID(v.UUID)
	if v.UUID == "" || r.AssignedUUID != "" || r.ServerUUID != "" || !is && !r.AwaitsUUID {
		return false, nil
	}
	was, note := r.AwaitsUUID, r.Note
	r.AwaitsUUID = is
	if !is {
		return true, nil
	}
	own, err := a.known(r.MAC)
	if err != nil {
		return false, err
	}
	if own == "" && (v.Script || v.ServiceTag != "") {
		own, _ = a.Shared.Own(v.ServiceTag, r.MAC)
		if own == "" {
			r.Note = fmt.Sprintf("its UUID is shared by many boards (%s), and neither its serial number nor its MAC address is unique; run muster boot set %s --uuid UUID", row.Vendor, r.MAC)
		}
	}
	if own != "" {
		r.AssignedUUID, r.AwaitsUUID, r.Note = own, false, ""
	} else if r.State == api.Enrolling && r.Note == "" {
		r.Note = awaitsUUID
	}
	return was != r.AwaitsUUID || note != r.Note || own != "", nil
}

// known returns the UUID of the machine that reported a NIC, or "" if the NIC is shared
// or has no single owner.
func (a *Admission) known(mac string) (uuid string, err error) {
	if _, is := a.Shared.MAC(mac); is {
		return "", nil
	}
	return a.Tx.MACOwner(mac)
}

// MACOwner returns the UUID of the only registered machine that has a NIC, or "" if
// none or several do.
func (t *Tx) MACOwner(mac string) (uuid string, err error) {
	n := 0
	err = t.Each(EvidenceHoldersQuery, []any{"mac", mac}, func(scan func(...any) error) error {
		n++
		return scan(&uuid)
	})
	if n != 1 {
		uuid = ""
	}
	return uuid, err
}

func provenance(booter string, v api.Sighting) string {
	s := "seen by booter " + booter
	if v.Interface != "" && ValidateLines("", v.Interface) == nil {
		s += " on " + v.Interface
	}
	if v.Giaddr != "" && ValidateLines("", v.Giaddr) == nil {
		s += " through relay " + v.Giaddr
	}
	return s
}
