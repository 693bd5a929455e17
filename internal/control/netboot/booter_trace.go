package netboot

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// maxTraceBytes limits a stored trace. It has room for api.TraceSteps ordinary steps with their packets.
const maxTraceBytes = 48 << 10

var (
	// Ignore a report that is older than the same booter's stored one. Timestamps are
	// comparable only within one booter.
	setTraceQuery = db.Define("traces/set", `
INSERT INTO boot_traces (booter, mac, at, document) VALUES ($1, $2, $3, $4)
ON CONFLICT (booter, mac) DO UPDATE SET at = excluded.at, document = excluded.document
WHERE boot_traces.at <= excluded.at`)
	tracesByMACQuery      = db.Define("traces/by-mac", `SELECT document FROM boot_traces WHERE mac = $1 ORDER BY booter`)
	anyOldTraceQuery      = db.Define("traces/due", `SELECT mac FROM boot_traces WHERE at < $1 LIMIT 1`)
	dropOldTracesQuery    = db.Define("traces/expire", `DELETE FROM boot_traces WHERE at < $1`)
	traceCutoffQuery      = db.Define("traces/most", `SELECT at FROM boot_traces ORDER BY at DESC LIMIT 1 OFFSET $1`)
	trimBooterTracesQuery = db.Define("traces/trim-booter", `
DELETE FROM boot_traces
WHERE booter = $1 AND at <= (SELECT at FROM boot_traces WHERE booter = $1 ORDER BY at DESC LIMIT 1 OFFSET $2)`)

	machineByNICQuery = db.Define("traces/machine", `
SELECT server_uuid FROM registrations
WHERE boot_mac = $1 AND boot_mac <> ''
ORDER BY last_seen DESC, server_uuid LIMIT 1`)
)

// MachineByNIC returns the UUID of the machine that last announced itself from a NIC,
// or "".
func (s *Service) MachineByNIC(ctx context.Context, mac string) (uuid string, err error) {
	err = s.Read(ctx, "finding a NIC's machine", func(r *db.ReadTx) error {
		_, err := r.Get(machineByNICQuery, []any{mac}, &uuid)
		return err
	})
	return uuid, err
}

// ReportTraces stores a booter's boot traces, each of which records the recent boot requests of one
// NIC. They are not audited, and so do not appear in the feed of changes. Future times are clamped
// to now, so that rows from a booter with a wrong clock still expire.
func (op Operations) ReportTraces(ctx context.Context, booter string, ts []api.BootTrace) error {
	if err := validateTraces(ts); err != nil {
		return err
	}
	now := op.Now()
	type row struct {
		mac, document string
		at            time.Time
	}
	rows := make([]row, 0, len(ts))
	for _, v := range ts {
		mac, err := ParseMAC(v.MAC)
		if err != nil {
			return err
		}
		v.Booter, v.MAC = booter, mac
		if v.At.After(now) {
			v.At = now
		}
		document, err := encodeTrace(v)
		if err != nil {
			return err
		}
		rows = append(rows, row{mac, string(document), v.At})
	}
	return op.Write(ctx, "saving boot traces", now, op.by, func(t *store.Tx) error {
		for _, r := range rows {
			if _, err := t.Exec(setTraceQuery, booter, r.mac, r.at, r.document); err != nil {
				return err
			}
		}
		_, err := t.Exec(trimBooterTracesQuery, booter, store.MaxBooterTraces)
		return err
	})
}

// validateTraces rejects the whole batch if one trace is invalid.
func validateTraces(ts []api.BootTrace) error {
	if len(ts) > api.TraceBatch {
		return api.Invalid("traces", "a report may contain at most %d machines", api.TraceBatch)
	}
	for i, v := range ts {
		at := fmt.Sprintf("traces[%d]", i)
		if _, err := api.ParseMAC(v.MAC); err != nil {
			return api.Invalid(at+".mac", "%v", err)
		}
		if len(v.Steps) > api.TraceSteps || len(v.Others) > api.TraceOthers {
			return api.Invalid(at+".steps", "a trace may contain at most %d steps, and %d from other addresses",
				api.TraceSteps, api.TraceOthers)
		}
		for _, step := range slices.Concat(v.Steps, v.Others) {
			if err := validateTraceStep(at+".steps", step); err != nil {
				return err
			}
		}
	}
	return nil
}

