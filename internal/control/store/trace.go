package store

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
)

// Retention limits for boot traces, by age and count. The oldest are deleted first.
const (
	traceKeep = 14 * 24 * time.Hour
	traceMost = 20_000
)

var (
	// Ignore a report that is older than the same booter's stored one. Timestamps are
	// comparable only within one booter.
	setTrace = define("traces/set", `
INSERT INTO boot_traces (booter, mac, at, document) VALUES ($1, $2, $3, $4)
ON CONFLICT (booter, mac) DO UPDATE SET at = excluded.at, document = excluded.document WHERE boot_traces.at <= excluded.at`)
	tracesOf   = define("traces/card", `SELECT document FROM boot_traces WHERE mac = $1 ORDER BY booter`)
	tracesDue  = define("traces/due", `SELECT mac FROM boot_traces WHERE at < $1 LIMIT 1`)
	tracesOld  = define("traces/expire", `DELETE FROM boot_traces WHERE at < $1`)
	tracesMark = define("traces/most", `SELECT at FROM boot_traces ORDER BY at DESC LIMIT 1 OFFSET $1`)

	machineOfCard = define("traces/machine", `SELECT server_uuid FROM registrations WHERE boot_mac = $1 AND boot_mac <> '' ORDER BY last_seen DESC, server_uuid LIMIT 1`)
)

// MachineOfCard returns the UUID of the machine that last announced itself from a NIC,
// or "".
func (s *Store) MachineOfCard(ctx context.Context, mac string) (uuid string, err error) {
	err = s.read(ctx, "finding a NIC's machine", func(r *reading) error {
		_, err := r.get(machineOfCard, []any{mac}, &uuid)
		return err
	})
	return uuid, err
}

// KeepTraces stores a booter's boot traces. They are not audited and do not advance the
// feed. Future times are clamped to now, so that rows from a booter with a wrong clock
// still expire.
func (s *Store) KeepTraces(ctx context.Context, now time.Time, by api.Caller, booter string, ts []api.BootTrace) error {
	type row struct {
		mac, document string
		at            time.Time
	}
	rows := make([]row, 0, len(ts))
	for _, v := range ts {
		mac, err := parseMAC(v.MAC)
		if err != nil {
			return err
		}
		v.Booter, v.MAC = booter, mac
		if v.At.After(now) {
			v.At = now
		}
		document, err := json.Marshal(v)
		if err != nil {
			return err
		}
		rows = append(rows, row{mac, string(document), v.At})
	}
	return s.write(ctx, "saving boot traces", now, by, func(t *tx) error {
		for _, r := range rows {
			if _, err := t.exec(setTrace, booter, r.mac, micro(r.at), r.document); err != nil {
				return err
			}
		}
		return nil
	})
}

// Traces returns each booter's latest trace for a NIC.
func (s *Store) Traces(ctx context.Context, mac string) ([]api.BootTrace, error) {
	mac, err := parseMAC(mac)
	if err != nil {
		return nil, err
	}
	var ts []api.BootTrace
	err = s.read(ctx, "reading boot traces", func(r *reading) error {
		ts = ts[:0]
		return r.each(tracesOf, []any{mac}, func(scan func(...any) error) error {
			var document string
			if err := scan(&document); err != nil {
				return err
			}
			var v api.BootTrace
			if err := json.Unmarshal([]byte(document), &v); err != nil {
				return fmt.Errorf("trace of %s: %w", mac, err)
			}
			ts = append(ts, v)
			return nil
		})
	})
	return ts, err
}

// ExpireTraces deletes the traces that exceed the age or count limit. It writes nothing
// if there are none.
func (s *Store) ExpireTraces(ctx context.Context, now time.Time) error {
	return s.expireTraces(ctx, now, traceMost)
}

func (s *Store) expireTraces(ctx context.Context, now time.Time, most int) error {
	return s.write(ctx, "deleting old boot traces", now, api.SystemCaller, func(t *tx) error {
		limit := micro(now.Add(-traceKeep))
		var mark int64
		over, err := t.get(tracesMark, []any{most - 1}, &mark)
		if err != nil {
			return err
		}
		if over {
			limit = max(limit, mark)
		}
		var mac string
		due, err := t.get(tracesDue, []any{limit}, &mac)
		if err == nil && due {
			_, err = t.exec(tracesOld, limit)
		}
		return err
	})
}
