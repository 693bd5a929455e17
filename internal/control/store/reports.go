package store

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

var (
	getReport = define("reports/get", `
SELECT generation, finished_at, reported_at, digest, document FROM node_reports WHERE node_id = $1 AND slot = $2`)
	reportedGeneration = define("reports/generation", `SELECT generation FROM node_reports WHERE node_id = $1 AND slot = 'newest'`)
	putReport          = define("reports/put", `
INSERT INTO node_reports (node_id, slot, generation, finished_at, reported_at, digest, document) VALUES ($1, $2, $3, $4, $5, $6, $7)
ON CONFLICT (node_id, slot) DO UPDATE SET generation = excluded.generation, finished_at = excluded.finished_at, reported_at = excluded.reported_at,
 digest = excluded.digest, document = excluded.document`)
	getMirror = define("mirrors/get", `SELECT said_at, digest, document FROM node_mirrors WHERE node_id = $1 AND kind = $2`)
	putMirror = define("mirrors/put", `
INSERT INTO node_mirrors (node_id, kind, said_at, digest, document) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (node_id, kind) DO UPDATE SET said_at = excluded.said_at, digest = excluded.digest, document = excluded.document`)
)

// Report slots and mirror kinds.
const (
	newestReport  = "newest"
	notableReport = "notable"
	ownedMirror   = "owned"
	profileMirror = "profile"
	healthMirror  = "health"
)

// Limits for detecting reordered reports. A report older than the stored one was either
// delayed in transit or made after the machine's clock was set back. It counts as
// delayed only if it is slightly older and arrives soon after; otherwise it is
// accepted.
const (
	lateReport = time.Hour
	lateWithin = 2 * time.Minute
)

// keptReport is a row of the node_reports table.
type keptReport struct {
	there      bool
	generation int64
	finished   time.Time
	reported   time.Time
	digest     []byte
	report     resource.Report
}

func findReport(from source, nodeID, slot string) (k keptReport, err error) {
	var finished, reported int64
	var document string
	if k.there, err = from.get(getReport, []any{nodeID, slot}, &k.generation, &finished, &reported, &k.digest, &document); err != nil || !k.there {
		return k, err
	}
	k.finished, k.reported = fromMicro(finished), fromMicro(reported)
	if err := json.Unmarshal([]byte(document), &k.report); err != nil {
		return k, fmt.Errorf("report of node %s: %w", nodeID, err)
	}
	return k, nil
}

// late reports whether r may have been overtaken by the stored report. A report for a
// newer generation was not: the machine's clock was set back in between.
func (k keptReport) late(r resource.Report, now time.Time) bool {
	return k.there && r.Generation <= k.generation && r.Finished.Before(k.finished) && k.finished.Sub(r.Finished) < lateReport &&
		now.Sub(k.reported).Abs() < lateWithin
}

// overtaken returns the response to a late report. A report for the same generation may
// still be the newest, so the agent is asked to retry if it is still waiting.
func (k keptReport) overtaken(r resource.Report, now time.Time) error {
	if r.Generation < k.generation {
		return nil
	}
	p := api.Problemf(api.CodeTooMany, "this report is from %s, but the node's latest is from %s: it was delayed in transit, or the machine's clock was set back. If the clock was set back, retry shortly",
		r.Finished.UTC().Format(time.RFC3339), k.finished.UTC().Format(time.RFC3339))
	p.RetryAfter = int((lateWithin-now.Sub(k.reported).Abs())/time.Second) + 1
	return p
}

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
func (s *Store) KeepReport(ctx context.Context, now time.Time, by api.Caller, r resource.Report) error {
	digest, err := says(r)
	if err != nil {
		return err
	}
	var was keptReport
	var asked *api.NodeCommand
	if err := s.read(ctx, "reading a report", func(from *reading) (err error) {
		if asked, err = findOrder(from, by.NodeID, answers(r)); err == nil {
			was, err = findReport(from, by.NodeID, newestReport)
		}
		return err
	}); err != nil || was.there && equal(was.digest, digest) && asked == nil {
		return err
	}
	document, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return s.write(ctx, "saving a report", now, by, func(t *tx) error {
		was, err := findReport(t, by.NodeID, newestReport)
		if err != nil || was.there && equal(was.digest, digest) && asked == nil {
			return err
		}
		if was.late(r, t.now) {
			return was.overtaken(r, t.now)
		}
		slots := []string{newestReport}
		if r.Outcome != resource.OutcomeOK {
			slots = append(slots, notableReport)
		}
		for _, slot := range slots {
			if _, err := t.exec(putReport, by.NodeID, slot, r.Generation, micro(r.Finished), micro(t.now), digest, string(document)); err != nil {
				return err
			}
		}
		if err := t.tellReport(was.report, r); err != nil {
			return err
		}
		return t.fulfil(r)
	})
}

// Limits on the number and byte length of resource names in an event. The audit log is
// permanent, and agent reports are untrusted.
const (
	maxTold    = 20
	maxToldRef = 256
)

