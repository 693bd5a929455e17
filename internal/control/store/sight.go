package store

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// Sight records the boot requests that a booter saw, applies the boot policy, and
// returns the resulting boot records. One invalid sighting rejects the whole call,
// since booters validate before they report.
func (s *Store) Sight(ctx context.Context, now time.Time, by api.Caller, booter string, seen []api.Sighting) ([]api.BootRecord, error) {
	if err := checkLines("booter", booter); err != nil {
		return nil, err
	}
	canonical := make([]api.Sighting, len(seen))
	for i, v := range seen {
		mac, err := api.ParseMAC(v.MAC)
		if err != nil {
			return nil, api.Invalid("mac", "%v", err)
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
	var found []api.BootRecord
	err := s.write(ctx, "recording sightings", now, by, func(t *tx) error {
		found = found[:0]
		policy, err := findPolicy(t)
		if err != nil {
			return err
		}
		sh, err := t.shared()
		if err != nil {
			return err
		}
		a := &admission{t: t, policy: policy, booter: booter, shared: sh}
		for _, v := range canonical {
			r, err := a.sight(v)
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
	return found, err
}

// admission applies the boot policy within one transaction.
type admission struct {
	t      *tx
	policy api.BootPolicy
	booter string
	taken  map[netip.Addr]bool // all reserved addresses, loaded on first use
	shared *inventory.Shared
	noise  *noise   // loaded on first use
	hosts  []string // the booters' own addresses, loaded on first use
}

// sight applies one sighting, advancing its record as far as the lifecycle rules allow.
func (a *admission) sight(v api.Sighting) (*record, error) {
	r, err := findRecord(a.t, v.MAC)
	if err != nil {
		return nil, err
	}
	fresh := r.stored == lifecycle.Unseen
	if fresh {
		if room, err := a.roomForCard(); err != nil || !room {
			return nil, err // over quota; muster boot limits shows this
		}
	}
	next, err := r.raise(lifecycle.Sight, lifecycle.Facts{})
	if err != nil {
		return nil, err
	}
	at := a.t.now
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
		r.FirstSeen, r.Provenance, r.origin = &at, provenance(a.booter, v), a.booter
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
		_, err := a.t.exec(recordSeen, r.MAC, micro(at), r.Arch, r.SeenUUID)
		return r, err
	}
	if e == "" {
		e = lifecycle.Sight
	}
	return r, a.put(r, e)
}

// put writes the record and its audit entry.
func (a *admission) put(r *record, e api.Event) error {
	seq, err := a.t.record(string(e), recordSubject(r.MAC), detail{
		"state": r.State, "address": r.Address, "network": r.Network, "service_tag": r.ServiceTag, "uuid": r.SeenUUID,
		"booter": a.booter, "note": r.Note})
	if err != nil {
		return err
	}
	return a.t.putRecord(r, seq)
}

// admit tries the policy's transitions on a discovered record, in order. It returns the
// event that was applied, or "". It returns the sight event if only the reason for not
// serving the NIC changed.
func (a *admission) admit(r *record, net *api.AdminNetwork) (api.Event, error) {
	f := lifecycle.Facts{AutoEnroll: a.policy.AutoEnroll, NetworkKnown: net != nil, AddressFree: true}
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
	if r.probeSince != nil {
		if f.TagWanted {
			return "", nil // still waiting for its service tag
		}
		second = lifecycle.Dismiss
	}
	for _, e := range []api.Event{lifecycle.Admit, second} {
		old := r.look("")
		next, err := r.raise(e, f)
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

func (a *admission) apply(r *record, e api.Event, next lifecycle.Boot, net *api.AdminNetwork, free netip.Addr, note string) {
	hadAddress := r.Address
	r.settle(next, "", nil)
	if next.Address == lifecycle.AddressReserved && hadAddress == "" {
		r.reserve(net, free)
		a.taken[free] = true
		if a.noise != nil {
			a.noise.onNet[net.Name]++
			a.noise.byBooter[r.origin]--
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
		r.probeSince, r.Note = &a.t.now, "waiting for its first boot to report its service tag"
	case lifecycle.Dismiss:
		r.Note = note
	}
	r.Probe = r.probeSince != nil
}

// raise returns the state that results from applying an event to the record alone,
// without its machine.
func (r *record) raise(e api.Event, f lifecycle.Facts) (lifecycle.Boot, error) {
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
func (a *admission) allowed(r *record) (on, tagWanted bool) {
	if len(a.policy.Allow) == 0 {
		return true, false
	}
	tags := false
	for _, e := range a.policy.Allow {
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
func (a *admission) identify(r *record, v api.Sighting) (changed bool, err error) {
	row, is := a.shared.UUID(v.UUID)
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
		own, _ = a.shared.Own(v.ServiceTag, r.MAC)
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
func (a *admission) known(mac string) (uuid string, err error) {
	if _, is := a.shared.MAC(mac); is {
		return "", nil
	}
	return a.t.holderOf(mac)
}

// holderOf returns the UUID of the only registered machine that has a NIC, or "" if
// none or several do.
func (t *tx) holderOf(mac string) (uuid string, err error) {
	n := 0
	err = t.each(evidenceHolders, []any{"mac", mac}, func(scan func(...any) error) error {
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
	if v.Interface != "" && checkLines("", v.Interface) == nil {
		s += " on " + v.Interface
	}
	if v.Giaddr != "" && checkLines("", v.Giaddr) == nil {
		s += " through relay " + v.Giaddr
	}
	return s
}
