package netboot

import (
	"context"
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/store"
)

// ReportSightings validates and records the network boot requests (sightings) that a
// booter saw. One invalid sighting rejects the whole batch, with an error that names
// the field.
func (op Operations) ReportSightings(ctx context.Context, booter string, seen []api.Sighting) ([]api.BootRecord, error) {
	if err := CheckBooter(booter); err != nil {
		return nil, err
	}
	for i, v := range seen {
		at := fmt.Sprintf("sightings[%d]", i)
		if _, err := api.ParseMAC(v.MAC); err != nil {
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
	}
	if err := op.AuthorizeBooter(ctx, op.Now(), op.by, booter); err != nil {
		return nil, err
	}
	rs, err := op.RecordSightings(ctx, op.Now(), op.by, booter, seen)
	if err != nil {
		return nil, err
	}
	return rs, op.MarkPasswords(ctx, rs)
}

// RecordSightings records the boot requests that a booter saw, applies the boot policy, and
// returns the resulting boot records. One invalid sighting rejects the whole call,
// since booters validate before they report.
func (s *Service) RecordSightings(ctx context.Context, now time.Time, by api.Caller, booter string, seen []api.Sighting) ([]api.BootRecord, error) {
	if err := store.ValidateLines("booter", booter); err != nil {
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
	err := s.Write(ctx, "recording sightings", now, by, func(t *store.Tx) error {
		found = found[:0]
		policy, err := store.FindBootPolicy(t)
		if err != nil {
			return err
		}
		sh, err := t.SharedEvidence()
		if err != nil {
			return err
		}
		a := &store.Admission{Tx: t, Policy: policy, Booter: booter, Shared: sh}
		for _, v := range canonical {
			r, err := a.RecordSighting(v)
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
