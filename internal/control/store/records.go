package store

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// BootRecords returns the stored boot records, sorted by MAC address.
func (s *Store) BootRecords(ctx context.Context, f api.BootFilter) ([]api.BootRecord, error) {
	if f.State != "" {
		if err := api.OneOf("state", f.State, api.BootStates); err != nil {
			return nil, err
		}
	}
	var rs []api.BootRecord
	err := s.read(ctx, "listing boot records", func(r *reading) error {
		q, args := listRecords, []any{f.After, limit(f.Limit)}
		if f.State != "" {
			q, args = listRecordsIn, []any{string(f.State), f.After, limit(f.Limit)}
		}
		found, err := records(r, q, args...)
		rs = bare(found)
		return err
	})
	return rs, err
}

func bare(found []*record) []api.BootRecord {
	rs := make([]api.BootRecord, 0, len(found))
	for _, r := range found {
		rs = append(rs, r.BootRecord)
	}
	return rs
}

// BootRecord returns a NIC's boot record. A NIC that was never reported appears as
// discovered, and no row is written.
func (s *Store) BootRecord(ctx context.Context, mac string) (api.BootRecord, error) {
	var b api.BootRecord
	mac, err := parseMAC(mac)
	if err != nil {
		return b, err
	}
	err = s.read(ctx, "reading a boot record", func(r *reading) error {
		rec, err := findRecord(r, mac)
		if err == nil {
			b = rec.public()
		}
		return err
	})
	return b, err
}

func parseMAC(mac string) (string, error) {
	c, err := api.ParseMAC(mac)
	if err != nil {
		return "", api.Invalid("mac", "%v", err)
	}
	return c, nil
}

// onRecord loads the machine that a boot record belongs to and returns the record's
// index in it. The rules for a record's events may depend on its machine.
func (t *tx) onRecord(mac string) (*machine, int, error) {
	r, err := findRecord(t, mac)
	if err != nil {
		return nil, 0, err
	}
	if r.ServerUUID == "" {
		return &machine{reg: &registration{}, boots: []*record{r}}, 0, nil
	}
	m, err := t.load(r.ServerUUID, mac)
	if err != nil {
		return nil, 0, err
	}
	return m, m.boot(mac), nil
}

// RaiseBootRecord applies an enroll, decommission or reactivate event to a boot record.
func (s *Store) RaiseBootRecord(ctx context.Context, now time.Time, by api.Caller, mac string, e api.Event) (api.BootRecord, error) {
	var b api.BootRecord
	mac, err := parseMAC(mac)
	if err != nil {
		return b, err
	}
	if e != lifecycle.Enroll && e != lifecycle.Decommission && e != lifecycle.Reactivate {
		return b, api.Problemf(api.CodeNotFound, "a boot record has no event %s", e)
	}
	err = s.write(ctx, string(e), now, by, func(t *tx) error {
		m, i, err := t.onRecord(mac)
		if err != nil {
			return err
		}
		if e == lifecycle.Reactivate && m.uuid == "" { // an expunged machine's other NICs are unbound, so find it by evidence
			holder, err := t.holderOf(mac)
			if err != nil {
				return err
			}
			if m.tomb, err = findTombstone(t, holder); err != nil {
				return err
			}
		}
		c := &recordChange{t: t, m: m, i: i, r: m.boots[i]}
		if e == lifecycle.Enroll {
			err = c.enroll()
		} else {
			_, err = c.raise(e, lifecycle.Facts{})
		}
		if err != nil {
			return err
		}
		err = c.put(e, detail{"state": c.r.State, "address": c.r.Address})
		b = c.r.public()
		return err
	})
	return b, err
}

// SetBootRecord applies an operator's changes to a boot record atomically.
func (s *Store) SetBootRecord(ctx context.Context, now time.Time, by api.Caller, mac string, c api.BootChange) (api.BootRecord, error) {
	var b api.BootRecord
	mac, err := parseMAC(mac)
	if err != nil {
		return b, err
	}
	if err := checkChange(c); err != nil {
		return b, err
	}
	err = s.write(ctx, "setting a boot record", now, by, func(t *tx) error {
		m, i, err := t.onRecord(mac)
		if err != nil {
			return err
		}
		rc := &recordChange{t: t, m: m, i: i, r: m.boots[i]}
		if err := rc.set(c); err != nil {
			return err
		}
		err = rc.put(lifecycle.SetRecord, detail{"change": c, "assigned_pi": rc.r.AssignedImage, "rescue_until": rc.r.RescueUntil})
		b = rc.r.public()
		return err
	})
	return b, err
}

func (t *tx) expireRescue(mac string) (bool, error) {
	return t.expireRecord(mac, lifecycle.ExpireRescue, func(r *record) bool {
		return r.RescueUntil != nil && !t.now.Before(*r.RescueUntil)
	})
}

func (t *tx) expireProbe(mac string) (bool, error) {
	return t.expireRecord(mac, lifecycle.ExpireProbe, func(r *record) bool {
		return over(t.now, r.probeSince, lifecycle.ProbeDeadline)
	})
}

func (t *tx) expireRecord(mac string, e api.Event, due func(*record) bool) (bool, error) {
	m, i, err := t.onRecord(mac)
	if err != nil {
		return false, err
	}
	c := &recordChange{t: t, m: m, i: i, r: m.boots[i]}
	if _, err := c.raise(e, lifecycle.Facts{Overdue: due(c.r)}); err != nil {
		return false, err
	}
	if e == lifecycle.ExpireProbe {
		c.r.Note = "it never reported its service tag, which the allowlist requires"
	}
	return c.touched, c.put(e, detail{"state": c.r.State})
}
