package events

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"math"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

var (
	machineOfNodeQuery = db.Define("audit/machine-of-node", `SELECT server_uuid FROM nodes WHERE node_id = $1`)
	// A deleted machine may have returned with the other byte order of its UUID.
	machineSubjectsQuery = db.Define("audit/machine-subjects", `
SELECT 'node/' || node_id FROM nodes WHERE server_uuid IN ($1, $2)
UNION SELECT 'disk/' || d.disk_id FROM nodes n JOIN disks d ON d.node_id = n.node_id WHERE n.server_uuid IN ($1, $2)
UNION SELECT 'machine/' || machine_id FROM machines WHERE server_uuid <> '' AND server_uuid IN ($1, $2)
UNION SELECT 'boot-record/' || mac FROM boot_records WHERE server_uuid <> '' AND server_uuid IN ($1, $2)
UNION SELECT 'expected-machine/' || expected_id FROM expected_machines WHERE server_uuid <> '' AND server_uuid IN ($1, $2)
UNION SELECT 'power/' || expected_id FROM expected_machines WHERE server_uuid <> '' AND server_uuid IN ($1, $2)`)
)

// machineOf returns the UUID of the machine whose node or registration is subject, or "".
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

// machineSubjects returns the audit subjects of a machine, and of its nodes, disks, NICs and BMC.
func (s *Service) machineSubjects(ctx context.Context, uuid string) ([]string, error) {
	subjects, err := db.Load(ctx, s.Read, "listing what belongs to a machine", func(r *db.ReadTx) ([]string, error) {
		return db.Column[string](r, machineSubjectsQuery, []any{uuid, api.SwapUUID(uuid)})
	})
	for _, id := range []string{uuid, api.SwapUUID(uuid)} {
		subjects = append(subjects, store.RegistrationSubject(id), store.PowerSubject(id), "machine-of/"+id)
	}
	slices.Sort(subjects)
	return slices.Compact(subjects), err
}

// findMachine returns the UUID of the machine that ref names or once named.
func (s *Service) findMachine(ctx context.Context, ref string) (string, error) {
	if id, err := api.ParseUUID(ref); err == nil {
		uuid, err := s.machineOf(ctx, store.NodeSubject(id))
		return cmp.Or(uuid, id), err
	}
	subject, err := s.resolveSubject(ctx, "registration/"+ref, false, false)
	if p, ok := errors.AsType[*api.Problem](err); ok && p.Code == api.CodeInvalid && !strings.Contains(p.Error(), "is ambiguous") {
		err = api.Problemf(api.CodeNotFound, "no machine has or had the name %.70q; list machines with muster machine ls", ref)
	}
	return strings.TrimPrefix(subject, "registration/"), err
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
	if !op.by.May(api.ActAuditRead) {
		page.Items = audit.History(stateEntries(uuid, periods, math.MaxInt64), periods, true)
		return page, nil
	}
	subjects, err := op.machineSubjects(ctx, uuid)
	if err != nil {
		return page, err
	}
	found, err := op.SearchAudit(ctx, audit.Query{Subjects: subjects, Notable: !f.All}, f.Paging, true)
	if err != nil {
		return page, err
	}
	if found.Next == "" { // the changes of state are kept when their entries are archived
		archive, err := op.NewestArchive(ctx)
		if err != nil {
			return page, err
		}
		found.Items = append(found.Items, stateEntries(uuid, periods, archive.Last)...)
	}
	err = op.addNames(ctx, found.Items)
	return api.Page[api.HistoryEntry]{Items: audit.History(found.Items, periods, f.All), Next: found.Next}, err
}

// stateEntries restores the audit entries up to last that began the periods, newest first.
func stateEntries(uuid string, periods []api.Period, last int64) (entries []api.AuditEntry) {
	for _, p := range slices.Backward(periods) {
		if p.Seq <= last {
			detail, _ := json.Marshal(api.Cause{Reason: p.Reason}) // it has only strings
			entries = append(entries, api.AuditEntry{
				Seq: p.Seq, At: p.Since, Actor: p.By, Action: string(p.Event), Subject: store.RegistrationSubject(uuid), Detail: detail,
			})
		}
	}
	return entries
}
