package delivery

import (
	"context"
	"maps"
	"slices"
	"time"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	getLogExcerptsQuery = db.Define("log-excerpts/get", `SELECT sealed FROM log_excerpts WHERE node_id = $1 AND kind = $2`)
	putLogExcerptsQuery = db.Define("log-excerpts/put", `
INSERT INTO log_excerpts (node_id, kind, sealed) VALUES ($1, $2, $3) ON CONFLICT (node_id, kind) DO UPDATE SET sealed = excluded.sealed`)
)

// An ExcerptKind names the document that log excerpts arrived with.
type ExcerptKind string

const (
	ReportExcerpts ExcerptKind = "report" // keyed by resource
	HealthExcerpts ExcerptKind = "health" // keyed by placement ID
)

// LogExcerpts holds the last log lines of a node's failed resources or unhealthy
// placements.
type LogExcerpts map[string][]string

func excerptOwner(nodeID string, kind ExcerptKind) string {
	return "log excerpts " + nodeID + "/" + string(kind)
}

// SaveLogExcerpts replaces a node's excerpts of one kind, if they have changed.
func (s *Service) SaveLogExcerpts(ctx context.Context, now time.Time, nodeID string, kind ExcerptKind, all LogExcerpts) error {
	if prev, err := s.LogExcerpts(ctx, nodeID, kind); err != nil || maps.EqualFunc(prev, all, slices.Equal) {
		return err
	}
	return s.writeWithoutPlanning(ctx, "saving log excerpts", now, func(t *store.Tx) error {
		sealed, err := t.SealJSON(all, excerptOwner(nodeID, kind))
		if err != nil {
			return err
		}
		_, err = t.Exec(putLogExcerptsQuery, nodeID, string(kind), sealed)
		return err
	})
}

// LogExcerpts returns a node's excerpts of one kind. Those that were sealed with a lost
// master key count as absent.
func (s *Service) LogExcerpts(ctx context.Context, nodeID string, kind ExcerptKind) (all LogExcerpts, err error) {
	var sealed []byte
	err = s.Read(ctx, "reading log excerpts", func(r *db.ReadTx) error {
		_, err := r.Get(getLogExcerptsQuery, []any{nodeID, string(kind)}, &sealed)
		return err
	})
	if err != nil || sealed == nil || s.openJSON(sealed, excerptOwner(nodeID, kind), &all) != nil {
		return nil, err
	}
	return all, nil
}
