package events

import (
	"cmp"
	"context"
	"encoding/json"
	"math"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

var machineOfNodeQuery = db.Define("audit/machine-of-node", `SELECT server_uuid FROM nodes WHERE node_id = $1`)

// machineOf returns the UUID of the machine that an audit subject of the form "node/ID" or
// "registration/UUID" refers to. It returns "" for any other subject, and for an unknown node.
func (s *Service) machineOf(ctx context.Context, subject string) (string, error) {
	switch subjectType, id, _ := strings.Cut(subject, "/"); subjectType {
	case "registration":
		return id, nil
	case "node":
		return db.Load(ctx, s.Read, "finding a node's machine", func(r *db.ReadTx) (uuid string, err error) {
			_, err = r.Get(machineOfNodeQuery, []any{id}, &uuid)
			return uuid, err
		})
	}
	return "", nil
}

// findMachine returns the UUID of the machine that ref names or once named.
func (s *Service) findMachine(ctx context.Context, ref string) (string, error) {
	if id, err := api.ParseUUID(ref); err == nil {
		// The UUID is either a node's ID or the machine's own UUID.
		uuid, err := s.machineOf(ctx, store.NodeSubject(id))
		return cmp.Or(uuid, id), err
	}
	subject, err := s.findSubject(ctx, "registration/"+ref)
	if err != nil {
		return "", err
	}
	if subject == "" {
		return "", api.Problemf(api.CodeNotFound, "no machine has or had the name %.70q; list machines with muster machine ls", ref)
	}
	return strings.TrimPrefix(subject, "registration/"), nil
}

// RegistrationHistory returns one page of a machine's history.
func (op Operations) RegistrationHistory(ctx context.Context, ref string, f api.HistoryFilter) (page api.Page[api.HistoryEntry], _ error) {
	uuid, err := op.findMachine(ctx, ref)
	if err != nil {
		return page, err
	}
	periods, err := op.registration.StateHistory(ctx, uuid)
	if err != nil {
		return page, err
	}
	// An operator who is limited to some nodes may see a machine's audit entries only from a certain
	// sequence number on. Drop the changes of state before it.
	first, err := op.FirstVisible(ctx, store.RegistrationSubject(uuid))
	if err != nil {
		return page, err
	}
	periods = slices.DeleteFunc(periods, func(p api.Period) bool { return p.Seq < first })
	if !op.by.May(api.ActAuditRead) {
		// Without access to the audit log, the caller sees only the changes of state.
		page.Items = audit.History(stateEntries(uuid, periods, math.MaxInt64), periods, true)
		return page, nil
	}
	subjects, err := op.MachineSubjects(ctx, uuid)
	if err != nil {
		return page, err
	}
	found, err := op.SearchAudit(ctx, audit.Query{Subjects: subjects, Notable: !f.All}, f.Paging, true)
	if err != nil {
		return page, err
	}
	var archived []api.AuditEntry
	if found.Next == "" {
		// The last page also shows the changes of state whose audit entries have been archived.
		archive, err := op.NewestArchive(ctx)
		if err != nil {
			return page, err
		}
		archived = stateEntries(uuid, periods, archive.Last)
	}
	entries := slices.Concat(found.Items, archived)
	if err := op.addNames(ctx, entries); err != nil {
		return page, err
	}
	page = api.Page[api.HistoryEntry]{Items: audit.History(entries, periods, f.All), Next: found.Next}
	if len(archived) > 0 {
		page.Items, err = op.markArchived(ctx, page.Items, archived[0].Seq)
	}
	return page, err
}

// markArchived inserts a note into a history, which is sorted newest first. The note separates the rows
// whose audit entries are still in the database from those whose entries were archived. seq is the
// sequence number of the newest archived row.
func (op Operations) markArchived(ctx context.Context, history []api.HistoryEntry, seq int64) ([]api.HistoryEntry, error) {
	// The note has the time of the oldest entry in the database. Nothing else of that entry is shown, so
	// the search may ignore the caller's limit to certain nodes.
	oldest, err := op.SearchAudit(db.WithLimit(ctx, nil), audit.Query{}, api.Paging{Limit: 1}, false)
	mark := api.HistoryEntry{Seq: seq, At: op.Now().UTC(), Action: "archived", Text: "earlier entries were archived; only the changes of state are shown"}
	if len(oldest.Items) > 0 {
		mark.At = oldest.Items[0].At
	}
	at := 0
	for at < len(history) && history[at].Seq > seq {
		at++
	}
	return slices.Insert(history, at, mark), err
}

// stateEntries reconstructs the audit entries for a machine's changes of registration state, newest
// first. Each period is the time spent in one state, and yields the entry that began it. Entries whose
// sequence number is greater than maxSeq are left out.
func stateEntries(uuid string, periods []api.Period, maxSeq int64) (entries []api.AuditEntry) {
	for _, p := range slices.Backward(periods) {
		if p.Seq <= maxSeq {
			detail, _ := json.Marshal(api.Cause{Reason: p.Reason}) // cannot fail: a Cause has only strings
			entries = append(entries, api.AuditEntry{
				Seq: p.Seq, At: p.Since, Actor: p.By, Action: string(p.Event), Subject: store.RegistrationSubject(uuid), Detail: detail,
			})
		}
	}
	return entries
}