// tellReport emits events for the conditions that are new since the previous report:
// recurring drift, failed resources and reverted declarations.
func (t *tx) tellReport(was, is resource.Report) error {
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
		d := detail{"generation": is.Generation, "count": len(now), "resources": told(now)}
		if _, err := t.record(e.action, nodeSubject(t.by.NodeID), d); err != nil {
			return err
		}
	}
	if is.TakenBack > was.TakenBack && is.Trigger != resource.TriggerRevert { // the revert's own report never arrived
		_, err := t.record("reverted", nodeSubject(t.by.NodeID), detail{"generation": is.TakenBack})
		return err
	}
	return nil
}

// told returns resource names for an event, limited in number and length.
func told(all []resource.Ref) []string {
	names := make([]string, min(len(all), maxTold))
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
func (s *Store) NodeReport(ctx context.Context, nodeID string) (api.NodeReport, error) {
	out := api.NodeReport{NodeID: nodeID}
	err := s.snapshot(ctx, "reading a report", func(r *reading) error {
		n, err := nodeOf(r, nodeID)
		if err != nil {
			return err
		}
		newest, err := findReport(r, nodeID, newestReport)
		if err != nil {
			return err
		}
		if !newest.there {
			return api.Problemf(api.CodeNotFound, "the agent of node %s has not reported yet", n.Title())
		}
		notable, err := findReport(r, nodeID, notableReport)
		out.ReportedAt, out.Report, out.Notable = newest.reported, newest.report, nil
		if notable.there {
			out.Notable = &notable.report
		}
		return err
	})
	return out, err
}

// keepMirror stores a document reported by an agent, if it has changed. The optional
// callback runs in the same transaction and receives the previous document.
func (s *Store) keepMirror(ctx context.Context, now time.Time, by api.Caller, kind string, v any, tell func(t *tx, was string) error) error {
	document, err := json.Marshal(v)
	if err != nil {
		return err
	}
	sum := sha256.Sum256(document)
	var digest []byte
	if err := s.read(ctx, "reading an agent's reported state", func(r *reading) error {
		_, err := r.get(getMirror, []any{by.NodeID, kind}, new(int64), &digest, new(string))
		return err
	}); err != nil || equal(digest, sum[:]) {
		return err
	}
	return s.write(ctx, "saving an agent's reported state", now, by, func(t *tx) error {
		if tell != nil {
			was := "null"
			if _, err := t.get(getMirror, []any{by.NodeID, kind}, new(int64), new([]byte), &was); err != nil {
				return err
			}
			if err := tell(t, was); err != nil {
				return err
			}
		}
		_, err := t.exec(putMirror, by.NodeID, kind, micro(t.now), sum[:], string(document))
		return err
	})
}

// mirror decodes a document reported by a node's agent into v.
func (s *Store) mirror(ctx context.Context, nodeID, kind string, v any) (at time.Time, title string, found bool, err error) {
	err = s.read(ctx, "reading an agent's reported state", func(r *reading) error {
		n, err := nodeOf(r, nodeID)
		if err != nil {
			return err
		}
		title = n.Title()
		var said int64
		var document string
		if found, err = r.get(getMirror, []any{nodeID, kind}, &said, new([]byte), &document); err != nil || !found {
			return err
		}
		at = fromMicro(said)
		return json.Unmarshal([]byte(document), v)
	})
	return at, title, found, err
}

// KeepOwned stores the complete list of resources that the caller's agent manages.
func (s *Store) KeepOwned(ctx context.Context, now time.Time, by api.Caller, owned []resource.Owned) error {
	return s.keepMirror(ctx, now, by, ownedMirror, owned, nil)
}

// NodeOwned returns the resources that a node's agent manages. If the agent has never
// reported them, the list is empty and the time is zero.
func (s *Store) NodeOwned(ctx context.Context, nodeID string) (api.NodeOwned, error) {
	out := api.NodeOwned{NodeID: nodeID, Owned: []resource.Owned{}}
	at, _, _, err := s.mirror(ctx, nodeID, ownedMirror, &out.Owned)
	out.MirroredAt = at
	return out, err
}

// KeepProfile stores the machine profile reported by the caller's agent.
func (s *Store) KeepProfile(ctx context.Context, now time.Time, by api.Caller, p api.Profile) error {
	return s.keepMirror(ctx, now, by, profileMirror, p, func(t *tx, _ string) error {
		return t.finishReplacing(by.NodeID, poolIn(p))
	})
}

// NodeProfile returns the machine profile that a node's agent last reported.
func (s *Store) NodeProfile(ctx context.Context, nodeID string) (api.NodeProfile, error) {
	out := api.NodeProfile{NodeID: nodeID}
	at, title, found, err := s.mirror(ctx, nodeID, profileMirror, &out.Profile)
	if out.ProfiledAt = at; err == nil && !found {
		err = api.Problemf(api.CodeNotFound, "the agent of node %s has not reported a profile yet", title)
	}
	return out, err
}
