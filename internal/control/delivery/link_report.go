package delivery

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

var (
	putReportQuery = db.Define("reports/put", `
INSERT INTO node_reports (node_id, slot, generation, finished_at, reported_at, digest, document, outline, drift)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)
ON CONFLICT (node_id, slot) DO UPDATE SET generation = excluded.generation, finished_at = excluded.finished_at,
 reported_at = excluded.reported_at, digest = excluded.digest, document = excluded.document, outline = excluded.outline,
 drift = CASE WHEN excluded.drift = '' THEN node_reports.drift ELSE excluded.drift END,
 drift_ended_at = CASE WHEN excluded.drift = '' THEN COALESCE(node_reports.drift_ended_at, excluded.reported_at) END`)
	reportDigestQuery = db.Define("reports/digest", `
SELECT digest, EXISTS (SELECT 1 FROM node_commands WHERE node_id = $1 AND kind = $2) FROM node_reports WHERE node_id = $1 AND slot = 'newest'`)
)

// notableReportSlot is the value of the column node_reports.slot in the row that holds a node's last
// apply report whose outcome was not ok.
const notableReportSlot = "notable"

// LinkReport stores the report in which the calling agent describes how it applied its declaration. It
// changes nothing if a newer report is already stored, or if the report equals the stored one and does
// not complete a pending command to the agent.
func (op Operations) LinkReport(ctx context.Context, r resource.Report) (err error) {
	if r.Lines, err = detachExcerpts(ctx, op, reportExcerpts, r.Lines, reportExcerpt); err != nil {
		return err
	}
	document, digest, err := encodeReport(r)
	if err != nil {
		return err
	}

	// Most reports are duplicates, which are detected without a write transaction.
	var stored []byte
	answersCommand := false
	if err := op.Read(ctx, "reading a report", func(from *db.ReadTx) error {
		_, err := from.Get(reportDigestQuery, []any{op.by.NodeID, string(commandAnsweredBy(r))}, &stored, &answersCommand)
		return err
	}); err != nil {
		return err
	}
	if store.ConstantTimeEqual(stored, digest) && !answersCommand {
		return nil
	}

	outline, err := planning.OutlineReport(r, len(document))
	if err != nil {
		return err
	}
	return op.Write(ctx, "saving a report", op.Now(), op.by, func(t *store.Tx) error {
		// The limit on how many audit entries a node may cause must not block a report. The entries written
		// here either come from AuditNotice, which omits them once that limit is reached, or record the
		// results of an operator's command.
		t.AllowOverAuditBudget()
		prev, err := planning.FindReportOutline(t, op.by.NodeID)
		if err != nil {
			return err
		}
		if prev.Found && store.ConstantTimeEqual(prev.Digest, digest) && !answersCommand {
			return nil
		}
		if prev.IsLate(r, t.Now) {
			return prev.SupersededError(r, t.Now)
		}
		put := func(slot, outline, drift string) error {
			_, err := t.Exec(putReportQuery, op.by.NodeID, slot, r.Generation, r.Finished, t.Now, digest, document, outline, drift)
			return err
		}
		if err := put(planning.NewestReportSlot, outline, encodeDrift(r)); err != nil {
			return err
		}
		if r.Outcome != resource.OutcomeOK {
			if err := put(notableReportSlot, "", ""); err != nil { // planning never reads this row
				return err
			}
		}
		if err := emitReportEvents(t, prev.Report, r); err != nil {
			return err
		}
		// Complete whatever was waiting for this report: a change to the resources declared directly on
		// the node, the stop of workloads that a restored database does not know, and commands to the agent.
		if err := t.SettleOwnDeclaration(op.by.NodeID, r); err != nil {
			return err
		}
		if err := op.finishHold(t, op.by.NodeID, r); err != nil {
			return err
		}
		if err := completeGiveUp(t, r); err != nil {
			return err
		}
		return completeCommand(t, r)
	})
}

// Limits on the number and byte length of resource names in an event. The audit log is
// permanent, and agent reports are untrusted.
const (
	MaxEventRefs     = 20
	maxEventRefBytes = 256
)

// actionAgentRolledBack is the audit action for a failed update of a node's agent.
const actionAgentRolledBack = "agent_rolled_back"

