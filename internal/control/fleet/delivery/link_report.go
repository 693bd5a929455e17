package delivery

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	putReport = db.Define("reports/put", `
INSERT INTO node_reports (node_id, slot, generation, finished_at, reported_at, digest, document) VALUES ($1, $2, $3, $4, $5, $6, $7)
ON CONFLICT (node_id, slot) DO UPDATE SET generation = excluded.generation, finished_at = excluded.finished_at, reported_at = excluded.reported_at,
 digest = excluded.digest, document = excluded.document`)
	putMirror = db.Define("mirrors/put", `
INSERT INTO node_mirrors (node_id, kind, said_at, digest, document) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (node_id, kind) DO UPDATE SET said_at = excluded.said_at, digest = excluded.digest, document = excluded.document`)
)

// notableReport is the slot of the last notable report.
const notableReport = "notable"

// says returns a report's digest, excluding its times and trigger, so that repeated
// applies with the same result compare equal.
func says(r resource.Report) ([]byte, error) {
	r.Started, r.Finished, r.Trigger = time.Time{}, time.Time{}, ""
	text, err := json.Marshal(r)
	sum := sha256.Sum256(text)
	return sum[:], err
}

// KeepReport stores an apply report from the caller's agent. A duplicate or overtaken
// report changes nothing.
func (s *Service) KeepReport(ctx context.Context, now time.Time, by api.Caller, r resource.Report) error {
	digest, err := says(r)
	if err != nil {
		return err
	}
	var was store.StoredReport
	var asked *api.NodeCommand
	if err := s.Read(ctx, "reading a report", func(from *db.ReadTx) (err error) {
		if asked, err = store.FindCommand(from, by.NodeID, answers(r)); err == nil {
			was, err = store.FindReport(from, by.NodeID, store.NewestReportSlot)
		}
		return err
	}); err != nil || was.Found && store.ConstantTimeEqual(was.Digest, digest) && asked == nil {
		return err
	}
	document, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return s.Write(ctx, "saving a report", now, by, func(t *store.Tx) error {
		was, err := store.FindReport(t, by.NodeID, store.NewestReportSlot)
		if err != nil || was.Found && store.ConstantTimeEqual(was.Digest, digest) && asked == nil {
			return err
		}
		if was.IsLate(r, t.Now) {
			return was.SupersededError(r, t.Now)
		}
		slots := []string{store.NewestReportSlot}
		if r.Outcome != resource.OutcomeOK {
			slots = append(slots, notableReport)
		}
		for _, slot := range slots {
			if _, err := t.Exec(putReport, by.NodeID, slot, r.Generation, db.Micros(r.Finished), db.Micros(t.Now), digest, string(document)); err != nil {
				return err
			}
		}
		if err := tellReport(t, was.Report, r); err != nil {
			return err
		}
		return fulfil(t, r)
	})
}

// Limits on the number and byte length of resource names in an event. The audit log is
// permanent, and agent reports are untrusted.
const (
	MaxEventRefs = 20
	maxToldRef   = 256
)

// tellReport emits events for the conditions that are new since the previous report:
// recurring drift, failed resources and reverted declarations.
func tellReport(t *store.Tx, was, is resource.Report) error {
	for _, e := range []struct {
		action string
		lines  func(resource.Report) []resource.Ref
	}{
		{"recurring_drift", refs(func(l resource.Line) bool { return l.Fought })},
		{"apply_failed", refs(func(l resource.Line) bool { return l.Outcome == resource.OutcomeFailed })},
		{"reverted", func(r resource.Report) []resource.Ref {
			if r.Trigger != resource.TriggerRevert {
				return nil
			}
			return refs(func(l resource.Line) bool { return l.Outcome == resource.OutcomeChanged })(r)
		}},
	} {
		before, now := e.lines(was), e.lines(is)
		if now == nil || before != nil && was.Generation == is.Generation && slices.Equal(before, now) {
			continue
		}
		d := db.Detail{"generation": is.Generation, "count": len(now), "resources": EventRefs(now)}
		if _, err := t.Audit(e.action, store.NodeSubject(t.Caller.NodeID), d); err != nil {
			return err
		}
	}
	if is.TakenBack > was.TakenBack && is.Trigger != resource.TriggerRevert { // the revert's own report never arrived
		_, err := t.Audit("reverted", store.NodeSubject(t.Caller.NodeID), db.Detail{"generation": is.TakenBack})
		return err
	}
	return nil
}

// EventRefs returns resource names for an event, limited in number and length.
func EventRefs(all []resource.Ref) []string {
	names := make([]string, min(len(all), MaxEventRefs))
	for i := range names {
		if names[i] = string(all[i]); len(names[i]) > maxToldRef {
			names[i] = strings.ToValidUTF8(names[i][:maxToldRef], "") + "…"
		}
	}
	return names
}

