package registration

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// ListMoves returns one page of placement moves. f.ServerUUID matches a machine's UUID in either
// byte order.
func (s *Service) ListMoves(ctx context.Context, f api.MoveFilter) (api.Page[api.MoveRecord], error) {
	q := moveList.Page(f.Paging)
	q.WhereIf(f.Node != "", `v.move_id IN (SELECT move_id FROM moves WHERE from_node = $1
 UNION SELECT move_id FROM moves WHERE to_node = $1)`, f.Node)
	q.WhereIf(f.ServerUUID != "", `v.move_id IN (SELECT move_id FROM moves WHERE from_machine IN ($1, $2)
 UNION SELECT move_id FROM moves WHERE to_machine IN ($1, $2))`, f.ServerUUID, api.SwapUUID(f.ServerUUID))
	return db.QueryPage(ctx, s.DB, "listing moves", q, db.Row[api.MoveRecord])
}

var (
	moveList = db.DefineList(&db.List{Name: "moves/list", Key: []db.Key{db.TextKey("v.move_id")},
		Select: `SELECT v.move_id AS id, v.placement_id AS placement, v.from_node AS "from", v.to_node AS "to",
 v.from_machine, v.to_machine, v.outcome, v.started_at, v.ended_at, NULLIF(v.migration, '') AS migration,
 COALESCE(p.module, '') AS module, COALESCE(p.name, '') AS name,
 ` + store.NodeNameOf("v.from_node") + ` AS from_name, ` + store.NodeNameOf("v.to_node") + ` AS to_name
FROM moves v
LEFT JOIN placements p ON p.placement_id = v.placement_id`})
	machineAuditQuery = db.Define("audit/machine", db.SelectWithExcerpts(`subject IN ($1, $2)`)+` ORDER BY seq`)
)

// StateHistory reconstructs the states of a registration, oldest first, from the audit log,
// which outlives the registration. It matches both byte orders of the UUID, because a machine
// that was deleted may have registered again with its UUID in the other byte order.
func (s *Service) StateHistory(ctx context.Context, serverUUID string) (all []api.Period, err error) {
	uuid, err := core.ParseMachineUUID(serverUUID)
	if err != nil {
		return nil, err
	}
	err = s.Read(ctx, "reading a registration's history", func(r *db.ReadTx) error {
		all = nil
		subjects := []any{store.RegistrationSubject(uuid), store.RegistrationSubject(api.SwapUUID(uuid))}
		return r.Each(machineAuditQuery, subjects, func(scan db.Scan) error {
			e, err := db.ScanAuditEntry(scan)
			if err != nil {
				return err
			}
			all, err = lifecycle.Extend(all, e)
			return err
		})
	})
	if err != nil {
		return nil, err
	}
	if len(all) == 0 {
		return nil, s.noHistoryError(ctx, uuid)
	}
	return all, nil
}

// noHistoryError returns the error for a machine without audit entries. If older entries have been
// archived, it says how to search those.
func (s *Service) noHistoryError(ctx context.Context, uuid string) error {
	a, err := s.NewestArchive(ctx)
	switch {
	case err != nil:
		return err
	case a.Last > 0:
		return api.Problemf(api.CodeNotFound, "no machine with UUID %s is or was recently registered; "+
			"search the archives with muster audit export --subject %s", uuid, store.RegistrationSubject(uuid))
	}
	return api.Problemf(api.CodeNotFound, "no machine with UUID %s was ever registered", uuid)
}