// emitReportEvents emits events for the conditions that are new since the previous report:
// recurring drift, failed resources, reverted declarations and rollbacks of the agent.
func emitReportEvents(t *store.Tx, prev, next resource.Report) error {
	for _, e := range []struct {
		action string
		lines  func(resource.Report) []resource.Ref
	}{
		{"recurring_drift", selectRefs(func(l resource.Line) bool { return l.RecurringDrift })},
		{"apply_failed", selectRefs(func(l resource.Line) bool { return l.Outcome == resource.OutcomeFailed })},
	} {
		before, now := e.lines(prev), e.lines(next)
		// Emit nothing if no resource is affected, or if the same ones were reported for this generation.
		if now == nil || prev.Generation == next.Generation && slices.Equal(before, now) {
			continue
		}
		d := db.Detail{"generation": next.Generation, "count": len(now), "resources": EventRefs(now)}
		if err := t.AuditNotice(e.action, store.NodeSubject(t.Caller.NodeID), d); err != nil {
			return err
		}
	}

	rollback := next.AgentRollback
	if rollback != nil && (prev.AgentRollback == nil || !prev.AgentRollback.At.Equal(rollback.At)) {
		d := db.Detail{"version": rollback.Version, "reason": rollback.Reason, "running": next.Version}
		if err := t.AuditNotice(actionAgentRolledBack, store.NodeSubject(t.Caller.NodeID), d); err != nil {
			return err
		}
	}

	// Collect the modules whose change the agent has newly reverted, and will not retry unless asked to.
	// OwnPart stands for the resources declared directly on the node.
	var reverted []resource.Ref
	for _, r := range next.Reverts {
		if was := prev.RevertOf(r.Part); r.IsStanding() && (was == nil || *was != r) {
			reverted = append(reverted, resource.Ref(cmp.Or(r.Module, resource.OwnPart)))
		}
	}
	if len(reverted) == 0 {
		return nil
	}
	d := db.Detail{"generation": next.Generation, "modules": EventRefs(reverted)}
	return t.AuditNotice("reverted", store.NodeSubject(t.Caller.NodeID), d)
}

// EventRefs returns resource names for an event, limited in number and length.
func EventRefs(all []resource.Ref) []string {
	names := make([]string, min(len(all), MaxEventRefs))
	for i := range names {
		names[i] = truncateName(string(all[i]))
	}
	return names
}

func truncateName(name string) string {
	if len(name) > maxEventRefBytes {
		return strings.ToValidUTF8(name[:maxEventRefBytes], "") + "…"
	}
	return name
}

// selectRefs returns a function that lists the resources of a report's matching lines. That list is
// nil if no line matches.
func selectRefs(match func(resource.Line) bool) func(resource.Report) []resource.Ref {
	return func(r resource.Report) (all []resource.Ref) {
		for _, l := range r.Lines {
			if match(l) {
				all = append(all, l.Ref)
			}
		}
		return all
	}
}

func (op Operations) NodeReport(ctx context.Context, nodeID string) (api.NodeReport, error) {
	r, err := op.LoadReport(ctx, nodeID)
	if api.IsCode(err, api.CodeNotFound) {
		if n, err := op.nodes.LinkedNode(ctx, nodeID); err == nil && n.ImageProblem() != "" {
			return r, api.Problemf(api.CodeNotFound, "node %s has no report: %s", n.Title(), n.ImageProblem())
		}
	}
	if err != nil {
		return r, err
	}
	if !op.seesHashes() {
		r.Report = r.Report.WithHiddenHashes()
		if r.Notable != nil {
			r.Notable = new(r.Notable.WithHiddenHashes())
		}
	}
	if r.FailureLogs, err = op.failureLogs(ctx, nodeID); err != nil {
		return r, err
	}
	return r, attachExcerpts(ctx, op, nodeID, reportExcerpts, r.Report.Lines, reportExcerpt)
}