// refs returns a function that selects the resources of a report's matching lines, or
// nil if none match.
func refs(so func(resource.Line) bool) func(resource.Report) []resource.Ref {
	return func(r resource.Report) (all []resource.Ref) {
		for _, l := range r.Lines {
			if so(l) {
				all = append(all, l.Ref)
			}
		}
		return all
	}
}

// NodeReport returns a node's latest apply report, and the latest one whose outcome was
// not ok.
func (s *Service) NodeReport(ctx context.Context, nodeID string) (api.NodeReport, error) {
	out := api.NodeReport{NodeID: nodeID}
	err := s.Snapshot(ctx, "reading a report", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		newest, err := store.FindReport(r, nodeID, store.NewestReportSlot)
		if err != nil {
			return err
		}
		if !newest.Found {
			return api.Problemf(api.CodeNotFound, "the agent of node %s has not reported yet", n.Title())
		}
		notable, err := store.FindReport(r, nodeID, notableReport)
		out.ReportedAt, out.Report, out.Notable = newest.ReportedAt, newest.Report, nil
		if notable.Found {
			out.Notable = &notable.Report
		}
		return err
	})
	return out, err
}

// keepMirror stores a document reported by an agent, if it has changed. The optional
// callback runs in the same transaction and receives the previous document.
func (s *Service) keepMirror(ctx context.Context, now time.Time, by api.Caller, kind string, v any, tell func(t *store.Tx, was string) error) error {
	document, err := json.Marshal(v)
	if err != nil {
		return err
	}
	sum := sha256.Sum256(document)
	var digest []byte
	if err := s.Read(ctx, "reading an agent's reported state", func(r *db.ReadTx) error {
		_, err := r.Get(store.MirrorQuery, []any{by.NodeID, kind}, new(int64), &digest, new(string))
		return err
	}); err != nil || store.ConstantTimeEqual(digest, sum[:]) {
		return err
	}
	return s.Write(ctx, "saving an agent's reported state", now, by, func(t *store.Tx) error {
		if tell != nil {
			was := "null"
			if _, err := t.Get(store.MirrorQuery, []any{by.NodeID, kind}, new(int64), new([]byte), &was); err != nil {
				return err
			}
			if err := tell(t, was); err != nil {
				return err
			}
		}
		_, err := t.Exec(putMirror, by.NodeID, kind, db.Micros(t.Now), sum[:], string(document))
		return err
	})
}

// mirror decodes a document reported by a node's agent into v.
func (s *Service) mirror(ctx context.Context, nodeID, kind string, v any) (at time.Time, title string, found bool, err error) {
	err = s.Read(ctx, "reading an agent's reported state", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		title = n.Title()
		var said int64
		var document string
		if found, err = r.Get(store.MirrorQuery, []any{nodeID, kind}, &said, new([]byte), &document); err != nil || !found {
			return err
		}
		at = db.FromMicros(said)
		return json.Unmarshal([]byte(document), v)
	})
	return at, title, found, err
}

// KeepOwned stores the complete list of resources that the caller's agent manages.
func (s *Service) KeepOwned(ctx context.Context, now time.Time, by api.Caller, owned []resource.Owned) error {
	return s.keepMirror(ctx, now, by, store.OwnedMirror, owned, nil)
}

// NodeOwned returns the resources that a node's agent manages. If the agent has never
// reported them, the list is empty and the time is zero.
func (s *Service) NodeOwned(ctx context.Context, nodeID string) (api.NodeOwned, error) {
	out := api.NodeOwned{NodeID: nodeID, Owned: []resource.Owned{}}
	at, _, _, err := s.mirror(ctx, nodeID, store.OwnedMirror, &out.Owned)
	out.MirroredAt = at
	return out, err
}

// KeepProfile stores the machine profile reported by the caller's agent.
func (s *Service) KeepProfile(ctx context.Context, now time.Time, by api.Caller, p api.Profile) error {
	return s.keepMirror(ctx, now, by, store.ProfileMirror, p, func(t *store.Tx, _ string) error {
		return t.FinishDiskReplacements(by.NodeID, store.PoolFromProfile(p))
	})
}

// NodeProfile returns the machine profile that a node's agent last reported.
func (s *Service) NodeProfile(ctx context.Context, nodeID string) (api.NodeProfile, error) {
	out := api.NodeProfile{NodeID: nodeID}
	at, title, found, err := s.mirror(ctx, nodeID, store.ProfileMirror, &out.Profile)
	if out.ProfiledAt = at; err == nil && !found {
		err = api.Problemf(api.CodeNotFound, "the agent of node %s has not reported a profile yet", title)
	}
	return out, err
}
