package netboot

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/store"
)

var (
	runningInstallsQuery = db.Define("feed/installs", `
SELECT server_uuid, setup_attempt, setup_session, bundle, setup_deadline, operation_id, coalesce(i.name, ''), coalesce(i.digest, '')
FROM registrations r LEFT JOIN images i ON i.digest = r.pi_digest AND i.kind = 'cloud'
WHERE state = 'setting_up' ORDER BY server_uuid`)

	busBurnInsQuery = db.Define("feed/burn-ins", `
SELECT b.burn_in_id, b.seconds, r.session FROM burn_ins b JOIN registrations r ON r.server_uuid = b.server_uuid
WHERE b.node_id = '' AND b.deadline IS NOT NULL AND r.session <> ''`)

	setBooterQuery = db.Define("booters/set", `
INSERT INTO booters (name, document, last_seen) VALUES ($1, $2, $3)
ON CONFLICT (name) DO UPDATE SET document = excluded.document, last_seen = excluded.last_seen`)
	booterByNameQuery = db.Define("booters/get", `SELECT document FROM booters WHERE name = $1`)
	booterStateQuery  = db.Define("booters/state", `SELECT document, feed_seq, last_seen FROM booters WHERE name = $1`)
	dropBooterQuery   = db.Define("booters/drop", `DELETE FROM booters WHERE name = $1`)
)

func (op Operations) readFeed(ctx context.Context, after int64) (api.BooterFeed, error) {
	if err := op.feedReads.AwaitTurn(ctx, op.by.KeyID); err != nil {
		return api.BooterFeed{}, err
	}
	defer op.feedReads.Release(op.by.KeyID)
	return op.BooterFeed(ctx, after)
}

// BooterFeed returns a consistent snapshot of the changes that a booter needs after a
// change feed position. A position beyond the end of the feed, as after a restore from
// backup, is treated as 0.
func (s *Service) BooterFeed(ctx context.Context, after int64) (api.BooterFeed, error) {
	var f api.BooterFeed
	err := s.Snapshot(ctx, "reading the booter feed", func(r *db.ReadTx) error {
		f = api.BooterFeed{Installs: []api.Install{}}
		from := after
		if _, err := r.Get(db.ChangeHeadQuery, nil, &f.Seq); err != nil {
			return err
		}
		if from > f.Seq {
			from = 0
		}
		found, err := store.FindBootRecords(r, recordsAfterQuery, from)
		if err != nil {
			return err
		}
		f.Records = apiRecords(found)
		if err := markPasswords(r, f.Records); err != nil {
			return err
		}
		p, err := store.FindBootPolicy(r)
		if err != nil {
			return err
		}
		if from == 0 || p.Seq > from {
			f.Policy = &p
		}
		if f.Prefetch, err = images.FindRolloutImages(r); err != nil {
			return err
		}
		f.BurnIns, err = db.Collect(r, busBurnInsQuery, nil, func(scan func(...any) error) (b api.BusBurnIn, err error) {
			err = scan(&b.ID, &b.Seconds, &b.Session)
			return b, err
		})
		if err != nil {
			return err
		}
		return r.Each(runningInstallsQuery, nil, func(scan func(...any) error) error {
			var i api.Install
			var bundle string
			var deadline *int64
			if err := scan(&i.ServerUUID, &i.Attempt, &i.Session, &bundle, &deadline, &i.OperationID, &i.CloudImage.Name, &i.CloudImage.Digest); err != nil {
				return err
			}
			i.Taken = bundle == "taken"
			if at := db.FromNullableMicros(deadline); at != nil {
				i.Deadline = *at
			}
			f.Installs = append(f.Installs, i)
			return nil
		})
	})
	return f, err
}

func (op Operations) ReportBooter(ctx context.Context, b api.BooterStatus) error {
	if len(b.Staged) > maxReported || len(b.Counters) > maxReported || len(b.Errors) > maxErrors || len(b.OtherServers) > maxErrors || len(b.Loops) > maxReported {
		return api.Invalid("staged", "a report may contain at most %d images, counters and loops, and %d errors and servers", maxReported, maxErrors)
	}
	if len(b.Sessions) > maxSessions {
		return api.Invalid("sessions", "a report may contain at most %d boot bus sessions", maxSessions)
	}
	if err := cmp.Or(CheckBooter(b.Booter), core.CheckText("version", b.Version)); err != nil {
		return err
	}
	if err := op.AuthorizeBooter(ctx, op.Now(), op.by, b.Booter); err != nil {
		return err
	}
	b.ClockSkewSeconds, b.Time = int64(api.ClockSkew(b.Time, op.Now())/time.Second), time.Time{}
	return op.SaveBooterStatus(ctx, op.Now(), op.by, b)
}

// SaveBooterStatus stores a booter's latest status. The status itself is not audited and
// does not advance the change feed. A newly detected DHCP server and the end of a
// machine's boot bus session are audited.
func (s *Service) SaveBooterStatus(ctx context.Context, now time.Time, by api.Caller, b api.BooterStatus) error {
	if !api.ValidStamp(b.Booter) {
		return api.Invalid("booter", "a booter name must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	return s.Write(ctx, "saving a booter's status", now, by, func(t *store.Tx) error {
		t.AllowOverAuditBudget() // its entries are notices, or end a session whose announcement was counted
		if err := reconcileBusSessions(t, b); err != nil {
			return err
		}
		b := b
		b.LastSeen, b.SessionCount, b.Sessions = nil, len(b.Sessions), nil
		if err := auditOtherDHCPServers(t, b); err != nil {
			return err
		}
		document, err := json.Marshal(b)
		if err != nil {
			return err
		}
		_, err = t.Exec(setBooterQuery, b.Booter, string(document), db.Micros(t.Now))
		return err
	})
}