// LoadReport returns a node's latest apply report, and the latest one whose outcome was
// not ok.
func (s *Service) LoadReport(ctx context.Context, nodeID string) (api.NodeReport, error) {
	out := api.NodeReport{NodeID: nodeID}
	err := s.Snapshot(ctx, "reading a report", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		newest, err := planning.FindReport(r, nodeID, planning.NewestReportSlot)
		if err != nil {
			return err
		}
		if !newest.Found {
			return api.Problemf(api.CodeNotFound, "the agent of node %s has not reported yet", n.Title())
		}
		notable, err := planning.FindReport(r, nodeID, notableReportSlot)
		out.ReportedAt, out.Report, out.Notable = newest.ReportedAt, newest.Report, nil
		if notable.Found {
			out.Notable = &notable.Report
		}
		return err
	})
	return out, err
}

// A mirror is the control plane's copy of a JSON document that an agent has reported, such as its health.
type mirror struct {
	reportedAt int64
	document   string
}

// A mirrorHook runs before prev, the stored copy of a document from an agent, is replaced with next. It may
// modify next. The stored digest remains that of the document as the agent sent it, so that the agent does
// not upload the document again.
type mirrorHook func(t *store.Tx, prev mirror, next *mirror) error

// saveMirror stores the control plane's copy (mirror) of a document reported by an
// agent, if it has changed. The optional callback runs in the same transaction and
// receives the previous document.
func (s *Service) saveMirror(ctx context.Context, now time.Time, by api.Caller, kind string, v any, onChange mirrorHook) error {
	document, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return s.saveEncodedMirror(ctx, now, by, kind, string(document), onChange)
}

// saveEncodedMirror is saveMirror for a document that is already JSON.
func (s *Service) saveEncodedMirror(ctx context.Context, now time.Time, by api.Caller, kind, document string, onChange mirrorHook) error {
	sum := sha256.Sum256(planning.ReadOnlyBytes(document))
	var digest []byte
	if err := s.Read(ctx, "reading an agent's reported state", func(r *db.ReadTx) error {
		_, err := r.Get(store.MirrorDigestQuery, []any{by.NodeID, kind}, &digest)
		return err
	}); err != nil {
		return err
	}
	if store.ConstantTimeEqual(digest, sum[:]) {
		return nil
	}
	outline := ""
	if kind == store.OwnedMirror {
		var err error
		if outline, err = planning.OutlineOwned(document); err != nil {
			return err
		}
	}
	return s.Write(ctx, "saving an agent's reported state", now, by, func(t *store.Tx) error {
		next := mirror{db.Micros(t.Now), document}
		if onChange != nil {
			prev := mirror{document: "null"}
			if _, err := t.Get(store.MirrorQuery, []any{by.NodeID, kind}, &prev.reportedAt, new([]byte), &prev.document); err != nil {
				return err
			}
			if err := onChange(t, prev, &next); err != nil {
				return err
			}
		}
		_, err := t.Exec(store.PutMirrorQuery, by.NodeID, kind, next.reportedAt, sum[:], next.document, outline)
		return err
	})
}

// readMirror decodes a document reported by a node's agent into v. It also returns when the document was
// reported, and the node's title for messages. found is false if the agent has not reported the document.
func (s *Service) readMirror(ctx context.Context, nodeID, kind string, v any) (at time.Time, title string, found bool, err error) {
	var document []byte
	err = s.Snapshot(ctx, "reading an agent's reported state", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		title = n.Title()
		found, err = r.Get(store.MirrorQuery, []any{nodeID, kind}, &at, new([]byte), &document)
		return err
	})
	if err != nil {
		return at, title, false, err
	}
	if !found {
		return at, title, false, nil
	}
	return at, title, true, json.Unmarshal(document, v)
}

// SetLinkOwnedJSON stores the complete list of resources that the calling agent manages. ownedJSON is a
// []resource.Owned encoded as JSON, and count is the number of its elements.
func (op Operations) SetLinkOwnedJSON(ctx context.Context, ownedJSON string, count int) error {
	if err := op.LimitReports(op.by); err != nil {
		return err
	}
	if count > 2*resource.MaxResources {
		return api.Invalid("owned", "an agent may own at most %d resources", 2*resource.MaxResources)
	}
	return op.saveEncodedMirror(ctx, op.Now(), op.by, store.OwnedMirror, ownedJSON, nil)
}

