package store

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"time"

	"muster.internal/api"
)

var (
	installsNow = define("feed/installs", `
SELECT server_uuid, setup_epoch, setup_session, bundle, setup_deadline, operation_id FROM registrations
WHERE state = 'setting_up' ORDER BY server_uuid`)

	setBooter = define("booters/set", `
INSERT INTO booters (name, document, last_seen) VALUES ($1, $2, $3)
ON CONFLICT (name) DO UPDATE SET document = excluded.document, last_seen = excluded.last_seen`)
	booterNamed  = define("booters/get", `SELECT document FROM booters WHERE name = $1`)
	booterStands = define("booters/stands", `SELECT document, followed, last_seen FROM booters WHERE name = $1`)
	dropBooter   = define("booters/drop", `DELETE FROM booters WHERE name = $1`)
	bootersAll   = define("booters/list", `SELECT document, last_seen FROM booters ORDER BY name`)
)

// BooterFeed returns a consistent snapshot of the changes after a feed position. A
// position beyond the head, as after a restore from backup, is treated as 0.
func (s *Store) BooterFeed(ctx context.Context, after int64) (api.BooterFeed, error) {
	var f api.BooterFeed
	err := s.snapshot(ctx, "reading the booter feed", func(r *reading) error {
		f = api.BooterFeed{Installs: []api.Install{}}
		from := after
		if _, err := r.get(headSeq, nil, &f.Seq); err != nil {
			return err
		}
		if from > f.Seq {
			from = 0
		}
		found, err := records(r, recordsAfter, from)
		if err != nil {
			return err
		}
		f.Records = bare(found)
		if err := markPasswords(r, f.Records); err != nil {
			return err
		}
		p, err := findPolicy(r)
		if err != nil {
			return err
		}
		if from == 0 || p.Seq > from {
			f.Policy = &p
		}
		return r.each(installsNow, nil, func(scan func(...any) error) error {
			var i api.Install
			var bundle string
			var deadline *int64
			if err := scan(&i.ServerUUID, &i.Epoch, &i.Session, &bundle, &deadline, &i.OperationID); err != nil {
				return err
			}
			i.Taken = bundle == "taken"
			if at := fromMicroPtr(deadline); at != nil {
				i.Deadline = *at
			}
			f.Installs = append(f.Installs, i)
			return nil
		})
	})
	return f, err
}

// ReportBooter stores a booter's latest status. The status itself is not audited and
// does not advance the feed. A newly detected DHCP server and the end of a machine's
// bus session are audited.
func (s *Store) ReportBooter(ctx context.Context, now time.Time, by api.Caller, b api.BooterStatus) error {
	if !api.ValidStamp(b.Booter) {
		return api.Invalid("booter", "a booter name must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	return s.write(ctx, "saving a booter's status", now, by, func(t *tx) error {
		if err := t.settleLinks(b); err != nil {
			return err
		}
		b := b
		b.LastSeen, b.SessionCount, b.Sessions = nil, len(b.Sessions), nil
		if err := t.noteServers(b); err != nil {
			return err
		}
		document, err := json.Marshal(b)
		if err != nil {
			return err
		}
		_, err = t.exec(setBooter, b.Booter, string(document), micro(t.now))
		return err
	})
}

// noteServers audits each competing DHCP server that was absent from the booter's
// previous report.
func (t *tx) noteServers(b api.BooterStatus) error {
	unwanted := b.ConflictingServers()
	if len(unwanted) == 0 {
		return nil
	}
	var was api.BooterStatus
	var document string
	found, err := t.get(booterNamed, []any{b.Booter}, &document)
	if err == nil && found {
		err = json.Unmarshal([]byte(document), &was)
	}
	if err != nil {
		return err
	}
	for _, o := range unwanted {
		known := slices.ContainsFunc(was.ConflictingServers(), func(k api.OtherDHCPServer) bool { return k.Address == o.Address })
		if known {
			continue
		}
		if _, err := t.record("second_dhcp_server", "booter/"+b.Booter, detail{"server": o.Address, "offered": o.Offered, "mac": o.MAC}); err != nil {
			return err
		}
	}
	return nil
}

// RemoveBooter deletes a booter that has been permanently shut down. Its bus sessions
// end, and changes no longer wait for its confirmation. If it reports again, it is
// added again.
func (s *Store) RemoveBooter(ctx context.Context, now time.Time, by api.Caller, name string) error {
	err := s.write(ctx, "removing a booter", now, by, func(t *tx) error {
		var document string
		var b api.BooterStatus
		var followed, last int64
		found, err := t.get(booterStands, []any{name}, &document, &followed, &last)
		if err != nil {
			return err
		}
		if !found {
			return api.Problemf(api.CodeNotFound, "there is no booter %s; \"muster booter ls\" lists them", name)
		}
		if err := json.Unmarshal([]byte(document), &b); err != nil {
			return fmt.Errorf("decoding booter status: %w", err)
		}
		seen := fromMicro(last)
		if p, ok := s.seen.position(name); ok && p.at.After(seen) {
			seen = p.at
		}
		if ago := t.now.Sub(seen); !b.Stopped && ago < BooterSilence {
			p := api.Problemf(api.CodeConflict, "cannot remove booter %s: it last reported %s ago. Stop it and make sure nothing restarts it; it can be removed once it has reported its shutdown or been silent for %s",
				name, ago.Round(time.Second), BooterSilence)
			p.State = "reporting"
			return p
		}
		lost, err := t.heldBy(name, math.MaxInt64)
		if err != nil {
			return err
		}
		if _, err := t.record("remove_booter", "booter/"+name, detail{"last_seen": seen, "followed": followed, "sessions_lost": len(lost)}); err != nil {
			return err
		}
		for _, l := range lost {
			if err := t.lose(l.uuid, fmt.Sprintf("booter %s, which held its connection, was removed", name)); err != nil {
				return err
			}
		}
		return t.change(dropBooter, name)
	})
	if err == nil {
		s.seen.forget(name)
	}
	return err
}

// Booters returns every booter that has reported and has not been removed.
func (s *Store) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	bs := []api.BooterStatus{}
	err := s.read(ctx, "listing booters", func(r *reading) error {
		bs = bs[:0]
		return r.each(bootersAll, nil, func(scan func(...any) error) error {
			var document string
			var seen int64
			var b api.BooterStatus
			if err := scan(&document, &seen); err != nil {
				return err
			}
			if err := json.Unmarshal([]byte(document), &b); err != nil {
				return fmt.Errorf("decoding booter status: %w", err)
			}
			at := fromMicro(seen)
			b.LastSeen = &at
			bs = append(bs, b)
			return nil
		})
	})
	return bs, err
}