// auditOtherDHCPServers audits each competing DHCP server that was absent from the booter's
// previous report.
func auditOtherDHCPServers(t *store.Tx, b api.BooterStatus) error {
	unwanted := b.ConflictingServers()
	if len(unwanted) == 0 {
		return nil
	}
	var prev api.BooterStatus
	var document string
	found, err := t.Get(booterByNameQuery, []any{b.Booter}, &document)
	if err == nil && found {
		err = json.Unmarshal([]byte(document), &prev)
	}
	if err != nil {
		return err
	}
	for _, o := range unwanted {
		known := slices.ContainsFunc(prev.ConflictingServers(), func(k api.OtherDHCPServer) bool { return k.Address == o.Address })
		if known {
			continue
		}
		if err := t.AuditNotice("second_dhcp_server", "booter/"+b.Booter, db.Detail{"server": o.Address, "offered": o.Offered, "mac": o.MAC}); err != nil {
			return err
		}
	}
	return nil
}

// RemoveBooter removes a booter. It fails shortly after startup, when running booters
// may not have reported yet.
func (op Operations) RemoveBooter(ctx context.Context, name string) error {
	if up := op.Now().Sub(op.History.ServingSince()); up < BooterSilence {
		return api.Problemf(api.CodeConflict, "cannot remove a booter yet: the control plane has been up for only %s and needs %s to learn which booters are still running; retry then", up.Round(time.Second), BooterSilence)
	}
	return op.DeleteBooter(ctx, op.Now(), op.by, name)
}

// DeleteBooter deletes a booter that has been permanently shut down. Its boot bus
// sessions end, and changes no longer wait for its confirmation. If it reports again,
// it is added again.
func (s *Service) DeleteBooter(ctx context.Context, now time.Time, by api.Caller, name string) error {
	err := s.Write(ctx, "removing a booter", now, by, func(t *store.Tx) error {
		var document string
		var b api.BooterStatus
		var followed, last int64
		found, err := t.Get(booterStateQuery, []any{name}, &document, &followed, &last)
		if err != nil {
			return err
		}
		if !found {
			return api.Problemf(api.CodeNotFound, "there is no booter %s; \"muster boot booter ls\" lists them", name)
		}
		if err := json.Unmarshal([]byte(document), &b); err != nil {
			return fmt.Errorf("decoding booter status: %w", err)
		}
		seen := db.FromMicros(last)
		if p, ok := s.Seen.BooterPosition(name); ok && p.At.After(seen) {
			seen = p.At
		}
		if ago := t.Now.Sub(seen); !b.Stopped && ago < BooterSilence {
			p := api.Problemf(api.CodeConflict, "cannot remove booter %s: it last reported %s ago. Stop it and make sure nothing restarts it; it can be removed once it has reported its shutdown or been silent for %s",
				name, ago.Round(time.Second), BooterSilence)
			p.State = "reporting"
			return p
		}
		lost, err := booterSessions(t, name, math.MaxInt64)
		if err != nil {
			return err
		}
		if _, err := t.Audit("remove_booter", "booter/"+name, db.Detail{"last_seen": seen, "followed": followed, "sessions_lost": len(lost)}); err != nil {
			return err
		}
		for _, l := range lost {
			if err := EndBusSession(t, l.UUID, fmt.Sprintf("booter %s, which held its connection, was removed", name)); err != nil {
				return err
			}
		}
		if _, err := t.Exec(dropBooterKeysQuery, name); err != nil {
			return err
		}
		return t.UpdateOne(dropBooterQuery, name)
	})
	if err == nil {
		s.Seen.DeleteBooter(name)
	}
	return err
}

// Booters returns every booter that has reported and has not been removed.
func (s *Service) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	return db.Load(ctx, s.Read, "listing booters", func(r *db.ReadTx) ([]api.BooterStatus, error) {
		return store.FindBooters(r)
	})
}

// Feed returns the changes that a booter needs after the given change feed position,
// waiting up to wait for one. It returns early if the server shuts down or the booter
// disconnects.
func (op Operations) Feed(ctx context.Context, booter string, after int64, wait time.Duration) (api.BooterFeed, error) {
	if err := CheckBooter(booter); err != nil {
		return api.BooterFeed{}, err
	}
	if err := op.AuthorizeBooter(ctx, op.Now(), op.by, booter); err != nil {
		return api.BooterFeed{}, err
	}
	if after > 0 { // the booter has processed the feed up to this position
		op.Seen.RecordBooter(booter, after, op.Now())
	}
	waiting, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	f, err := op.readFeed(ctx, after)
	if err == nil && wait > 0 && f.Seq == after {
		if err = op.Wait(waiting, after); err == nil && ctx.Err() == nil {
			f, err = op.readFeed(ctx, after)
		}
	}
	if err == nil { // also while the server shuts down
		f.Checkpoint, err = op.History.Checkpoint(context.WithoutCancel(ctx))
	}
	return f, err
}

// Limits of a booter's status report.
const (
	maxReported = 1000
	maxErrors   = api.MaxBooterErrors
	maxSessions = 10_000
)