// LinkOwnedJSON returns what SetLinkOwnedJSON stored for the calling node, or an empty list.
func (op Operations) LinkOwnedJSON(ctx context.Context) (json.RawMessage, error) {
	list := []byte("[]")
	err := op.Read(ctx, "reading an agent's reported state", func(r *db.ReadTx) error {
		_, err := r.Get(store.MirrorQuery, []any{op.by.NodeID, store.OwnedMirror}, new(int64), new([]byte), &list)
		return err
	})
	return list, err
}

func (op Operations) NodeOwned(ctx context.Context, nodeID string) (api.NodeOwned, error) {
	o, err := op.LoadOwned(ctx, nodeID)
	if !op.seesHashes() {
		for i := range o.Owned {
			o.Owned[i] = o.Owned[i].WithHiddenHashes()
		}
	}
	return o, err
}

func (op Operations) LinkOwned(ctx context.Context) ([]resource.Owned, error) {
	o, err := op.LoadOwned(ctx, op.by.NodeID)
	return o.Owned, err
}

// LoadOwned returns the resources that a node's agent manages. If the agent has never
// reported them, the list is empty and the time is zero.
func (s *Service) LoadOwned(ctx context.Context, nodeID string) (api.NodeOwned, error) {
	out := api.NodeOwned{NodeID: nodeID, Owned: []resource.Owned{}}
	at, _, _, err := s.readMirror(ctx, nodeID, store.OwnedMirror, &out.Owned)
	out.MirroredAt = at
	return out, err
}

// LinkProfile stores the calling agent's description of its machine. If that has changed, it also
// records finished disk replacements, and updates the conditions of the node's disks from the state of
// its storage pool.
func (op Operations) LinkProfile(ctx context.Context, p api.Profile) error {
	if err := op.releaseVacatedAddresses(ctx, &p); err != nil {
		return err
	}
	return op.saveMirror(ctx, op.Now(), op.by, store.ProfileMirror, p, func(t *store.Tx, _ mirror, _ *mirror) error {
		pool := hardware.PoolFromProfile(p)
		if err := finishDiskReplacements(t, op.by.NodeID, pool); err != nil {
			return err
		}
		if err := emitPoolEvent(t, op.by.NodeID, pool); err != nil {
			return err
		}
		uuid, conditions, err := store.FindDiskConditions(t, op.by.NodeID, pool)
		if err != nil {
			return err
		}
		if uuid == "" || pool == nil {
			return nil // the node has left the fleet, or the profile describes no pool
		}
		return t.ReportConditions(uuid, conditions)
	})
}

// releaseVacatedAddresses ends the holds on the old addresses that the calling node has left. It also looks at a
// profile that has not changed, because an operator may have replaced an address that the node never took.
func (op Operations) releaseVacatedAddresses(ctx context.Context, p *api.Profile) error {
	vacated, err := db.Load(ctx, op.Read, "reading a node's old addresses", func(r *db.ReadTx) ([]store.ReplacedAddress, error) {
		return store.FindVacatedAddresses(r, op.by.NodeID, p)
	})
	if err != nil {
		return err
	}
	if len(vacated) == 0 {
		return nil
	}
	return op.Write(ctx, "releasing a node's old addresses", op.Now(), op.by, func(t *store.Tx) error {
		return t.ReleaseVacatedAddresses(op.by.NodeID, p)
	})
}

// NodeProfile returns the machine profile that a node's agent last reported.
func (s *Service) NodeProfile(ctx context.Context, nodeID string) (api.NodeProfile, error) {
	out := api.NodeProfile{NodeID: nodeID}
	at, title, found, err := s.readMirror(ctx, nodeID, store.ProfileMirror, &out.Profile)
	if err != nil {
		return out, err
	}
	if !found {
		return out, api.Problemf(api.CodeNotFound, "the agent of node %s has not reported a profile yet", title)
	}
	out.ProfiledAt = at
	return out, nil
}

func (op Operations) SetLinkOwned(ctx context.Context, owned []resource.Owned) error {
	list, err := json.Marshal(owned)
	if err != nil {
		return err
	}
	return op.SetLinkOwnedJSON(ctx, string(list), len(owned))
}
