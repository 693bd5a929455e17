package registration

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

const selectMovesAfter = `
SELECT v.move_id, v.placement_id, v.from_node, v.to_node, v.from_machine, v.to_machine, v.outcome, v.started_at, v.ended_at, COALESCE(p.module, ''), COALESCE(p.name, '')
FROM moves v LEFT JOIN placements p ON p.placement_id = v.placement_id WHERE v.move_id > $1 `

var (
	movesPageQuery   = db.Define("moves/list", selectMovesAfter+`ORDER BY v.move_id LIMIT $2`)
	movesOfNodeQuery = db.Define("moves/list-node", selectMovesAfter+`
 AND v.move_id IN (SELECT move_id FROM moves WHERE from_node = $3 UNION SELECT move_id FROM moves WHERE to_node = $3) ORDER BY v.move_id LIMIT $2`)
	movesOfMachineQuery = db.Define("moves/list-machine", selectMovesAfter+`AND $3 IN ('', v.from_node, v.to_node)
 AND v.move_id IN (SELECT move_id FROM moves WHERE from_machine IN ($4, $5) UNION SELECT move_id FROM moves WHERE to_machine IN ($4, $5)) ORDER BY v.move_id LIMIT $2`)
	machineAuditQuery = db.Define("audit/machine", `
SELECT seq, at, actor, action, subject, detail, prev_hash, hash FROM audit WHERE subject IN ($1, $2) ORDER BY seq`)
)

// Moves returns placement moves sorted by ID. The machine filter matches either byte
// order of the UUID.
func (s *Service) Moves(ctx context.Context, f api.MoveFilter) (all []api.MoveRecord, err error) {
	q, args := movesPageQuery, []any{f.After, db.PageLimit(f.Limit)}
	switch {
	case f.ServerUUID != "":
		q, args = movesOfMachineQuery, append(args, f.Node, f.ServerUUID, api.SwapUUID(f.ServerUUID))
	case f.Node != "":
		q, args = movesOfNodeQuery, append(args, f.Node)
	}
	err = s.Read(ctx, "listing moves", func(r *db.ReadTx) error {
		all = []api.MoveRecord{}
		return r.Each(q, args, func(scan func(...any) error) error {
			var v api.MoveRecord
			var started int64
			var ended *int64
			err := scan(&v.ID, &v.Placement, &v.From, &v.To, &v.FromMachine, &v.ToMachine, &v.Outcome, &started, &ended, &v.Module, &v.Name)
			v.StartedAt, v.EndedAt = db.FromMicros(started), db.FromNullableMicros(ended)
			all = append(all, v)
			return err
		})
	})
	return all, err
}

// RegistrationHistory reconstructs a registration's history from the audit log, which
// outlives the registration. It matches both byte orders of the UUID, because a deleted
// machine may have returned with the other one.
func (s *Service) RegistrationHistory(ctx context.Context, uuid string) (all []api.Period, err error) {
	err = s.Read(ctx, "reading a registration's history", func(r *db.ReadTx) error {
		all = nil
		return r.Each(machineAuditQuery, []any{store.RegistrationSubject(uuid), store.RegistrationSubject(api.SwapUUID(uuid))}, func(scan func(...any) error) error {
			e, err := db.ScanAuditEntry(scan)
			if err == nil {
				all, err = lifecycle.Extend(all, e)
			}
			return err
		})
	})
	if err == nil && len(all) == 0 {
		err = api.Problemf(api.CodeNotFound, "no machine with UUID %s was ever registered", uuid)
	}
	return all, err
}
