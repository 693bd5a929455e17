package store

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	allReplicasQuery = db.Define("replicas/list", `
SELECT replica_id, host, url, version, started_at, last_seen, clock_offset_ms, stopped, node_id FROM replicas ORDER BY replica_id`)
	saveReplicaQuery = db.Define("replicas/save", `
INSERT INTO replicas (replica_id, host, url, version, started_at, last_seen, clock_offset_ms, stopped, node_id) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)
ON CONFLICT (replica_id) DO UPDATE SET url = $3, version = $4, started_at = $5, last_seen = $6, clock_offset_ms = $7, stopped = $8, node_id = $9`)
	clearReplicasQuery = db.Define("replicas/clear", `DELETE FROM replicas WHERE replica_id > ''`)
	dropReplicaQuery   = db.Define("replicas/drop", `DELETE FROM replicas WHERE replica_id = $1 AND last_seen = $2`)
)

// SaveReplica records a replica's report. Its times must be by the database server's clock.
func (s *Store) SaveReplica(ctx context.Context, r api.Replica) error {
	return s.writeBookkeeping(ctx, "saving a replica's report", saveReplicaQuery,
		r.ID, r.Host, r.URL, r.Version, db.Micros(r.StartedAt), db.Micros(r.LastSeen), r.ClockOffsetMillis, r.Status == api.ReplicaStopped, r.NodeID)
}

// DeleteReplica deletes a replica, unless it has reported since r was read.
func (s *Store) DeleteReplica(ctx context.Context, r api.Replica) error {
	return s.writeBookkeeping(ctx, "deleting an expired replica", dropReplicaQuery, r.ID, db.Micros(r.LastSeen))
}

// ClearReplicas deletes all replicas; the running ones report again within seconds. A restored
// copy of a database must not send its clients to the replicas of the original.
func (t *Tx) ClearReplicas() error {
	if _, err := t.Exec(DetachReplicasQuery, ""); err != nil {
		return err
	}
	_, err := t.Exec(clearReplicasQuery)
	return err
}

func (s *Store) writeBookkeeping(ctx context.Context, name string, q *db.Query, args ...any) error {
	return s.Write(ctx, name, time.Time{}, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		_, err := t.Exec(q, args...)
		return err
	})
}

// ListReplicas returns every stored replica with its status at now, which is by the database
// server's clock.
func (s *Store) ListReplicas(ctx context.Context, now time.Time) (all []api.Replica, err error) {
	err = s.Read(ctx, "listing replicas", func(tx *db.ReadTx) (err error) {
		all, err = FindReplicas(tx, now)
		return err
	})
	return all, err
}

// FindReplicas is Store.Replicas within a transaction.
func FindReplicas(from db.Querier, now time.Time) (all []api.Replica, err error) {
	err = from.Each(allReplicasQuery, nil, func(scan func(...any) error) error {
		var r api.Replica
		var started, seen int64
		var stopped bool
		err := scan(&r.ID, &r.Host, &r.URL, &r.Version, &started, &seen, &r.ClockOffsetMillis, &stopped, &r.NodeID)
		r.StartedAt, r.LastSeen, r.Status = db.FromMicros(started), db.FromMicros(seen), api.ReplicaRunning
		if stopped {
			r.Status = api.ReplicaStopped
		} else if now.Sub(r.LastSeen) >= api.ReplicaSilence {
			r.Status = api.ReplicaSilent
		}
		all = append(all, r)
		return err
	})
	return all, err
}

// RenewLease extends a WorkLease that ends at *until, and reports false if it was lost. q sets
// the lease of row $1 to $2 if it is $3.
func (s *Store) RenewLease(ctx context.Context, now time.Time, q *db.Query, row string, until *int64) (held bool, err error) {
	next := db.Micros(now.Add(WorkLease))
	err = s.Write(ctx, "renewing a lease", now, api.SystemCaller, func(t *Tx) error {
		t.LastSeenOnly = true
		n, err := t.Exec(q, row, next, *until)
		held = n == 1
		return err
	})
	if err == nil && held {
		*until = next
	}
	return held, err
}
