package delivery

import (
	"context"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	getLogExcerptsQuery = db.Define("log-excerpts/get", `SELECT sealed FROM log_excerpts WHERE node_id = $1 AND kind = $2`)
	putLogExcerptsQuery = db.Define("log-excerpts/put", `
INSERT INTO log_excerpts (node_id, kind, sealed) VALUES ($1, $2, $3) ON CONFLICT (node_id, kind) DO UPDATE SET sealed = excluded.sealed`)
)

// An ExcerptKind says which of an agent's reports a set of log excerpts came from: the report on
// applying its declaration, or the report on the health of its placements.
type ExcerptKind string

const (
	reportExcerpts ExcerptKind = "report" // keyed by resource
	HealthExcerpts ExcerptKind = "health" // keyed by placement ID
)

// LogExcerpts holds the last log lines of a node's failed resources or unhealthy
// placements.
type LogExcerpts map[string][]string

// storedExcerpts is what a row of log_excerpts holds.
type storedExcerpts struct {
	Current LogExcerpts `json:"current"`
	// History has the recent excerpts, oldest first. A rollback ends a failure within seconds, and the
	// operator needs its log lines afterward.
	History []api.FailureLog `json:"history"`
}

// Limits on the history. The second one keeps a service that fails again and again from displacing the others.
const (
	maxHistory           = 2 * api.MaxLogExcerpts
	maxHistoryPerSubject = 4
)

// remember adds an excerpt to the history.
func (s *storedExcerpts) remember(log api.FailureLog) {
	s.History = append(s.History, log)
	var same []int
	for i, old := range s.History {
		if old.Subject == log.Subject {
			same = append(same, i)
		}
	}
	if len(same) > maxHistoryPerSubject {
		s.History = slices.Delete(s.History, same[0], same[0]+1)
	}
	s.History = s.History[max(0, len(s.History)-maxHistory):]
}

func excerptOwner(nodeID string, kind ExcerptKind) string {
	return "log excerpts " + nodeID + "/" + string(kind)
}

// SaveLogExcerpts replaces a node's excerpts of one kind, if they have changed, and adds the new ones to the history.
func (s *Service) SaveLogExcerpts(ctx context.Context, now time.Time, nodeID string, kind ExcerptKind, all LogExcerpts) error {
	stored, err := s.logExcerpts(ctx, nodeID, kind)
	if err != nil {
		return err
	}
	if maps.EqualFunc(stored.Current, all, slices.Equal) {
		return nil
	}
	for _, subject := range slices.Sorted(maps.Keys(all)) {
		if !slices.Equal(stored.Current[subject], all[subject]) {
			stored.remember(api.FailureLog{Subject: subject, ReportedAt: now, Lines: all[subject]})
		}
	}
	stored.Current = all
	return s.writeWithoutPlanning(ctx, "saving log excerpts", now, func(t *store.Tx) error {
		sealed, err := t.SealJSON(stored, excerptOwner(nodeID, kind))
		if err != nil {
			return err
		}
		_, err = t.Exec(putLogExcerptsQuery, nodeID, string(kind), sealed)
		return err
	})
}

// logExcerpts returns a node's excerpts of one kind. Excerpts that were encrypted with a lost
// master key count as absent.
func (s *Service) logExcerpts(ctx context.Context, nodeID string, kind ExcerptKind) (all storedExcerpts, err error) {
	var sealed []byte
	err = s.Read(ctx, "reading log excerpts", func(r *db.ReadTx) error {
		_, err := r.Get(getLogExcerptsQuery, []any{nodeID, string(kind)}, &sealed)
		return err
	})
	if err != nil {
		return storedExcerpts{}, err
	}
	if sealed == nil {
		return storedExcerpts{}, nil
	}
	if s.openJSON(sealed, excerptOwner(nodeID, kind), &all) != nil {
		return storedExcerpts{}, nil
	}
	return all, nil
}

// detachExcerpts saves the items' log lines, encrypted, in a table of their own, and returns a copy of
// the items without those lines. Code that reads the stored items therefore cannot disclose log lines.
// The callback field returns an item's key and a pointer to its log lines.
func detachExcerpts[T any](
	ctx context.Context, op Operations, kind ExcerptKind, items []T, field func(*T) (key string, log *[]string),
) ([]T, error) {
	items, all := slices.Clone(items), LogExcerpts{}
	for i := range items {
		key, log := field(&items[i])
		if len(*log) > 0 && len(all) < api.MaxLogExcerpts {
			all[key] = api.SanitizeLogExcerpt(*log)
		}
		*log = nil
	}
	return items, op.SaveLogExcerpts(ctx, op.Now(), op.by.NodeID, kind, all)
}

// attachExcerpts puts the log lines that detachExcerpts removed back into the items, if the caller may
// read logs. The callback field returns an item's key and a pointer to its log lines.
func attachExcerpts[T any](
	ctx context.Context, op Operations, nodeID string, kind ExcerptKind, items []T,
	field func(*T) (key string, log *[]string),
) error {
	if !op.by.May(api.ActLogRead) {
		return nil
	}
	all, err := op.logExcerpts(ctx, nodeID, kind)
	for i := range items {
		key, log := field(&items[i])
		*log = all.Current[key]
	}
	return err
}

// failureLogs returns the history of a node's excerpts of both kinds, oldest first, if the caller may read logs.
func (op Operations) failureLogs(ctx context.Context, nodeID string) ([]api.FailureLog, error) {
	if !op.by.May(api.ActLogRead) {
		return nil, nil
	}
	var all []api.FailureLog
	for _, kind := range []ExcerptKind{HealthExcerpts, reportExcerpts} {
		stored, err := op.logExcerpts(ctx, nodeID, kind)
		if err != nil {
			return nil, err
		}
		all = append(all, stored.History...)
	}
	slices.SortStableFunc(all, func(a, b api.FailureLog) int { return a.ReportedAt.Compare(b.ReportedAt) })
	return all, nil
}

func reportExcerpt(l *resource.Line) (string, *[]string) { return string(l.Ref), &l.Log }

func healthExcerpt(h *api.PlacementHealth) (string, *[]string) { return h.ID, &h.Log }