// validateTraceStep checks the lengths of a step's packets and texts. The argument field is the
// step's path in the request, for error messages.
func validateTraceStep(field string, s api.BootStep) error {
	if len(s.Packet) > api.TracePacket || len(s.Reply) > api.TracePacket {
		return api.Invalid(field, "a packet may contain at most %d bytes", api.TracePacket)
	}
	texts := []string{
		s.Via, s.Request, s.Source, s.Interface, s.To, s.Reason, s.Rule, s.Quirk, s.Mode, s.Stage,
		s.Loader, s.Address, s.Outcome, s.QuirkEffects, s.Detail, string(s.Record),
	}
	for _, text := range texts {
		if len(text) > maxTraceText {
			return api.Invalid(field, "a field of a step is longer than %d bytes", maxTraceText)
		}
	}
	hasLongImage := s.Image != nil && len(s.Image.Name)+len(s.Image.Digest) > maxTraceText
	if len(s.Message) > maxTraceMessage || hasLongImage {
		return api.Invalid(field, "a step's message is longer than %d bytes, or its image name is too long", maxTraceMessage)
	}
	return nil
}

// encodeTrace returns a trace as JSON of at most maxTraceBytes. To make it fit, it first drops v.Others,
// the requests that came from other addresses than the NIC's, and then the oldest of v.Steps.
func encodeTrace(v api.BootTrace) ([]byte, error) {
	for {
		document, err := json.Marshal(v)
		switch {
		case err != nil:
			return nil, err
		case len(document) <= maxTraceBytes:
			return document, nil
		case len(v.Others) > 0:
			v.Others = nil
		case len(v.Steps) > 0:
			quarter := (len(v.Steps) + 3) / 4 // rounded up
			v.Steps = v.Steps[quarter:]
		default:
			return nil, api.Invalid("traces", "the trace of %s is larger than %d bytes", v.MAC, maxTraceBytes)
		}
	}
}

// Traces returns each booter's latest boot trace for a NIC.
func (s *Service) Traces(ctx context.Context, mac string) ([]api.BootTrace, error) {
	mac, err := ParseMAC(mac)
	if err != nil {
		return nil, err
	}
	return db.Load(ctx, s.Read, "reading boot traces", func(r *db.ReadTx) ([]api.BootTrace, error) {
		traces, err := db.Collect(r, tracesByMACQuery, []any{mac}, db.Document[api.BootTrace])
		if err != nil {
			return nil, fmt.Errorf("trace of %s: %w", mac, err)
		}
		return traces, nil
	})
}

// ExpireTraces deletes the boot traces that exceed the age or count limit. It writes
// nothing if there are none.
func (s *Service) ExpireTraces(ctx context.Context, now time.Time) error {
	return s.TrimTraces(ctx, now, store.MaxTraces)
}

// TrimTraces deletes the boot traces that are older than store.TraceRetention, and keeps at most
// the newest maxCount of the rest.
func (s *Service) TrimTraces(ctx context.Context, now time.Time, maxCount int) error {
	return s.Write(ctx, "deleting old boot traces", now, api.SystemCaller, func(t *store.Tx) error {
		keepFrom := db.Micros(now.Add(-store.TraceRetention))
		var newestExcess int64 // the time of the newest trace beyond maxCount
		overLimit, err := t.Get(traceCutoffQuery, []any{maxCount}, &newestExcess)
		if err != nil {
			return err
		}
		if overLimit {
			// All traces with exactly that time are deleted too. A booter chooses the times, and could
			// otherwise evade the limit by giving every trace the same time.
			keepFrom = max(keepFrom, newestExcess+1)
		}
		anyOlder, err := t.Get(anyOldTraceQuery, []any{keepFrom}, new(string))
		if err != nil {
			return err
		}
		if !anyOlder {
			return nil
		}
		_, err = t.Exec(dropOldTracesQuery, keepFrom)
		return err
	})
}

// Length limits, in bytes, of the strings in a boot trace.
const (
	maxTraceText    = 256
	maxTraceMessage = 1024
)
