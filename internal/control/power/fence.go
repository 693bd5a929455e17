package power

import (
	"context"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// ActionExpungedSeenOn is the audit action for an expunged machine that was switched on again.
const ActionExpungedSeenOn = "expunged_seen_on"

// A failed power-off is retried after half the time since the expunge, within these bounds.
const (
	MinFenceRetry = time.Minute
	MaxFenceRetry = maxPowerBackoff
)

var (
	fencingBMCsQuery = db.Define("fences/bmcs", store.SelectBMCs+` WHERE server_uuid <> '' AND server_uuid IN (
SELECT server_uuid FROM tombstones UNION SELECT server_uuid FROM nodes WHERE fence = 'pending')`)
	unfencedNodesQuery = db.Define("fences/pending", `SELECT `+store.NodeColumns+` FROM nodes WHERE server_uuid = $1 AND fence = 'pending'`)
	closeFenceQuery    = db.Define("fences/close", `
UPDATE nodes SET fence = $2, fenced_at = $3, fenced_by = $4, fence_reason = $5, seq = $6 WHERE node_id = $1 AND fence = 'pending'`)
)

// fenceWork is what the fencing of one machine needs now.
type fenceWork struct {
	seenOff  []api.Node // unfenced nodes of the machine, which has been seen off since their expunge
	powerOff bool
	returned bool // the machine is on although it was powered off or fenced
}

// EnforceFences fences the nodes whose machines have been seen off, and has expunged machines
// powered off until they are readmitted.
func (s *Service) EnforceFences(ctx context.Context, now time.Time) error {
	var due []string
	err := s.Snapshot(ctx, "looking for machines to fence", func(r *db.ReadTx) error {
		due = nil
		all, err := store.FindBMCs(r, fencingBMCsQuery)
		if err != nil {
			return err
		}
		for _, b := range all {
			w, err := findFenceWork(r, b, now)
			if err != nil {
				return err
			}
			if w.powerOff || len(w.seenOff) > 0 {
				due = append(due, b.ServerUUID)
			}
		}
		return nil
	})
	for _, uuid := range due {
		err = errors.Join(err, s.Write(ctx, "fencing a machine", now, api.SystemCaller, func(t *store.Tx) error { return enforceFence(t, uuid) }))
	}
	return err
}

func enforceFence(t *store.Tx, uuid string) error {
	b, err := store.FindBMC(t, uuid)
	if err != nil {
		return err
	}
	w, err := findFenceWork(t, b, t.Now)
	if err != nil {
		return err
	}
	for _, n := range w.seenOff {
		if err := Fence(t, n, api.FencePowerOff, ""); err != nil {
			return err
		}
	}
	if erased, err := wasOnToErase(t, uuid); err != nil {
		return err
	} else if w.returned && !erased {
		if _, err := t.Audit(ActionExpungedSeenOn, store.RegistrationSubject(uuid), db.Detail{"observed_at": b.ObservedAt}); err != nil {
			return err
		}
	}
	if w.powerOff {
		return RequestPowerOff(t, uuid, "the machine is expunged")
	}
	return nil
}

// findFenceWork decides what to do about the machine of b, which may be nil.
func findFenceWork(from db.Querier, b *store.BMC, now time.Time) (w fenceWork, err error) {
	if !b.Controllable() {
		return w, nil
	}
	unfenced := false
	if err := from.Each(unfencedNodesQuery, []any{b.ServerUUID}, func(scan db.Scan) error {
		n, err := store.ScanNode(scan)
		unfenced = true
		if err == nil && b.OffSince(n.Fence.Since, now) {
			w.seenOff = append(w.seenOff, n)
		}
		return err
	}); err != nil {
		return w, err
	}
	if erasing, err := store.IsErasureDue(from, b.ServerUUID); err != nil || erasing && !unfenced {
		return w, err
	}
	tombstone, err := store.FindTombstone(from, b.ServerUUID)
	if err != nil || tombstone == nil || b.OffSince(tombstone.At, now) {
		return w, err
	}
	o, on := b.Operation, b.StateAt(now) == api.PowerOn
	switch {
	case o == nil || o.Action != api.PowerActionOff || !o.Force || o.StartAt.Before(tombstone.At):
		// No power-off has been requested since the expunge.
		w.powerOff, w.returned = true, on && !unfenced && b.ObservedAt.After(tombstone.At)
	case o.IsPending(): // wait for its result
	case o.Outcome == api.PowerSucceeded:
		w.powerOff, w.returned = on, on
	default: // It failed. Once the node is fenced, it is retried only if the machine is seen on.
		delay := min(max(o.FinishedAt.Sub(tombstone.At)/2, MinFenceRetry), MaxFenceRetry)
		if on && b.ObservedAt.After(o.FinishedAt) {
			delay = MinFenceRetry
		}
		w.powerOff = (unfenced || on) && clock.Since(o.FinishedAt, now) >= delay
	}
	return w, nil
}

// actionFence is the audit action that records the evidence of a fence.
const actionFence = "fence"

// Fence records evidence that an expunged node has stopped, unless it already has some.
func Fence(t *store.Tx, n api.Node, evidence api.FenceEvidence, reason string) error {
	if !n.Unfenced() {
		return nil
	}
	seq, err := t.Audit(actionFence, store.NodeSubject(n.ID), db.Detail{"server_uuid": n.ServerUUID, "evidence": evidence, "reason": reason})
	if err != nil {
		return err
	}
	return t.UpdateOne(closeFenceQuery, n.ID, string(evidence), t.Now, t.Caller.String(), reason, seq)
}
